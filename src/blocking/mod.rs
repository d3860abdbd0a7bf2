#![doc = include_str!("../../docs/blocking.md")]

// Rustdoc lists methods in the order of their modules, and `lock` should come first.
mod redlock;

mod admin;
mod bridge;
mod compute;
mod guard;
mod leadership;
mod lock;
mod loss;
mod recipes;
mod reentrant;

pub use admin::{Listing, ListingError};
pub use compute::GetOrCompute;
pub use guard::{FencedGuard, Guard};
pub use leadership::{Election, Leadership, Term};
pub use lock::Lock;
pub use loss::LossSignal;
pub use recipes::{Once, RwLock, Semaphore};
pub use redlock::Redlock;
pub use reentrant::{Reentrant, ReentrantGuard};

/// Connects to one or several independent servers, with the default settings:
/// [`open`](crate::open).
///
/// # Errors
///
/// Any error from the async function, and [`Error::CannotBlock`](crate::Error::CannotBlock).
#[cfg(any(
    feature = "fred",
    feature = "kubernetes",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-rs"
))]
pub fn open<Kind>(urls: impl crate::IntoUrls<Kind>) -> Result<Redlock, crate::Error> {
    Redlock::new(crate::builder(urls)?)
}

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
#[cfg(feature = "schedule")]
mod schedule;
mod shutdown;

pub use admin::{Listing, ListingError};
pub use compute::GetOrCompute;
pub use guard::{FencedGuard, Guard};
pub use leadership::{Election, Leadership, Term};
pub use lock::Lock;
pub use loss::LossSignal;
pub use recipes::{Job, RwLock, Semaphore};
pub use redlock::Redlock;
pub use reentrant::{ReentrantGuard, ReentrantLock};
#[cfg(feature = "schedule")]
pub use schedule::Schedule;
pub use shutdown::Shutdown;

/// Creates a blocking [`Redlock`] with the default settings for one or more independent servers.
///
/// See [`redlocks::open`](crate::open()) for details.
///
/// # Errors
///
/// Returns the same errors as that function, or [`Error::CannotBlock`](crate::Error::CannotBlock)
/// if the background thread can't be started.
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

#![doc = include_str!("../../docs/blocking.md")]

// Rustdoc lists methods in the order of their modules, and `lock` should come first.
mod redlock;

mod admin;
mod bridge;
mod compute;
mod guard;
mod lock;
mod loss;
mod recipes;
mod reentrant;

pub use admin::{Listing, ListingError};
pub use compute::GetOrCompute;
pub use guard::{FencedGuard, Guard};
pub use lock::Lock;
pub use loss::LossSignal;
pub use recipes::{Once, RwLock, Semaphore};
pub use redlock::Redlock;
#[cfg(any(
    feature = "fred",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-rs"
))]
pub use redlock::open;
pub use reentrant::{Reentrant, ReentrantGuard};

//! The API: [`Redlock`], its builder, [`Lock`], and the administration of locks.

mod admin;
mod builder;
mod inspect;
mod lock;
mod redlock;
mod sealed;

pub use builder::RedlockBuilder;
pub use lock::{Lock, LockGuard, RunOutput};
pub use redlock::Redlock;

pub(crate) use inspect::{TIME_FOR_SLOW_NODES, glance, inspect};

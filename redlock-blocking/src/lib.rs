#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod compute;
mod guard;
mod lock;
mod recipes;
mod redlock;
mod runtime_thread;
mod settings;

pub use admin::{Listing, ListingError};
pub use compute::GetOrCompute;
pub use guard::{FencedGuard, Guard, LossSignal, ReentrantGuard};
pub use lock::{Lock, Reentrant};
pub use recipes::{Once, RwLock, Semaphore};
pub use redlock::Redlock;
#[cfg(feature = "redis-rs")]
pub use redlock::open;

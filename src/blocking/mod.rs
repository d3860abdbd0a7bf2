#![doc = include_str!("../../docs/blocking.md")]

/// Defines setters that pass their value on to a type of the async API.
macro_rules! settings {
    ([$($generics:tt)*] $type:ident [$($arguments:tt)*] around $inner:ident: $($setter:ident: $value:ty),*) => {
        impl $($generics)* $type $($arguments)* {
            $(
                #[doc = concat!("Like [`", stringify!($type), "::", stringify!($setter), "`](redlock_core::", stringify!($type), "::", stringify!($setter), ").")]
                pub fn $setter(self, $setter: $value) -> Self {
                    Self { $inner: self.$inner.$setter($setter), thread: self.thread }
                }
            )*
        }
    };
}

mod admin;
mod compute;
mod guard;
mod lock;
mod recipes;
mod redlock;
mod runtime_thread;

pub use admin::{Listing, ListingError};
pub use compute::GetOrCompute;
pub use guard::{FencedGuard, Guard, LossSignal, ReentrantGuard};
pub use lock::{Lock, Reentrant};
pub use recipes::{Once, RwLock, Semaphore};
pub use redlock::Redlock;
#[cfg(feature = "redis-rs")]
pub use redlock::open;

//! The driver: sends requests to the nodes, gives the answers to the rules in
//! [`proto`](crate::proto), and carries out what they decide.
//!
//! An uncontended lock takes this path: [`Lock`] → [`waiter`] → [`contest`] → [`acquire`] →
//! [`fanout`] → the nodes. The caller polls the calls itself, and no task is spawned. Calls that
//! are still running when the result is known move to the [`background`] task, which finishes them
//! and undoes what they have set.

mod acquire;
mod admin;
mod background;
mod builder;
mod contest;
mod error;
mod extend;
mod fanout;
mod get_or_compute;
mod guard;
mod guard_state;
mod inner;
mod lock;
mod node_stats;
mod place;
mod redlock;
mod reentrant;
mod release;
mod renewal;
mod report;
mod settings;
mod status;
mod subscriptions;
mod timer;
mod trace;
mod wait_queue;
mod waiter;

pub use admin::{ListedLock, Reset};
pub use builder::RedlockBuilder;
pub use error::Error;
pub use get_or_compute::{
    CachedResult, ComputeError, GetOrCompute, OnOutage, StoreResult, ValueSource,
};
pub use guard::{FencedGuard, Guard, LockGuard, LossSignal};
pub use lock::{Lock, RunOutput};
pub use redlock::Redlock;
pub use reentrant::{Reentrant, ReentrantGuard};
pub use release::Release;
pub use report::Report;
pub use status::{NodeAnswer, Status};
pub(crate) use wait_queue::{Position, QueuePermit, SharedWait, Won};
pub(crate) use waiter::Waiter;

mod sealed {
    /// Other crates cannot name this trait, so they cannot implement any trait that requires it.
    #[expect(unnameable_types, reason = "that is the purpose")]
    pub trait Sealed {}
    impl Sealed for super::Guard {}
    impl Sealed for super::FencedGuard {}
    impl Sealed for () {}
    impl<T, E> Sealed for Result<T, E> {}
}

#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

/// Lets this project's tests search a text for passwords and tokens. Does nothing without the feature `mutants`.
macro_rules! search_for_secrets {
    ($($text:tt)*) => {
        #[cfg(feature = "mutants")]
        crate::secret_search::search(format_args!($($text)*));
    };
}

pub mod proto;

mod cache;
mod driver;
mod events;
mod node;
mod random;
mod recipes;
mod runtime;
#[cfg(feature = "mutants")]
mod secret_search;

pub use async_trait::async_trait;
pub use cache::{Cache, CacheEntry, CacheError, CacheValue};
pub use driver::{
    CachedResult, ComputeError, Error, FencedGuard, GetOrCompute, Guard, ListedLock, Lock,
    LockGuard, LossSignal, NodeAnswer, OnOutage, Redlock, RedlockBuilder, Reentrant,
    ReentrantGuard, Release, Report, Reset, RunOutput, SharedConfig, Status, StoreResult,
    ValueSource,
};
pub use events::{
    AcquireFailed, AcquireFailure, Acquired, AttemptFinished, ExtendFailed, ExtendSource, Extended,
    KeyRestored, LongWait, Lost, NodeFailed, Observer, ReleaseFinished, Released, WaitFinished,
    WaitStarted, Warning,
};
pub use node::{
    Capability, Cursor, LockEntry, LockNode, LockPage, NodeError, Operation, Reply, Request,
    ServerId,
};
pub use proto::{
    CacheAge, CacheLifetime, ConfigError, Delivery, Drift, Failure, FailureKind, Fence,
    FencedValue, Fingerprint, IntoName, KeyState, Lease, LockState, LossReason, Moment,
    NodeResponse, Notification, Owner, Quorum, Refusal, ReleaseOutcome, Renewal, Resource,
    ResourceSet, RestartPolicy, Retry, StaleFence, Token, Ttl, Vote,
};
pub use random::{OsRandom, Random, RandomError};
pub use recipes::{Election, Once, RwLock, Semaphore, Term};
#[cfg(feature = "smol")]
pub use runtime::SmolRuntime;
#[cfg(feature = "tokio")]
pub use runtime::TokioRuntime;
pub use runtime::{NoRuntime, Runtime};

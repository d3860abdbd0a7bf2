#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod proto;

mod cache;
mod driver;
mod events;
mod node;
mod random;
mod recipes;
mod runtime;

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

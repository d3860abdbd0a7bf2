//! Distributed locks on Redis, Valkey or PostgreSQL: one server, or several independent ones with
//! the Redlock algorithm.
//!
//! ```no_run
//! #[tokio::main]
//! async fn main() -> Result<(), redlocks::Error> {
//!     let redlock = redlocks::open("redis://127.0.0.1:6379")?;
//!
//!     let guard = redlock.lock("nightly-report").await?; // waits until the lock is free
//!     println!("only one process at a time prints this");
//!     guard.release().await;
//!     Ok(())
//! }
//! ```
//!
//! The lock renews itself while the guard exists. Dropping the guard releases the lock. If the
//! process crashes, others get the lock when its TTL has passed: 10 seconds by default.
//!
//! **One server is enough to avoid duplicate work. Use three or five to survive outages. Add
//! [fencing](Lock::fenced) if data must never be corrupted.**
//!
//! * [`Redlock`] connects to the servers. Create one at the start of the program and clone it.
//! * [`Lock`] describes one lock: how long to wait, what happens after a crash, fencing.
//! * [`Guard`] is a held lock. It renews itself, reports when it is lost, and releases the lock
//!   when dropped.
//!
//! Lost locks and warnings are logged with `tracing`, under the target `redlocks`.
//!
//! The book is in the folder `docs` of the repository, and starts at `docs/README.md`. It explains
//! common tasks (`docs/common-tasks.md`), what can go wrong (`docs/guarantees.md`), and how to set
//! up the servers (`docs/operating.md`).
//!
#![doc = include_str!("../docs/features.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "blocking")]
pub mod blocking;
pub mod observe;
#[cfg(any(feature = "fred", feature = "postgres", feature = "redis-rs"))]
mod open;

#[cfg(any(feature = "fred", feature = "postgres", feature = "redis-rs"))]
pub use open::{IntoUrls, builder, open};
pub use redlock_core::{
    ConfigError, Error, Fence, FencedGuard, Guard, Lease, Lock, LockGuard, LossReason, LossSignal,
    Redlock, RedlockBuilder, Reentrant, ReentrantGuard, Release, ReleaseOutcome, Renewal, Retry,
    RunOutput,
};
#[cfg(feature = "fred")]
#[doc(inline)]
pub use redlock_fred as fred;
#[cfg(any(feature = "postgres", feature = "sqlx-0-8", feature = "sqlx-0-9"))]
#[doc(inline)]
pub use redlock_postgres as postgres;
#[cfg(feature = "redis-rs")]
#[doc(inline)]
pub use redlock_redis_rs as redis_rs;
#[cfg(feature = "testkit")]
#[doc(inline)]
pub use redlock_testkit as testkit;

/// Support for other Redis clients: implement [`Connection`](adapter::Connection), and pass it to
/// [`Node::new`](adapter::Node::new).
#[cfg(feature = "adapter")]
#[doc(inline)]
pub use redlock_redis as adapter;

/// Inspecting, listing and resetting locks.
pub mod admin {
    pub use redlock_core::{
        Holder, KeyState, ListedLock, LockState, NodeAnswer, Part, Reset, Rounded, Status,
    };
}

/// A cache for values that are computed once, however many callers need them.
///
/// Start with [`Redlock::get_or_compute`](crate::Redlock::get_or_compute).
pub mod cache {
    pub use redlock_core::{
        Cache, CacheAge, CacheEntry, CacheError, CacheLifetime, CacheValue, CachedResult,
        ComputeError, GetOrCompute, OnOutage, StoreResult, ValueSource,
    };
}

/// Types that let your storage reject writes from earlier holders.
pub mod fencing {
    pub use redlock_core::{FencedValue, StaleFence};
}

/// Locks within one process, for programs that also run without a server.
#[cfg(feature = "memory")]
pub mod memory {
    #[doc(inline)]
    pub use redlock_testkit::in_memory as builder;
}

/// A node is one server that stores locks. Implement [`LockNode`](node::LockNode) to use another
/// store.
///
/// This module has all types that an implementation needs.
pub mod node {
    #[doc(no_inline)]
    pub use futures::{future::BoxFuture, stream::BoxStream};
    pub use redlock_core::{
        Capability, ConfigError, Cursor, Delivery, Failure, FailureKind, Fence, Fingerprint,
        IntoName, KeyState, LockEntry, LockNode, LockPage, NodeError, NodeInfo, NodeResponse,
        Notification, Operation, Random, Refusal, Reply, Report, Request, Resource, ResourceSet,
        ServerId, SubscribeRequest, Ticket, Token, Ttl, Vote, async_trait,
    };
}

/// Semaphores, reader-writer locks, scheduled jobs and leader election, built from ordinary locks.
///
/// Start with [`Redlock::semaphore`](crate::Redlock::semaphore),
/// [`rw_lock`](crate::Redlock::rw_lock), [`once`](crate::Redlock::once) or
/// [`leader`](crate::Redlock::leader).
pub mod recipes {
    pub use redlock_core::{Election, Mark, Once, RwLock, Semaphore, Term};
}

/// Clock, timers, tasks and random numbers, for other async runtimes and for tests.
pub mod runtime {
    #[cfg(feature = "tokio")]
    pub use redlock_core::TokioRuntime;
    pub use redlock_core::{Moment, NoRuntime, OsRandom, Random, RandomError, Runtime};
}

/// Values for the settings of a [`RedlockBuilder`] or a [`Lock`].
pub mod settings {
    pub use redlock_core::{Drift, Owner, Quorum, RestartPolicy};
}

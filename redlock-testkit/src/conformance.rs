//! Checks whether a node follows the contract of [`LockNode`].
//!
//! Implement [`Subject`] for your store. [`conformance_tests!`](crate::conformance_tests) then
//! creates a test for each [`Rule`]. [`Report::of`] checks all rules, and can compare several
//! nodes.
//!
//! ```
//! use std::sync::Arc;
//!
//! use redlocks::node::{LockNode, async_trait};
//! use redlocks::testkit::{MemoryNode, conformance::{Report, Subject}};
//!
//! struct Memory(MemoryNode);
//!
//! #[async_trait]
//! impl Subject for Memory {
//!     async fn open(&self) -> Arc<dyn LockNode> {
//!         Arc::new(self.0.clone())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() {
//! let report = Report::of("memory", async || Memory(MemoryNode::named("a"))).await;
//! assert!(report.is_sound(), "{report}");
//! # }
//! ```
//!
//! Rules about features that a node does not [support](redlock_core::NodeInfo::supports) are not
//! applicable. A node that reports a feature and then answers "unsupported" fails.
//!
//! The suite uses a healthy store with little data, on one machine. So it cannot see locks that are
//! evicted or lost in a crash or failover, or a node that relies on the clock of its client. Nor
//! can it see a repeated reset that deletes the next holder's lock, because it loses no replies.

mod admin;
mod concurrency;
mod context;
mod errors;
mod fencing;
mod identity;
mod locks;
mod multi_lock;
mod notifications;
mod quarantine;
mod queue;
mod report;
mod rules;
mod subscriptions;
mod suite;
mod turns;

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use redlock_core::{LockNode, Resource, Runtime, Token, TokioRuntime, Ttl, async_trait};

pub use self::{
    report::Report,
    rules::{Finding, Rule, check},
    suite::assert_conforms,
};

/// A store and its nodes.
///
/// Only [`open`](Self::open) is required. Most others set up special situations. If you omit one,
/// the rules that depend on it are reported as not applicable.
///
/// Each rule gets its own subject, with an empty store.
#[async_trait]
pub trait Subject: Send + Sync {
    /// Opens another node of this store, with its own connection, as another process would.
    async fn open(&self) -> Arc<dyn LockNode>;

    /// The clock that the store uses, and a runtime for tasks. Default: tokio.
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    /// By how much two readings of the store's clock at the same moment can differ, if that clock is
    /// coarser than a millisecond. Default: zero.
    fn clock_tolerance(&self) -> Duration {
        Duration::ZERO
    }

    /// Confirms that the node sends notifications only when a request asks for them.
    ///
    /// # Errors
    ///
    /// [`Lacking`] if the node also notifies subscribers when it finds their lock free.
    fn notifies_only_on_request(&self) -> Result<(), Lacking> {
        Ok(())
    }

    /// Opens a node of another store.
    async fn open_another_store(&self) -> Result<Arc<dyn LockNode>, Lacking> {
        Err(Lacking::because("the subject has only one store"))
    }

    /// Returns how many subscriptions to a resource the store has.
    async fn count_subscribers(&self, _resource: &Resource) -> Result<usize, Lacking> {
        Err(Lacking::because("the subject cannot count subscribers"))
    }

    /// The passwords that were used to open the node.
    fn secrets(&self) -> Result<Vec<String>, Lacking> {
        Err(Lacking::because("the node has no password"))
    }

    /// Stores unrelated data, not a lock, under this resource's key.
    async fn put_foreign(&self, _resource: &Resource) -> Result<(), Lacking> {
        Err(Lacking::because("the subject cannot store other keys"))
    }

    /// Returns the value and the expiry of a key that was stored with
    /// [`put_foreign`](Self::put_foreign).
    async fn read_foreign(&self, _resource: &Resource) -> Result<Vec<u8>, Lacking> {
        Err(Lacking::because("the subject cannot read other keys"))
    }

    /// Stores the lock of this token without an expiry.
    async fn put_without_expiry(
        &self,
        _resource: &Resource,
        _token: &Token,
    ) -> Result<(), Lacking> {
        Err(Lacking::because(
            "the subject cannot store locks without an expiry",
        ))
    }

    /// Clears any state that nodes have cached in the store, such as scripts.
    async fn forget_prepared(&self) -> Result<(), Lacking> {
        Err(Lacking::because("nothing is prepared in the store"))
    }

    /// Closes all connections of nodes. The store keeps running.
    async fn cut_connections(&self) -> Result<(), Lacking> {
        Err(Lacking::because("the node has no connection"))
    }

    /// Restarts the store without its data, and opens a node with this
    /// [quarantine](redlock_core::RestartPolicy::Quarantine).
    async fn open_in_quarantine(&self, _max_ttl: Ttl) -> Result<Arc<dyn LockNode>, Lacking> {
        Err(Lacking::because("the node has no quarantine"))
    }

    /// Stops the store, or makes it unreachable.
    async fn make_unreachable(&self) -> Result<(), Lacking> {
        Err(Lacking::because("the subject cannot stop its store"))
    }
}

/// Why a subject cannot prepare a situation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lacking(Cow<'static, str>);

impl Lacking {
    /// Creates a value with the reason to show in the report.
    #[must_use]
    pub fn because(reason: impl Into<Cow<'static, str>>) -> Self {
        Self(reason.into())
    }
}

impl fmt::Display for Lacking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

//! A test suite that checks whether a node satisfies the [`LockNode`] contract.
//!
//! To test your own backend, implement [`Subject`] for it and invoke
//! [`conformance_tests!`](crate::conformance_tests), which generates one test per [`Rule`].
//! Alternatively, [`Report::run`] checks all the rules in one call and returns a report that you
//! can use to compare implementations.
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
//! let report = Report::run("memory", async || Memory(MemoryNode::named("a"))).await;
//! assert!(report.passed(), "{report}");
//! # }
//! ```
//!
//! A rule that covers a capability the node doesn't [support](redlock_core::NodeInfo::supports) is
//! reported as skipped. However, a node that advertises a capability and then returns an
//! "unsupported" error for it fails the suite.
//!
//! # Limitations
//!
//! The suite runs on a single machine, against a healthy server that holds little data. It
//! therefore can't detect locks that are evicted or lost in a crash or failover, or a node that
//! relies on the client's clock. Because the suite never drops a response, it also can't detect a
//! retried reset that deletes the next holder's lock.

mod admin;
mod concurrency;
mod context;
mod errors;
mod fencing;
mod identity;
mod locks;
mod multi_lock;
mod mutual_exclusion;
mod notifications;
mod quarantine;
mod queue;
mod report;
mod rules;
mod subscriptions;
mod suite;

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use redlock_core::{LockNode, Resource, Runtime, Token, TokioRuntime, Ttl, async_trait};

pub use self::{
    report::Report,
    rules::{Outcome, Rule, check},
    suite::assert_conforms,
};

/// The system under test: one instance of a backend, and a way to connect nodes to it.
///
/// Only [`open`](Self::open) is required. Most of the other methods set up a particular scenario,
/// such as an outage. If you omit one, the rules that depend on it are reported as skipped.
///
/// Each rule is checked against a fresh subject, whose server must start out empty.
#[async_trait]
pub trait Subject: Send + Sync {
    /// Opens a new node with its own connection to the server, as a separate process would.
    async fn open(&self) -> Arc<dyn LockNode>;

    /// Returns the runtime used to spawn tasks, whose clock must be the one that the server uses.
    /// Defaults to Tokio.
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    /// Returns the maximum difference between two simultaneous readings of the server's clock.
    ///
    /// The default is zero. Override it if that clock is coarser than a millisecond.
    fn clock_tolerance(&self) -> Duration {
        Duration::ZERO
    }

    /// Confirms that the node sends notifications only when a request asks for them.
    ///
    /// # Errors
    ///
    /// Returns [`Unsupported`] if the node also notifies subscribers when it discovers that their
    /// lock is free.
    fn notifies_only_on_request(&self) -> Result<(), Unsupported> {
        Ok(())
    }

    /// Opens a node that is connected to a different, independent server.
    async fn open_independent_node(&self) -> Result<Arc<dyn LockNode>, Unsupported> {
        Err(Unsupported::new("the subject has only one server"))
    }

    /// Returns the number of subscriptions that the server has for a resource.
    async fn count_subscribers(&self, _resource: &Resource) -> Result<usize, Unsupported> {
        Err(Unsupported::new("the subject cannot count subscribers"))
    }

    /// Returns the passwords that were used to open the node.
    fn secrets(&self) -> Result<Vec<String>, Unsupported> {
        Err(Unsupported::new("the node has no password"))
    }

    /// Stores unrelated data, not a lock, under this resource's key.
    async fn put_unrelated_data(&self, _resource: &Resource) -> Result<(), Unsupported> {
        Err(Unsupported::new("the subject cannot store unrelated data"))
    }

    /// Returns the value and the expiry of a key that was stored with
    /// [`put_unrelated_data`](Self::put_unrelated_data).
    async fn read_unrelated_data(&self, _resource: &Resource) -> Result<Vec<u8>, Unsupported> {
        Err(Unsupported::new("the subject cannot read unrelated data"))
    }

    /// Stores a lock that is held by the given token and never expires.
    async fn put_without_expiry(
        &self,
        _resource: &Resource,
        _token: &Token,
    ) -> Result<(), Unsupported> {
        Err(Unsupported::new(
            "the subject cannot store locks without an expiry",
        ))
    }

    /// Clears any state that nodes have cached on the server, such as scripts.
    async fn flush_script_cache(&self) -> Result<(), Unsupported> {
        Err(Unsupported::new("the node caches nothing on the server"))
    }

    /// Closes every node's connections while leaving the server running.
    async fn close_connections(&self) -> Result<(), Unsupported> {
        Err(Unsupported::new("the node has no connection"))
    }

    /// Restarts the server without its data, then opens a node that has a restart
    /// [quarantine](redlock_core::RestartPolicy::Quarantine) with the given maximum TTL.
    async fn open_in_quarantine(&self, _max_ttl: Ttl) -> Result<Arc<dyn LockNode>, Unsupported> {
        Err(Unsupported::new("the node has no quarantine"))
    }

    /// Stops the server or makes it unreachable.
    async fn make_unreachable(&self) -> Result<(), Unsupported> {
        Err(Unsupported::new("the subject cannot stop its server"))
    }
}

/// The reason why a [`Subject`] can't set up a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported(Cow<'static, str>);

impl Unsupported {
    /// Creates a value with the reason to show in the report.
    #[must_use]
    pub fn new(reason: impl Into<Cow<'static, str>>) -> Self {
        Self(reason.into())
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

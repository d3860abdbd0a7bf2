//! Tells the renewal task when a server has restarted and may have lost its locks.

use std::{future::pending, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::{
    StreamExt,
    stream::{BoxStream, SelectAll},
};

use crate::{node::LockNode, runtime::Runtime, types::Moment};

/// The merged [restart streams](LockNode::restarts) of a route's nodes.
pub(super) struct RestartWatch(SelectAll<BoxStream<'static, Duration>>);

impl RestartWatch {
    pub(super) fn new(nodes: &[Arc<dyn LockNode>]) -> Self {
        let streams = nodes.iter().filter_map(|node| node.restarts());
        // A panic in one node must not stop renewal for every lock.
        let isolate = |stream: BoxStream<'static, Duration>| {
            let caught = AssertUnwindSafe(stream).catch_unwind();
            caught.filter_map(async |item| item.ok()).boxed()
        };
        Self(streams.map(isolate).collect())
    }

    /// Returns `true` if no node reports restarts.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits for a restart, and returns when the node detected it. Locks that were requested before
    /// then may be lost.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future doesn't lose a restart.
    pub(super) async fn next(&mut self, runtime: &dyn Runtime) -> Moment {
        match self.0.next().await {
            Some(elapsed) => runtime.now().saturating_sub(elapsed),
            None => pending().await,
        }
    }
}

/// A point in the history of restarts that a route has heard of.
///
/// Each route has a current epoch, and each lock records the one in which it was requested or last
/// checked. A lock needs a check while its epoch is the earlier of the two.
///
/// A count alone wouldn't do, because a route only hears of restarts while it has locks, and must
/// tell whether an old one came before or after a lock's request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Epoch {
    began: Moment,
    /// Orders events at the same instant, which are common in virtual time.
    restarts: u64,
}

impl Epoch {
    /// Returns the epoch of a lock that was requested at `started`. A restart at that very instant
    /// counts as later, since either could have come first.
    pub(super) const fn from_request(started: Moment) -> Self {
        Self {
            began: started,
            restarts: 0,
        }
    }

    /// Moves past a restart that was detected at `at`.
    pub(super) fn advance(&mut self, at: Moment) {
        let next = Self {
            began: self.began.max(at),
            restarts: self.restarts + 1,
        };
        debug_assert!(next > *self && next > Self::from_request(at));
        *self = next;
    }

    pub(super) const fn began(self) -> Moment {
        self.began
    }
}

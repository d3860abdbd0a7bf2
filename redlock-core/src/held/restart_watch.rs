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

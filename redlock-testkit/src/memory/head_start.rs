//! [`RestartPolicy::HeadStart`] on a [`MemoryNode`].

use std::time::Duration;

use futures::{
    StreamExt,
    channel::oneshot,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use redlock_core::RestartPolicy;

use super::MemoryNode;

impl MemoryNode {
    pub(super) fn has_head_start(&self) -> bool {
        self.state().restart_policy == RestartPolicy::HeadStart
    }

    /// Returns a future that completes when the holders' head start is over, unless it already is.
    pub(super) fn pause(&self) -> Option<BoxFuture<'static, ()>> {
        let until = self.state().paused_until?;
        (self.now() < until).then(|| self.0.runtime.sleep_until(until))
    }

    /// Implements [`LockNode::restarts`](redlock_core::LockNode::restarts).
    pub(super) fn restart_stream(&self) -> BoxStream<'static, Duration> {
        let next = async |(node, seen): (Self, u64)| {
            while let Some(restarted) = node.watch_restart(seen) {
                let _ = restarted.await;
            }
            let now = node.now();
            let state = node.state();
            let elapsed = now.duration_since(state.started);
            let starts = state.starts;
            drop(state);
            Some((elapsed, (node, starts)))
        };
        stream::unfold((self.clone(), 1), next).boxed()
    }

    /// Returns a future that completes at the next restart, or `None` if the node has already been
    /// started more than `seen` times.
    fn watch_restart(&self, seen: u64) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state();
        if state.starts > seen {
            return None;
        }
        let (watcher, restarted) = oneshot::channel();
        state.restart_watchers.retain(|old| !old.is_canceled());
        state.restart_watchers.push(watcher);
        Some(restarted)
    }
}

pub(super) const PAUSE_REASON: &str = "has just restarted, so it grants no locks for a second: set RestartPolicy::Trust to skip the wait";

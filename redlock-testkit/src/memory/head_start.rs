//! [`RestartPolicy::HeadStart`] on a [`MemoryNode`].

use std::time::Duration;

use futures::{
    StreamExt,
    channel::oneshot,
    stream::{self, BoxStream},
};
use redlock_core::{Moment, NodeError, Operation, Reply, Request, RestartPolicy, Vote};

use super::MemoryNode;

impl MemoryNode {
    pub(super) fn has_head_start(&self) -> bool {
        self.state().restart_policy == RestartPolicy::HeadStart
    }

    /// Waits until `request` may be sent. Only a new lock waits for the holders' head start.
    pub(crate) async fn wait_out_pause(&self, request: &Request) {
        while let Operation::Acquire { .. } = request.operation
            && !request.is_restore
            && let Some(until) = self.paused_until()
        {
            self.0.runtime.sleep_until(until).await;
        }
    }

    /// Executes a request that is already on its way. If the node has restarted in the meantime, it
    /// holds back the grant instead, so that a release can't overtake the acquire.
    pub(crate) async fn call_now(&self, request: &Request) -> Result<Reply, NodeError> {
        let owned = request.clone();
        let reply = self.send(move |state, now| state.call(&owned, now)).await?;
        if let Vote::Granted { .. } = reply.vote {
            self.wait_out_pause(request).await;
        }
        Ok(reply)
    }

    pub(super) fn paused_until(&self) -> Option<Moment> {
        let until = self.state().paused_until?;
        (self.now() < until).then_some(until)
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

//! Releases the locks left behind when a runtime shuts down, usually at process exit.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready, select},
    stream::FuturesUnordered,
};

use super::{LockId, Shared, Unreleased};
use crate::{node::Operation, runtime::locked};

impl Shared {
    /// Releases the locks whose release jobs were dropped when their runtime shut down. Blocks the
    /// thread for at most [`MAX_EXIT_DELAY`] in total.
    pub(super) fn release_abandoned(self: &Arc<Self>) {
        let now = self.runtime.now();
        let (locks, elapsed) = {
            let mut state = locked(&self.state);
            let locks = mem::take(&mut state.abandoned);
            if locks.is_empty() {
                return;
            }
            // All guards dropped during shutdown share a single time limit. Their delays count from
            // the same moment, since that is when their work stopped.
            let shutdown_at = *state.runtime_shutdown_at.get_or_insert(now);
            (locks, now.duration_since(shutdown_at))
        };
        let (unreleased, released) = mpsc::channel::<()>();
        for Unreleased { lock, delay } in locks {
            let delay = delay.saturating_sub(elapsed);
            let jobs = Arc::clone(self);
            let unreleased = unreleased.clone();
            self.runtime.finish(Box::pin(async move {
                if !delay.is_zero() {
                    jobs.sleep(delay).await;
                }
                jobs.release_everywhere(&lock).await;
                drop(unreleased);
            }));
        }
        drop(unreleased);
        // Nothing is ever sent. This returns on timeout, or once every release has dropped its
        // sender.
        let _ = released.recv_timeout(MAX_EXIT_DELAY.saturating_sub(elapsed));
    }

    /// Releases a lock on all nodes. Once a quorum has responded, waits only briefly for the rest.
    async fn release_everywhere(&self, lock: &LockId) {
        let release = async |index: usize| {
            let node = &*self.nodes[index];
            let request = lock.request(Operation::Release { notify: true });
            // If the release fails, the key is left to expire.
            drop(node.call(&request).await);
        };
        // A node that panics must not affect the others.
        let release = |index| AssertUnwindSafe(release(index)).catch_unwind();
        let mut releases: FuturesUnordered<_> = (0..self.nodes.len())
            .filter(|index| !self.nodes[*index].info().borrows_connection())
            .map(release)
            .collect();
        let majority = releases
            .by_ref()
            .take(self.nodes.len() / 2 + 1)
            .for_each(|_| ready(()));
        select(majority, self.sleep(MAX_EXIT_DELAY)).await;
        let minority = releases.for_each(|_| ready(()));
        select(minority, self.sleep(MINORITY_EXIT_DELAY)).await;
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let runtime = &self.runtime;
        runtime.sleep_until(runtime.now().saturating_add(duration))
    }
}

/// The maximum time that releasing locks may delay process exit.
const MAX_EXIT_DELAY: Duration = Duration::from_secs(1);

/// How long an exiting process waits for the remaining nodes after a quorum has responded.
const MINORITY_EXIT_DELAY: Duration = Duration::from_millis(100);

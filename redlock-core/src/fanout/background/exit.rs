//! Releases the locks that are left when their runtime has shut down, usually at the end of a
//! program.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{ready, select},
    stream::FuturesUnordered,
};

use super::{Jobs, LockId};
use crate::{node::Operation, runtime::locked};

impl Jobs {
    /// Releases the locks whose release jobs were dropped when their runtime shut down. Blocks the
    /// thread for at most [`MAX_EXIT_DELAY`] in total.
    pub(super) fn release_abandoned(self: &Arc<Self>) {
        let now = self.runtime.now();
        let (locks, time_left) = {
            let mut state = locked(&self.state);
            let locks = mem::take(&mut state.abandoned);
            if locks.is_empty() {
                return;
            }
            // All guards that are dropped at the end of a program share one time limit.
            let ended_at = *state.runtime_ended_at.get_or_insert(now);
            (locks, MAX_EXIT_DELAY.saturating_sub(now.since(ended_at)))
        };
        let (unreleased, released) = mpsc::channel::<()>();
        for lock in locks {
            let jobs = Arc::clone(self);
            let unreleased = unreleased.clone();
            self.runtime.finish(Box::pin(async move {
                jobs.release_everywhere(&lock).await;
                drop(unreleased);
            }));
        }
        drop(unreleased);
        // Nothing is ever sent. This returns on timeout, or once every release has dropped its
        // sender.
        let _ = released.recv_timeout(time_left);
    }

    /// Releases one lock on all nodes. After a majority, the others get a little more time.
    async fn release_everywhere(&self, lock: &LockId) {
        let release = async |index: usize| {
            let node = &*self.nodes[index];
            let request = lock.request(Operation::Release { notify: true });
            // If it fails, the key stays until its TTL has passed.
            drop(node.call(&request).await);
        };
        // A node that panics must not affect the others.
        let release = |index| AssertUnwindSafe(release(index)).catch_unwind();
        let mut releases: FuturesUnordered<_> = (0..self.nodes.len())
            .filter(|index| !self.nodes[*index].info().borrows_connection())
            .map(release)
            .collect();
        let time_limit = |time| self.runtime.sleep_until(self.runtime.now().after(time));
        let majority = releases
            .by_ref()
            .take(self.nodes.len() / 2 + 1)
            .for_each(|_| ready(()));
        select(majority, time_limit(MAX_EXIT_DELAY)).await;
        select(
            releases.for_each(|_| ready(())),
            time_limit(EXIT_DELAY_FOR_MINORITY),
        )
        .await;
    }
}

/// The longest time by which releasing locks may delay the exit of a program.
const MAX_EXIT_DELAY: Duration = Duration::from_secs(1);

/// How long an exiting program waits for the remaining nodes once a majority has answered a
/// release.
const EXIT_DELAY_FOR_MINORITY: Duration = Duration::from_millis(100);

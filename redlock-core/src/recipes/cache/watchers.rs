//! Coordinates the cache reads of the local tasks that are waiting for one value.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::channel::oneshot;

use crate::{runtime::locked, types::Moment};

pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The total size of the values that notified tasks may be reading at any time. A larger value is
/// read by one task at a time.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;

/// The local tasks waiting for one value. They are notified when it is stored, so they don't have
/// to acquire the lock one by one.
///
/// Each task reads its own copy, because the tasks may be using different caches. They take turns
/// if the value is large, since Redis counts unsent replies against its memory limit and would
/// evict the value to make room for them.
#[derive(Default)]
pub(super) struct Watchers(Mutex<State>);

#[derive(Default)]
struct State {
    /// The tasks that are waiting for the next notification.
    waiting: Vec<oneshot::Sender<ReadPermit>>,
    /// The tasks that have been notified and are waiting for a permit.
    notified: VecDeque<oneshot::Sender<ReadPermit>>,
    permits_in_use: usize,
    max_permits: usize,
    /// The earliest time at which one of the tasks may poll the cache again.
    next_poll: Moment,
}

/// Entitles a notified task to read the value. Dropping it lets the next task do so.
pub(super) struct ReadPermit(Arc<Watchers>);

impl Watchers {
    /// Resolves after the next notification, once this task may read the value.
    pub(super) fn watch(&self) -> oneshot::Receiver<ReadPermit> {
        let (sender, receiver) = oneshot::channel();
        let waiting = &mut locked(&self.0).waiting;
        if waiting.len() == waiting.capacity() {
            waiting.retain(|sender| !sender.is_canceled());
        }
        waiting.push(sender);
        receiver
    }

    /// Tells the waiting tasks that the cache has a value of `size` bytes.
    pub(super) fn notify(self: &Arc<Self>, size: usize) {
        self.grant_permits(|state| {
            state.max_permits = (MAX_BYTES_IN_FLIGHT / size.max(1)).max(1);
            state.notified.extend(mem::take(&mut state.waiting));
        });
    }

    /// Claims the next poll, or returns `false` if another task is polling the cache or has just
    /// done so. This keeps the number of polls from growing with the number of tasks.
    ///
    /// Polls need no permit, so a task that stalls while holding one can't block the others.
    pub(super) fn try_start_poll(&self, now: Moment) -> bool {
        let next_poll = &mut locked(&self.0).next_poll;
        let is_due = *next_poll <= now;
        if is_due {
            // Don't wait indefinitely for a poll whose task has stalled.
            *next_poll = now.saturating_add(MAX_POLL_INTERVAL);
        }
        is_due
    }

    /// Records that the poll that was claimed at `started` is no longer in flight.
    pub(super) fn finish_poll(&self, started: Moment) {
        locked(&self.0).next_poll = started.saturating_add(MIN_POLL_INTERVAL);
    }

    /// Updates the state, and hands any free permits to the notified tasks in FIFO order.
    fn grant_permits(self: &Arc<Self>, update: impl FnOnce(&mut State)) {
        let mut grants = Vec::new();
        let mut state = locked(&self.0);
        update(&mut state);
        while state.permits_in_use < state.max_permits
            && let Some(task) = state.notified.pop_front()
        {
            if !task.is_canceled() {
                state.permits_in_use += 1;
                grants.push((task, ReadPermit(Arc::clone(self))));
            }
        }
        // Sending invokes wakers, and drops the permit if its task has just left.
        drop(state);
        for (task, permit) in grants {
            drop(task.send(permit));
        }
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.0.grant_permits(|state| state.permits_in_use -= 1);
    }
}

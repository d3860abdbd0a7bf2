//! Methods that let tests control and inspect a [`MemoryNode`].

use std::time::Duration;

use redlock_core::{Capability, Fence, Moment, Operation, Resource, RestartPolicy, Ticket, Token};
use redlock_records::rules::Queue;

use super::{MemoryNode, state::Health};
use crate::clock::ClockRate;

/// A key that a node stores.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// The locked resource.
    pub resource: Resource,
    /// The holder's token.
    pub token: Token,
    /// How much longer the key exists, in true time.
    pub remaining: Duration,
}

/// How many calls of each kind a node has executed, whatever it answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallCounts {
    /// The number of requests for [`Operation::Acquire`].
    pub acquire: u64,
    /// The number of requests for [`Operation::RaiseFence`].
    pub raise_fence: u64,
    /// The number of requests for [`Operation::Extend`].
    pub extend: u64,
    /// The number of requests for [`Operation::Release`].
    pub release: u64,
    /// The number of calls to [`LockNode::inspect`](redlock_core::LockNode::inspect).
    pub inspect: u64,
    /// The number of calls to [`LockNode::subscribe`](redlock_core::LockNode::subscribe).
    pub subscribe: u64,
    /// The number of calls to [`LockNode::leave_queue`](redlock_core::LockNode::leave_queue).
    pub leave_queue: u64,
    /// The number of calls to [`LockNode::queue_length`](redlock_core::LockNode::queue_length).
    pub queue_length: u64,
    /// The number of calls to [`LockNode::list`](redlock_core::LockNode::list): one for each page.
    pub list: u64,
    /// The number of calls to [`LockNode::reset`](redlock_core::LockNode::reset).
    pub reset: u64,
}

impl CallCounts {
    /// The total number of calls.
    #[must_use]
    pub const fn total(self) -> u64 {
        let requests = self.acquire + self.raise_fence + self.extend + self.release;
        let waiting = self.subscribe + self.leave_queue + self.queue_length;
        requests + self.inspect + waiting + self.list + self.reset
    }

    pub(super) const fn count(&mut self, operation: Operation) {
        match operation {
            Operation::Acquire { .. } => self.acquire += 1,
            Operation::RaiseFence(_) => self.raise_fence += 1,
            Operation::Extend { .. } => self.extend += 1,
            Operation::Release { .. } => self.release += 1,
            _ => {}
        }
    }
}

/// Failures of the server.
impl MemoryNode {
    /// Stops the server, as `kill -9` does. Its data survives, as if stored on disk.
    ///
    /// Calls fail with [`FailureKind::Unreachable`](redlock_core::FailureKind::Unreachable).
    /// Requests that were waiting because the server hung are lost, and subscriptions end. Keys
    /// still expire.
    pub fn crash(&self) {
        // Dropping the queued requests wakes their callers, so do it after the mutex is released.
        drop(self.update(|state| state.crash()));
    }

    /// Stops the server, and deletes all its data: keys and fence counters. The lock relies
    /// on this not happening.
    pub fn crash_and_forget(&self) {
        self.crash();
        self.state().store.clear();
    }

    /// Starts a server that has crashed, with another [`ServerId`](redlock_core::ServerId).
    pub fn restart(&self) {
        let now = self.now();
        self.state().restart(now);
    }

    /// What the node does after a restart, with or without its data. The default is
    /// [`RestartPolicy::Trust`].
    ///
    /// The quarantine is measured with the server's clock. A new node is not in quarantine.
    pub fn restart_policy(&self, policy: RestartPolicy) {
        self.state().restart_policy = policy;
    }

    /// From now on, the node has a [`volatile_uptime`](redlock_core::NodeInfo::volatile_uptime), as
    /// a server without persistence does. It has none while its restart policy is a quarantine.
    pub fn report_uptime(&self) {
        self.state().reports_uptime = true;
    }

    /// Makes the server stop answering, as after `SIGSTOP`, but its machine still accepts requests.
    ///
    /// They wait until the server [resumes](Self::resume), and are then executed in order, even
    /// if their callers have given up. Keys still expire.
    pub fn hang(&self) {
        let mut state = self.state();
        if state.health == Health::Up {
            state.health = Health::Hung;
        }
    }

    /// Resumes a hung server, which first executes the queued requests.
    pub fn resume(&self) {
        let delayed = self.state().resume();
        for request in delayed {
            request(self);
        }
    }

    /// Whether the server answers: it has not crashed, and does not hang.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state().health == Health::Up
    }

    /// Moves the server's clock forward: all keys expire this much earlier.
    pub fn step_clock_forward(&self, by: Duration) {
        let now = self.now();
        self.state().clock.step_forward(now, by);
    }

    /// Moves the server's clock back: all keys expire this much later.
    pub fn step_clock_back(&self, by: Duration) {
        let now = self.now();
        self.state().clock.step_back(now, by);
    }

    /// From now on, the server's clock runs `rate` times as fast as true time. At 0, no key
    /// expires.
    ///
    /// # Panics
    ///
    /// If the rate is negative, infinite or not a number.
    #[track_caller]
    pub fn clock_rate(&self, rate: f64) {
        let rate = ClockRate::new(rate);
        let now = self.now();
        self.state().clock.set_rate(now, rate);
    }
}

/// Stored data and supported features.
impl MemoryNode {
    /// From now on, the node does not [support](redlock_core::NodeInfo::supports) this feature. At
    /// first, it supports all of them.
    pub fn disable(&self, capability: Capability) {
        self.update(|state| {
            state.capabilities.retain(|other| *other != capability);
            if capability == Capability::Notifications {
                state.subscribers.end_all();
            }
        });
    }

    /// From now on, the node [supports](redlock_core::NodeInfo::supports) this feature.
    pub fn enable(&self, capability: Capability) {
        self.update(|state| state.capabilities.push(capability));
    }

    /// The keys that exist now, sorted by resource; also while the server is down.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        let now = self.now();
        let state = self.state();
        let keys = state.store.keys(state.clock.read(now));
        keys.map(|(resource, token, end)| Key {
            resource: resource.clone(),
            token: token.clone(),
            remaining: state.clock.when(end).since(now),
        })
        .collect()
    }

    /// The tickets in the queue of a resource, in order, without the one that has the reservation.
    #[must_use]
    pub fn queue(&self, resource: &Resource) -> Vec<Ticket> {
        let now = self.now();
        let state = self.state();
        let now = state.clock.read(now);
        let queue = state.store.state(resource, now).queue;
        queue.tickets().iter().copied().collect()
    }

    /// The ticket for which a resource is reserved, if any.
    #[must_use]
    pub fn reservation(&self, resource: &Resource) -> Option<Ticket> {
        let now = self.now();
        let state = self.state();
        let now = state.clock.read(now);
        state.store.state(resource, now).reserved_for()
    }

    /// Deletes the queue and the reservation of a resource, without a notification.
    pub fn forget_queue(&self, resource: &Resource) {
        let mut state = self.state();
        let stored = state.store.stored(resource);
        stored.queue = Queue::default();
        stored.lock.reservation = None;
    }

    /// When the key of this resource and token expires, in true time. This can be in the past.
    /// `None` if there is no such key.
    #[must_use]
    pub fn end_of_key(&self, resource: &Resource, token: &Token) -> Option<Moment> {
        let state = self.state();
        Some(state.clock.when(state.store.end(resource, token)?))
    }

    /// Deletes the key of a resource, as an eviction or an operator's `DEL` does.
    pub fn evict(&self, resource: &Resource) {
        self.state().store.stored(resource).lock.hold = None;
    }

    /// The [fence counter](Operation::Acquire::fence) of a resource, if there is one.
    #[must_use]
    pub fn counter(&self, resource: &Resource) -> Option<Fence> {
        let now = self.now();
        let state = self.state();
        let now = state.clock.read(now);
        state.store.state(resource, now).lock.counter
    }

    /// Deletes the fence counter of a resource. Fencing tokens rely on this not happening.
    pub fn forget_counter(&self, resource: &Resource) {
        self.state().store.stored(resource).lock.counter = None;
    }

    /// From now on, the node deletes fence counters that were not used for this long on the
    /// server's clock, unless their key exists. At first, it keeps them forever.
    pub fn keep_counters_for(&self, retention: Duration) {
        self.state().store.retention = Some(retention);
    }

    /// The calls so far.
    #[must_use]
    pub fn calls(&self) -> CallCounts {
        self.state().calls
    }

    /// Starts counting calls from zero.
    pub fn reset_calls(&self) {
        self.state().calls = CallCounts::default();
    }
}

/// Notification faults and subscriptions.
impl MemoryNode {
    /// Revokes the permissions for notifications: `subscribe` is rejected, and
    /// releases send no notifications. Subscriptions end.
    pub fn forbid_notifications(&self) {
        self.update(|state| {
            state.subscribers.forbidden = true;
            state.subscribers.end_all();
        });
    }

    /// Restores the permissions for notifications.
    pub fn allow_notifications(&self) {
        self.state().subscribers.forbidden = false;
    }

    /// Drops the next `count` notifications. Notifications without subscribers do not count.
    pub fn lose_notifications(&self, count: u64) {
        self.state().subscribers.lose = count;
    }

    /// Duplicates the next `count` notifications. Notifications that are lost or have no
    /// subscribers do not count.
    pub fn repeat_notifications(&self, count: u64) {
        self.state().subscribers.repeat = count;
    }

    /// Holds notifications back until [`deliver_notifications`](Self::deliver_notifications).
    /// Releases are executed and answered.
    pub fn hold_notifications(&self) {
        self.state().subscribers.hold_back();
    }

    /// Delivers the held notifications in order, and stops holding back new ones.
    pub fn deliver_notifications(&self) {
        self.update(|state| state.subscribers.deliver());
    }

    /// Cuts the connections of all subscribers: their streams end.
    pub fn cut_subscriptions(&self) {
        self.update(|state| state.subscribers.end_all());
    }

    /// How many subscriptions to a resource the node has.
    #[must_use]
    pub fn subscriptions(&self, resource: &Resource) -> usize {
        self.state().subscribers.count(resource)
    }
}

//! Checks the liveness, ordering and cleanup invariants for waiting tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use redlock_core::{AcquireFailure, Event, EventKind, Guard, LossSignal, Moment, Resource, Token};
use redlock_testkit::{MemoryNode, SimRuntime};

use super::{
    max_wait::{Disconnects, MAX_ATTEMPTS, MaxWait},
    settings::{Notifications, WaitSettings},
};
use crate::harness::{Kind, Recorder};

/// Checks after every step that waiters promptly try to acquire a free lock.
pub(super) struct WaitInvariants {
    sim: SimRuntime,
    recorder: Recorder,
    quorum: usize,
    nodes: OnceLock<Vec<MemoryNode>>,
    state: Mutex<State>,
}

struct State {
    resources: BTreeMap<Resource, ResourceState>,
    task_count: u64,
    max_wait: MaxWait,
    disconnects: Disconnects,
    /// When each client's latest freeze ends.
    frozen_until: BTreeMap<usize, Moment>,
    /// How many acquires and extensions the nodes had executed when their keys were last read.
    calls: u64,
}

#[derive(Default)]
struct ResourceState {
    /// The waiting tasks, in arrival order.
    waiting: BTreeMap<u64, WaitingTask>,
    holders: BTreeMap<u64, (usize, LossSignal)>,
    /// For each token, the nodes that have ever stored its key, and the latest expiry among them.
    keys: BTreeMap<Token, (BTreeSet<usize>, Moment)>,
    /// The latest key expiry for each token that has reached a quorum. A single attempt can observe
    /// all of those keys, even if they never existed at the same time.
    expiries: BTreeMap<Token, Moment>,
    /// The tokens of locks that were released while still valid.
    released: BTreeSet<Token>,
    /// When the resource was last held.
    last_held: Moment,
    clients: BTreeMap<usize, ClientState>,
}

/// A client's activity on one resource.
#[derive(Clone, Copy, Default)]
struct ClientState {
    /// When the client last made an attempt, or its queue last changed.
    last_active: Moment,
    /// The number of attempts since the resource was last held.
    attempts: u32,
    /// The number of consecutive split votes in the client's latest attempts. Other clients may
    /// have held the resource in the meantime.
    split_votes: u32,
}

struct WaitingTask {
    client: usize,
    since: Moment,
}

impl WaitInvariants {
    pub(super) fn new(recorder: &Recorder, settings: &WaitSettings) -> Arc<Self> {
        let state = State {
            resources: BTreeMap::new(),
            task_count: 0,
            max_wait: MaxWait::during_faults(settings),
            disconnects: Disconnects::default(),
            frozen_until: BTreeMap::new(),
            calls: 0,
        };
        let quorum = settings.quorum();
        let nodes = OnceLock::new();
        Arc::new(Self {
            sim: recorder.sim().clone(),
            recorder: recorder.clone(),
            quorum,
            nodes,
            state: Mutex::new(state),
        })
    }

    pub(super) fn set_nodes(&self, nodes: &[MemoryNode]) {
        // This cannot fail, because `set_nodes` is called only once.
        let _ = self.nodes.set(nodes.to_vec());
    }

    pub(super) fn set_max_wait(&self, max_wait: MaxWait) {
        let mut state = self.state();
        state.max_wait = max_wait;
        for resource in state.resources.values_mut() {
            resource
                .clients
                .values_mut()
                .for_each(|client| client.attempts = 0);
        }
    }

    /// Records a subscription disconnect.
    pub(super) fn subscriptions_closed(&self) {
        let now = self.sim.now();
        self.state().disconnects.add(now);
    }

    pub(super) fn frozen(&self, client: usize, until: Moment) {
        let mut state = self.state();
        let frozen_until = state.frozen_until.entry(client).or_default();
        *frozen_until = until.max(*frozen_until);
    }

    /// Returns an upper bound on how long `client` has been frozen since `moment`.
    pub(super) fn frozen_since(&self, client: usize, moment: Moment) -> Duration {
        self.state()
            .frozen_until
            .get(&client)
            .copied()
            .unwrap_or_default()
            .duration_since(moment)
    }

    /// Records that a task started waiting, and returns its number.
    pub(super) fn wait_started(&self, client: usize, resource: &Resource) -> u64 {
        let since = self.sim.now();
        let mut state = self.state();
        state.task_count += 1;
        let task = state.task_count;
        state
            .resource(resource)
            .waiting
            .insert(task, WaitingTask { client, since });
        self.sim.log(format_args!(
            "client {client}: task {task} waits for {resource}"
        ));
        task
    }

    /// Records that a task stopped waiting. Does nothing if the task acquired the lock.
    pub(super) fn gave_up(&self, task: u64, resource: &Resource) {
        let now = self.sim.now();
        let mut state = self.state();
        let resource = state.resource(resource);
        let Some(WaitingTask { client, .. }) = resource.waiting.remove(&task) else {
            return;
        };
        self.sim
            .log(format_args!("client {client}: task {task} gives up"));
        resource.clients.entry(client).or_default().last_active = now;
    }

    pub(super) fn acquired(&self, task: u64, guard: &Guard) {
        let valid = self.sim.without_stalls(|| guard.is_valid());
        let mut state = self.state();
        let resource = state.resource(guard.resource());
        let Some(WaitingTask { client, .. }) = resource.waiting.remove(&task) else {
            return;
        };
        self.sim.log(format_args!(
            "client {client}: task {task} acquired {:?}",
            guard.token()
        ));
        self.recorder.acquired(client, guard);
        resource.holders.insert(task, (client, guard.loss_signal()));
        let earlier = resource
            .waiting
            .range(..task)
            .find(|(_, other)| other.client == client);
        let earlier = earlier.map(|(earlier, _)| *earlier);
        if let Some(earlier) = earlier {
            self.recorder.fail(
                Kind::OutOfTurn,
                format!("client {client}: task {task} overtook task {earlier}"),
            );
        }
        if !valid {
            self.recorder.fail(
                Kind::WrongValidity,
                format!("client {client} got a guard that is not valid"),
            );
        }
    }

    /// Records that a holder is about to release its lock or has lost it.
    pub(super) fn hold_ended(&self, task: u64, resource: &Resource, token: &Token) {
        self.sim.without_stalls(|| self.check());
        let now = self.sim.now();
        let mut state = self.state();
        let is_reliable = state.max_wait.notifications == Notifications::Reliable;
        let resource = state.resource(resource);
        let Some((client, loss)) = resource.holders.remove(&task) else {
            return;
        };
        if self.sim.without_stalls(|| loss.is_valid()) {
            resource.last_held = now;
            if is_reliable {
                resource.expiries.remove(token);
                resource.released.insert(token.clone());
            }
        }
        resource.clients.entry(client).or_default().last_active = now;
        drop(state);
        drop(loss);
    }

    /// Records that a client sent an acquire request to the nodes.
    pub(super) fn attempted(&self, client: usize, resource: &Resource) {
        let now = self.sim.now();
        let mut state = self.state();
        let client = state.resource(resource).clients.entry(client).or_default();
        client.last_active = now;
        client.attempts += 1;
    }

    /// Updates the client's count of consecutive split votes when an attempt finishes.
    pub(super) fn count_split_votes(&self, client: usize, event: &Event<'_>) {
        let EventKind::AttemptFinished {
            failure, holder, ..
        } = event.kind
        else {
            return;
        };
        let mut state = self.state();
        let client = state
            .resource(event.resources.first())
            .clients
            .entry(client)
            .or_default();
        let is_split = failure == Some(AcquireFailure::Contended) && holder.is_none();
        client.split_votes = if is_split { client.split_votes + 1 } else { 0 };
    }

    /// Asserts that no subscriptions or keys remain. Call this once no tasks are waiting and all
    /// messages have been delivered.
    pub(super) fn assert_no_leftovers(&self, when: &str) {
        let state = &mut *self.state();
        for node in self.nodes.get().into_iter().flatten() {
            for resource in state.resources.keys() {
                let left = node.subscription_count(resource);
                if left > 0 {
                    let violation = format!("{left} leaked subscriptions {when}");
                    self.recorder.fail(Kind::Leftover, violation);
                }
            }
            if let Some(key) = node.keys().first() {
                let violation = format!("orphaned key {when}: {key:?}");
                self.recorder.fail(Kind::Leftover, violation);
            }
        }
    }

    pub(super) fn check(&self) {
        let now = self.sim.now();
        let mut state = self.state();
        if self.recorder.has_failed() {
            return;
        }
        self.read_keys(&mut state, now);
        let State {
            resources,
            max_wait,
            disconnects,
            frozen_until,
            ..
        } = &mut *state;
        let violation = resources.iter_mut().find_map(|(name, resource)| {
            if resource.holders.values().any(|(_, loss)| loss.is_valid()) {
                resource.last_held = now;
                resource
                    .clients
                    .values_mut()
                    .for_each(|client| client.attempts = 0);
                return None;
            }
            let limit = |attempts| max_wait.after(attempts, disconnects);
            resource.overdue(name, limit, max_wait.notifications, frozen_until, now)
        });
        if let Some(violation) = violation {
            self.recorder.fail(Kind::NoProgress, violation);
        }
    }

    /// Refreshes the expiry times of keys that have reached a quorum.
    fn read_keys(&self, state: &mut State, now: Moment) {
        let nodes = self.nodes.get().map(Vec::as_slice).unwrap_or_default();
        let calls = nodes.iter().map(MemoryNode::calls);
        let calls = calls.map(|calls| calls.acquire + calls.extend).sum();
        if std::mem::replace(&mut state.calls, calls) == calls {
            return;
        }
        for (index, node) in nodes.iter().enumerate() {
            for key in node.keys() {
                let resource = state.resource(&key.resource);
                let (nodes, expiry) = resource.keys.entry(key.token.clone()).or_default();
                nodes.insert(index);
                *expiry = (*expiry).max(now.saturating_add(key.remaining));
                if nodes.len() >= self.quorum && !resource.released.contains(&key.token) {
                    resource.expiries.insert(key.token, *expiry);
                }
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn resource(&mut self, resource: &Resource) -> &mut ResourceState {
        if !self.resources.contains_key(resource) {
            self.resources
                .insert(resource.clone(), ResourceState::default());
        }
        self.resources.get_mut(resource).expect("inserted above")
    }
}

impl ResourceState {
    /// Returns a violation if tasks have waited on a free resource for too long without an attempt.
    /// `limit` maps the number of previous attempts to the allowed delay.
    fn overdue(
        &self,
        name: &Resource,
        limit: impl Fn(u32) -> Duration,
        notifications: Notifications,
        frozen_until: &BTreeMap<usize, Moment>,
        now: Moment,
    ) -> Option<String> {
        let free_since = self
            .expiries
            .values()
            .copied()
            .fold(self.last_held, Moment::max);
        if free_since >= now {
            return None;
        }
        // For each client, find when its first waiter became due for an attempt and how many
        // attempts it has made.
        let mut idle: BTreeMap<usize, (Moment, u32)> = BTreeMap::new();
        for WaitingTask { client, since } in self.waiting.values() {
            idle.entry(*client).or_insert_with(|| {
                let state = self.clients.get(client).copied().unwrap_or_default();
                let frozen_until = frozen_until.get(client).copied().unwrap_or_default();
                let since = free_since
                    .max(*since)
                    .max(state.last_active)
                    .max(frozen_until);
                (since, state.attempts.max(state.split_votes))
            });
        }
        if notifications == Notifications::Unreliable {
            return idle.iter().find_map(|(client, (since, attempts))| {
                let idle = now.duration_since(*since);
                let limit = limit(*attempts);
                (idle > limit).then(|| {
                    format!("client {client} waited {idle:?} for {name} without an attempt (limit {limit:?})")
                })
            });
        }
        let since = idle.values().map(|(since, _)| *since).max()?;
        let last_active = self.clients.values().map(|client| client.last_active).max();
        let attempts = idle
            .values()
            .map(|(_, attempts)| *attempts)
            .max()
            .unwrap_or_default();
        let idle = now.duration_since(last_active.unwrap_or_default().max(since));
        let limit = limit(attempts);
        if idle > limit {
            return Some(format!(
                "no client tried to acquire {name} for {idle:?} (limit {limit:?})"
            ));
        }
        (attempts > MAX_ATTEMPTS)
            .then(|| format!("no client acquired {name} in {attempts} attempts"))
    }
}

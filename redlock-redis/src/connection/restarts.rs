//! Tracks which server process stores each key, to detect that one has restarted or been replaced.
//!
//! This module only keeps the records. The `head_start` module acts on them.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::{Resource, RestartPolicy, ServerId, Ttl, locked};
use tokio::{sync::watch, time::Instant};

use super::lazy_connection::LazyConnection;
use crate::adapter::cluster::Slots;

/// What a node and its backup know about the restarts of their server, or of a cluster's masters.
///
/// Masters are looked up by hash slot. A standalone server owns all of them.
#[derive(Default)]
pub(crate) struct Restarts {
    state: Mutex<State>,
    /// When the last restart was detected.
    detected_at: watch::Sender<Option<Instant>>,
    /// Whether any master may be paused. It lets requests skip the mutex.
    may_be_paused: AtomicBool,
}

/// One run of a server, from its start to its exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) id: ServerId,
    /// A lower bound on how long it has been accepting lock requests.
    pub(crate) min_age: Duration,
}

/// The means to ask one master for its identity.
pub(crate) struct Probe {
    /// The key that was locked last, which the user may access. Older keys are more likely to have
    /// moved to another master.
    pub(crate) key: Mutex<Resource>,
    /// The request in flight, which concurrent callers share. The backup node has its own, because
    /// it must not wait for a task on the application's runtime.
    pub(crate) request: LazyConnection<()>,
    pub(crate) backup_request: LazyConnection<()>,
}

#[derive(Default)]
struct State {
    masters: Vec<Master>,
    /// Every process that has identified itself in the latest handshake or since.
    seen: Vec<ServerId>,
    /// Whether a server was unavailable just before the latest handshake, or during it.
    had_outage: bool,
    /// When a client with held locks last checked the connection.
    watched_at: Option<Instant>,
}

struct Master {
    slots: Slots,
    id: Option<ServerId>,
    /// When it last responded to a handshake or probe.
    seen_at: Option<Instant>,
    paused_until: Option<Instant>,
    /// Only set once it has granted a lock on a connection that needs probing.
    probe: Option<Arc<Probe>>,
    /// When the last of those locks expires.
    has_locks_until: Option<Instant>,
}

impl Restarts {
    /// Records the result of a handshake. A master's process is `None` if it didn't identify itself.
    pub(crate) fn on_handshake(&self, masters: Vec<(Slots, Option<Process>)>) {
        let mut state = locked(&self.state);
        let mut known = std::mem::take(&mut state.masters);
        let had_outage = state.had_outage;
        state.had_outage = masters.iter().any(|(_, process)| process.is_none());
        state.seen = masters
            .iter()
            .filter_map(|&(_, process)| Some(process?.id))
            .collect();
        let mut has_restarted = false;
        for (slots, process) in masters {
            // Resharding changes a master's slots, but it must still be probed for its locks.
            let is_same = |master: &Master| {
                master.slots == slots
                    || process.is_some_and(|process| master.id == Some(process.id))
            };
            let mut master = match known.iter().position(is_same) {
                Some(index) => Master {
                    slots,
                    ..known.swap_remove(index)
                },
                None => Master::new(slots),
            };
            if let Some(process) = process {
                has_restarted |= self.identify(&mut master, process, had_outage);
            }
            state.masters.push(master);
        }
        drop(state);
        self.announce_if(has_restarted);
    }

    pub(crate) fn on_connect_failure(&self) {
        locked(&self.state).had_outage = true;
    }

    /// Records the response to a probe for a key in `slot`.
    pub(crate) fn on_probe(&self, slot: u16, process: Option<Process>) {
        let mut state = locked(&self.state);
        let had_outage = state.had_outage;
        let unseen = process.filter(|process| !state.seen.contains(&process.id));
        state.seen.extend(unseen.map(|process| process.id));
        let Some(master) = state.master(slot) else {
            return;
        };
        master.seen_at = Some(Instant::now());
        let has_restarted = process.is_some_and(|new| self.identify(master, new, had_outage));
        drop(state);
        self.announce_if(has_restarted);
    }

    /// Records that `key` was locked, so that its master is probed until the lock expires.
    pub(crate) fn on_grant(&self, slot: u16, key: &Resource, ttl: Ttl) {
        let mut state = locked(&self.state);
        if !state.can_identify() {
            return;
        }
        let Some(master) = state.master(slot) else {
            return;
        };
        let expires_at = Instant::now().checked_add(ttl.get());
        master.has_locks_until = master.has_locks_until.max(expires_at);
        let probe = master.probe.get_or_insert_with(|| {
            Arc::new(Probe {
                key: Mutex::new(key.clone()),
                request: LazyConnection::default(),
                backup_request: LazyConnection::default(),
            })
        });
        locked(&probe.key).clone_from(key);
    }

    /// Returns `true` if `process` has identified itself in the latest handshake or since.
    pub(crate) fn has_seen(&self, process: &Process) -> bool {
        locked(&self.state).seen.contains(&process.id)
    }

    /// Returns the probe for the master of `slot`, if it hasn't been seen within `max_age`.
    pub(crate) fn due_probe(&self, slot: u16, max_age: Duration) -> Option<Arc<Probe>> {
        locked(&self.state).master(slot)?.due_probe(max_age)
    }

    /// Like [`due_probe`](Self::due_probe), but for every master that may have this node's locks.
    pub(crate) fn due_probes(&self, max_age: Duration) -> Vec<Arc<Probe>> {
        let now = Some(Instant::now());
        let state = locked(&self.state);
        let masters = state.masters.iter();
        let with_locks = masters.filter(|master| master.has_locks_until > now);
        with_locks
            .filter_map(|master| master.due_probe(max_age))
            .collect()
    }

    /// Returns `true` if the server reveals its identity, which requires the `+info` permission.
    pub(crate) fn can_identify(&self) -> bool {
        locked(&self.state).can_identify()
    }

    pub(crate) fn on_watch(&self) {
        locked(&self.state).watched_at = Some(Instant::now());
    }

    /// Returns `true` if a client has recently been watching for restarts, and so holds locks.
    pub(crate) fn is_watched(&self) -> bool {
        let watched_at = locked(&self.state).watched_at;
        watched_at.is_some_and(|at| at.elapsed() < RestartPolicy::HEAD_START)
    }

    /// Returns a receiver for the time at which the last restart was detected.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Instant>> {
        self.detected_at.subscribe()
    }

    /// Returns when the master of `slot` may grant locks again, or `None` if it already may.
    pub(crate) fn paused_until(&self, slot: u16) -> Option<Instant> {
        self.find_pause(|state| state.master(slot)?.paused_until)
    }

    /// Returns when the first master may grant locks again, or `None` if any of them already may.
    pub(crate) fn all_paused_until(&self) -> Option<Instant> {
        self.find_pause(|state| state.pauses().min()?)
    }

    pub(crate) fn is_any_paused(&self) -> bool {
        self.find_pause(|state| state.pauses().max()?).is_some()
    }

    fn find_pause(&self, select: impl FnOnce(&mut State) -> Option<Instant>) -> Option<Instant> {
        if !self.may_be_paused.load(Ordering::Acquire) {
            return None;
        }
        let now = Instant::now();
        let mut state = locked(&self.state);
        let is_any_paused = state.pauses().any(|until| until > Some(now));
        self.may_be_paused.store(is_any_paused, Ordering::Release);
        select(&mut state).filter(|until| *until > now)
    }

    /// Records that `process` now serves as `master`, and pauses it if other clients may not have
    /// had time to check their locks. Returns `true` if it replaces another process.
    fn identify(&self, master: &mut Master, process: Process, had_outage: bool) -> bool {
        let now = Instant::now();
        master.seen_at = Some(now);
        let previous = master.id.replace(process.id);
        if previous == Some(process.id) {
            return false;
        }
        // A promoted replica, or a server that took a while to load its data, has been running for
        // longer than holders have been able to use it.
        let pause = if previous.is_some() || had_outage {
            RestartPolicy::HEAD_START
        } else {
            RestartPolicy::HEAD_START.saturating_sub(process.min_age)
        };
        master.paused_until = Some(now + pause);
        self.may_be_paused.store(true, Ordering::Release);
        previous.is_some()
    }

    /// Wakes the watching clients, so the mutex must be unlocked.
    fn announce_if(&self, has_restarted: bool) {
        if has_restarted {
            self.detected_at.send_replace(Some(Instant::now()));
        }
    }
}

impl State {
    fn master(&mut self, slot: u16) -> Option<&mut Master> {
        let mut masters = self.masters.iter_mut();
        masters.find(|master| master.slots.contains(slot))
    }

    fn pauses(&self) -> impl Iterator<Item = Option<Instant>> {
        self.masters.iter().map(|master| master.paused_until)
    }

    fn can_identify(&self) -> bool {
        self.masters.iter().any(|master| master.id.is_some())
    }
}

impl Master {
    const fn new(slots: Slots) -> Self {
        Self {
            slots,
            id: None,
            seen_at: None,
            paused_until: None,
            probe: None,
            has_locks_until: None,
        }
    }

    fn due_probe(&self, max_age: Duration) -> Option<Arc<Probe>> {
        let is_due = self.seen_at.is_none_or(|at| at.elapsed() >= max_age);
        self.probe.as_ref().filter(|_| is_due).cloned()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const OLD: Duration = Duration::from_secs(3600);

    fn process(id: u128, min_age: Duration) -> Option<Process> {
        let id = ServerId::new(id);
        Some(Process { id, min_age })
    }

    /// Records a handshake with a standalone server, and returns the remaining pause.
    fn meet(restarts: &Restarts, process: Option<Process>) -> Option<Duration> {
        restarts.on_handshake(vec![(Slots::all(), process)]);
        let until = restarts.paused_until(0);
        assert_eq!(restarts.all_paused_until(), until);
        until.map(|until| until - Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn new_client_only_waits_for_the_rest_of_the_first_second() {
        let pause = |min_age| meet(&Restarts::default(), process(1, min_age));
        assert_eq!(pause(Duration::ZERO), Some(1000 * MS));
        assert_eq!(pause(700 * MS), Some(300 * MS));
        assert_eq!(pause(1000 * MS), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_process_causes_a_pause_and_a_check() {
        let restarts = Restarts::default();
        let mut detected = restarts.subscribe();
        assert_eq!(meet(&restarts, process(1, OLD)), None);
        restarts.on_connect_failure();
        assert_eq!(meet(&restarts, process(1, OLD)), None);
        assert_eq!(meet(&restarts, None), None);
        assert_eq!(*detected.borrow(), None);

        assert_eq!(meet(&restarts, process(2, OLD)), Some(1000 * MS));
        assert_eq!(*detected.borrow_and_update(), Some(Instant::now()));
        advance(400 * MS).await;
        assert_eq!(meet(&restarts, process(2, OLD)), Some(600 * MS));
        assert!(!detected.has_changed().unwrap());
        advance(600 * MS).await;
        assert!(!restarts.is_any_paused());
    }

    #[tokio::test(start_paused = true)]
    async fn new_client_that_saw_an_outage_ignores_the_uptime() {
        let restarts = Restarts::default();
        restarts.on_connect_failure();
        assert_eq!(meet(&restarts, process(1, OLD)), Some(1000 * MS));
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_masters_are_paused_and_probed_separately() {
        let restarts = Restarts::default();
        let slots = |range| Slots::from_iter([range]);
        restarts.on_handshake(vec![
            (slots(0..=9), process(1, OLD)),
            (slots(10..=19), process(2, OLD)),
        ]);
        let key = Resource::new("r").unwrap();
        restarts.on_grant(12, &key, Ttl::new(2000 * MS).unwrap());
        assert!(restarts.due_probes(500 * MS).is_empty());
        advance(500 * MS).await;
        assert_eq!(restarts.due_probes(500 * MS).len(), 1);
        assert!(restarts.due_probe(3, 500 * MS).is_none());

        restarts.on_probe(12, process(3, OLD));
        assert_eq!(restarts.paused_until(15), Some(Instant::now() + 1000 * MS));
        assert_eq!(restarts.paused_until(3), None);
        assert_eq!(restarts.all_paused_until(), None);
        assert!(restarts.is_any_paused());

        advance(1500 * MS).await;
        assert!(restarts.due_probes(500 * MS).is_empty());
        assert!(restarts.due_probe(12, 500 * MS).is_some());
    }
}

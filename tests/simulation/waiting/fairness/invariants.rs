//! Checks the liveness properties from `docs/design/safety.md`, and that waiters don't make
//! excessive attempts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use redlock_core::{Error, Guard, Moment, NodeResult, Resource, Ticket};
use redlock_testkit::{MemoryNode, SimCluster, SimRuntime};

use super::{FOREVER, FairnessSettings, NAME, NODE_TIMEOUT};
use crate::harness::{Kind, Recorder};

#[derive(Debug)]
pub(super) struct FairnessInvariants {
    sim: SimRuntime,
    nodes: Vec<MemoryNode>,
    resource: Resource,
    settings: Arc<FairnessSettings>,
    processes: Vec<ProcessState>,
    /// When the lock became available to its next holder.
    due_since: Moment,
    /// Whether any process has frozen or crashed.
    any_stopped: bool,
    recorder: Recorder,
}

#[derive(Debug, Default)]
struct ProcessState {
    running_tasks: usize,
    waiting_tasks: usize,
    holds: bool,
    /// When the latest freeze ends.
    stopped_until: Moment,
    /// When the process last contended for the lock. A recent contender may still have a
    /// reservation or keys.
    last_waited: Option<Moment>,
    ticket: Option<Ticket>,
    /// Set once every node stores the ticket.
    queued: Option<Queued>,
}

/// What has happened since a process joined the queue.
#[derive(Debug)]
struct Queued {
    since: Moment,
    /// How many times each process has acquired the lock.
    overtaken_by: BTreeMap<usize, u32>,
    /// How many times the lock or a reservation has been handed off.
    handoffs: u32,
    attempts: u32,
}

impl FairnessInvariants {
    pub(super) fn new(
        recorder: &Recorder,
        cluster: &SimCluster,
        settings: &Arc<FairnessSettings>,
    ) -> Self {
        let sim = recorder.sim();
        let process = |_| ProcessState {
            running_tasks: settings.tasks,
            ..ProcessState::default()
        };
        Self {
            sim: sim.clone(),
            nodes: cluster.nodes().to_vec(),
            resource: Resource::new(NAME).unwrap(),
            settings: Arc::clone(settings),
            processes: settings.extra_latencies.iter().map(process).collect(),
            due_since: sim.now(),
            any_stopped: false,
            recorder: recorder.clone(),
        }
    }

    pub(super) fn wait_started(&mut self, number: usize) {
        self.processes[number].waiting_tasks += 1;
    }

    pub(super) fn attempted(&mut self, number: usize, ticket: Ticket) {
        let now = self.sim.now();
        let process = &mut self.processes[number];
        if process.ticket.replace(ticket) != Some(ticket) {
            process.queued = None;
        }
        let Some(queued) = &mut process.queued else {
            return;
        };
        queued.attempts += 1;
        let Queued {
            since,
            handoffs,
            attempts,
            ..
        } = *queued;
        // The process may have joined during a split vote, or while a release and a claim were in
        // flight. Either can wake it twice, and it checks once more after the throttle interval.
        let allowed = 3 + u64::from(handoffs) + now.duration_since(since).as_secs() / 5;
        if u64::from(attempts) > allowed && !self.any_stopped {
            self.recorder.fail(
                Kind::TooManyRequests,
                format!("process {number} made {attempts} attempts in {handoffs} handoffs"),
            );
        }
    }

    pub(super) fn acquired(&mut self, number: usize, guard: &Guard) {
        self.saw(number, "acquired");
        self.recorder.acquired(number, guard);
        let process = &mut self.processes[number];
        process.waiting_tasks -= 1;
        process.holds = true;
        process.ticket = None;
        if process.queued.take().is_some() {
            self.saw(number, "served from the queue");
        }
        let mut max_overtakes = 0;
        for queued in self
            .processes
            .iter_mut()
            .filter_map(|other| other.queued.as_mut())
        {
            let times = queued.overtaken_by.entry(number).or_default();
            *times += 1;
            max_overtakes = max_overtakes.max(*times);
        }
        if max_overtakes > 2 && !self.any_stopped {
            self.recorder.fail(
                Kind::OutOfTurn,
                format!("process {number} overtook a queued process {max_overtakes} times"),
            );
        }
    }

    pub(super) fn released(&mut self, number: usize) {
        self.saw(number, "released");
        self.processes[number].holds = false;
        self.handed_off(number);
    }

    /// Records that a task failed with `error`, or was cancelled if there is none.
    pub(super) fn gave_up(&mut self, number: usize, error: Option<&Error>) {
        self.saw(
            number,
            if error.is_some() {
                "timed out"
            } else {
                "cancelled"
            },
        );
        let process = &mut self.processes[number];
        process.waiting_tasks -= 1;
        let never_stopped = process.stopped_until == Moment::ORIGIN;
        if process.waiting_tasks == 0 {
            process.ticket = None;
            process.queued = None;
            self.handed_off(number);
        }
        let Some(error) = error.filter(|_| never_stopped) else {
            return;
        };
        let nodes = error
            .report()
            .map(|report| report.nodes())
            .unwrap_or_default();
        if !matches!(error, Error::TimedOut { .. })
            || nodes.iter().any(|node| NodeResult::error(node).is_some())
        {
            self.recorder.fail(
                Kind::UnexpectedError,
                format!("the error blames nodes that responded in time: {error}"),
            );
        }
    }

    pub(super) fn stopped(&mut self, number: usize, duration: Duration) {
        self.saw(
            number,
            if duration == FOREVER {
                "died"
            } else {
                "frozen"
            },
        );
        let process = &mut self.processes[number];
        process.stopped_until = process
            .stopped_until
            .max(self.sim.now().saturating_add(duration));
        self.any_stopped = true;
        self.due_since = self.sim.now();
    }

    pub(super) fn task_finished(&mut self, number: usize) {
        self.processes[number].running_tasks -= 1;
    }

    /// Returns `true` once every task has finished or crashed, or an invariant has been violated.
    pub(super) fn is_over(&self) -> bool {
        let is_finished = |process: &ProcessState| process.running_tasks == 0 || process.is_dead();
        self.recorder.has_failed() || self.processes.iter().all(is_finished)
    }

    /// Asserts that nothing remains on the nodes, unless a process froze or crashed.
    pub(super) fn assert_no_leftovers(&self) {
        let name = &self.resource;
        let has_leftovers = |node: &MemoryNode| {
            !node.queue(name).is_empty()
                || node.reservation(name).is_some()
                || node.subscription_count(name) > 0
                || !node.keys().is_empty()
        };
        if !self.any_stopped && self.nodes.iter().any(has_leftovers) {
            self.recorder
                .fail(Kind::Leftover, "leaked a ticket, key or subscription");
        }
    }

    /// Checks that a free lock doesn't sit idle while a process is waiting. Runs after every step.
    pub(super) fn check(&mut self) {
        let now = self.sim.now();
        for number in 0..self.processes.len() {
            let process = &mut self.processes[number];
            if process.waiting_tasks > 0 || process.holds {
                process.last_waited = Some(now);
            }
            if let Some(ticket) = process.ticket.filter(|_| process.queued.is_none())
                && self
                    .nodes
                    .iter()
                    .all(|node| node.queue(&self.resource).contains(&ticket))
            {
                let overtaken_by = BTreeMap::new();
                process.queued = Some(Queued {
                    since: now,
                    overtaken_by,
                    handoffs: 0,
                    attempts: 0,
                });
                self.saw(number, "queued");
            }
        }
        let is_running = |process: &&ProcessState| process.stopped_until <= now;
        let mut running = self.processes.iter().filter(is_running);
        let is_wanted = running.clone().any(|process| process.waiting_tasks > 0);
        if !is_wanted || running.any(|process| process.holds) {
            self.due_since = now;
        }
        let idle = now.duration_since(self.due_since);
        let limit = self.max_idle_time();
        // A stopped process's keys remain until they expire.
        if self.any_stopped && self.stopped_process_has_key() {
            self.due_since = self.key_expiry();
        } else if idle > limit {
            self.recorder.fail(
                Kind::NoProgress,
                format!("a free lock with a waiter was not taken for {idle:?} (limit {limit:?})"),
            );
        }
    }

    /// Returns how long the lock may sit idle: a few round trips for the slowest contender, plus a
    /// few node timeouts if any process has stopped.
    fn max_idle_time(&self) -> Duration {
        let is_contender = |process: &ProcessState| {
            process
                .last_waited
                .is_some_and(|last| last.saturating_add(NODE_TIMEOUT) >= self.due_since)
        };
        let extra_latencies = self.processes.iter().zip(&self.settings.extra_latencies);
        let extra_latency = extra_latencies
            .filter(|(process, _)| is_contender(process))
            .map(|(_, latency)| *latency)
            .max();
        let round_trip = (self.settings.latency + extra_latency.unwrap_or_default()) * 2;
        // The backoff after a split vote is at least a millisecond.
        let round_trips = round_trip.max(super::MS) * MAX_HANDOFF_ROUND_TRIPS;
        round_trips
            + if self.any_stopped {
                NODE_TIMEOUT * 3
            } else {
                Duration::ZERO
            }
    }

    fn stopped_process_has_key(&self) -> bool {
        self.key_expiry() > self.sim.now()
    }

    /// Returns when the last key owned by a stopped process expires.
    fn key_expiry(&self) -> Moment {
        let now = self.sim.now();
        let keys = self.nodes.iter().flat_map(MemoryNode::keys).filter(|key| {
            let number: usize = key.token.owner().unwrap().parse().unwrap();
            self.processes[number].stopped_until > now
        });
        keys.map(|key| now.saturating_add(key.remaining))
            .max()
            .unwrap_or(now)
    }

    /// Records that a process released the lock or left the queue, making way for the next one.
    fn handed_off(&mut self, number: usize) {
        self.due_since = self.due_since.max(self.sim.now());
        self.processes[number].last_waited = Some(self.sim.now());
        self.count_handoff();
    }

    /// Counts a handoff for every queued process. Split votes count too, because their keys are
    /// handed to the first ticket in the queue.
    pub(super) fn count_handoff(&mut self) {
        for queued in self
            .processes
            .iter_mut()
            .filter_map(|process| process.queued.as_mut())
        {
            queued.handoffs += 1;
        }
    }

    fn saw(&self, number: usize, event: &'static str) {
        self.sim.log(format_args!("process {number}: {event}"));
        self.recorder.saw(event);
    }
}

impl ProcessState {
    fn is_dead(&self) -> bool {
        self.stopped_until.duration_since(Moment::ORIGIN) > FOREVER / 2
    }
}

/// A handoff takes one and a half round trips, or more if the waiter hasn't queued yet or the vote
/// is split.
const MAX_HANDOFF_ROUND_TRIPS: u32 = 16;

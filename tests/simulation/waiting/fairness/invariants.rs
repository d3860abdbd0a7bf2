//! The properties of progress in `docs/design/safety.md`, and the number of attempts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use redlock_core::{Error, Guard, Moment, NodeResult, Resource, Ticket};
use redlock_testkit::{MemoryNode, SimCluster, SimRuntime};

use super::{FOREVER, NAME, NODE_TIMEOUT, TurnSettings};
use crate::harness::{Kind, Recorder};

#[derive(Debug)]
pub(super) struct Turns {
    sim: SimRuntime,
    nodes: Vec<MemoryNode>,
    resource: Resource,
    settings: Arc<TurnSettings>,
    processes: Vec<ProcessState>,
    /// Since when the lock has been due for its next holder.
    due_since: Moment,
    /// Whether a process has frozen or died.
    was_disturbed: bool,
    recorder: Recorder,
}

#[derive(Debug, Default)]
struct ProcessState {
    running_tasks: usize,
    waiting_tasks: usize,
    holds: bool,
    /// The end of the last freeze.
    stopped_until: Moment,
    /// When the process was last a part of the contest: it may then still have a reservation or
    /// keys.
    last_waited: Option<Moment>,
    ticket: Option<Ticket>,
    /// Set once every node stores the ticket.
    queued: Option<Queued>,
}

/// What has happened since a process joined the queue.
#[derive(Debug)]
struct Queued {
    since: Moment,
    /// How often each process has acquired the lock.
    overtaken_by: BTreeMap<usize, u32>,
    /// How often the lock or a reservation has been passed on.
    hand_overs: u32,
    attempts: u32,
}

impl Turns {
    pub(super) fn new(
        recorder: &Recorder,
        cluster: &SimCluster,
        settings: &Arc<TurnSettings>,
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
            processes: settings.distances.iter().map(process).collect(),
            due_since: sim.now(),
            was_disturbed: false,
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
            hand_overs,
            attempts,
            ..
        } = *queued;
        // The process may have joined during a split vote, or while a release and a claim were
        // under way. Each can call it twice, and it checks once more after the throttle interval.
        let allowed = 3 + u64::from(hand_overs) + now.duration_since(since).as_secs() / 5;
        if u64::from(attempts) > allowed && !self.was_disturbed {
            self.recorder.fail(
                Kind::TooManyRequests,
                format!("process {number} made {attempts} attempts in {hand_overs} hand-overs"),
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
        let mut most = 0;
        for queued in self
            .processes
            .iter_mut()
            .filter_map(|other| other.queued.as_mut())
        {
            let times = queued.overtaken_by.entry(number).or_default();
            *times += 1;
            most = most.max(*times);
        }
        if most > 2 && !self.was_disturbed {
            self.recorder.fail(
                Kind::OutOfTurn,
                format!("process {number} got the lock {most} times before a queued one"),
            );
        }
    }

    pub(super) fn released(&mut self, number: usize) {
        self.saw(number, "released");
        self.processes[number].holds = false;
        self.passed_on(number);
    }

    /// A task was cancelled, or got this error.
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
        let has_always_run = process.stopped_until == Moment::ORIGIN;
        if process.waiting_tasks == 0 {
            process.ticket = None;
            process.queued = None;
            self.passed_on(number);
        }
        let Some(error) = error.filter(|_| has_always_run) else {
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
                format!("an error blames nodes that answer in time: {error}"),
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
        self.was_disturbed = true;
        self.due_since = self.sim.now();
    }

    pub(super) fn task_ended(&mut self, number: usize) {
        self.processes[number].running_tasks -= 1;
    }

    /// Whether all tasks have ended or died, or an invariant is violated.
    pub(super) fn is_over(&self) -> bool {
        let has_ended = |process: &ProcessState| process.running_tasks == 0 || process.is_dead();
        self.recorder.has_failed() || self.processes.iter().all(has_ended)
    }

    /// Checks that nothing is left on the nodes.
    pub(super) fn expect_nothing_left(&self) {
        let name = &self.resource;
        let has_rest = |node: &MemoryNode| {
            !node.queue(name).is_empty()
                || node.reservation(name).is_some()
                || node.subscription_count(name) > 0
                || !node.keys().is_empty()
        };
        if !self.was_disturbed && self.nodes.iter().any(has_rest) {
            self.recorder
                .fail(Kind::Leftover, "a ticket, key or subscription is left");
        }
    }

    /// Runs after each step.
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
                    hand_overs: 0,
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
        let limit = self.longest_idle_time();
        // The keys of a process that has stopped stay until they expire.
        if self.was_disturbed && self.has_key_of_stopped_process() {
            self.due_since = self.key_expiry();
        } else if idle > limit {
            self.recorder.fail(
                Kind::NoProgress,
                format!("a free lock with a waiter was not taken for {idle:?}, not {limit:?}"),
            );
        }
    }

    /// A few round trips of the most distant process that takes part, and a few node timeouts if
    /// some have stopped.
    fn longest_idle_time(&self) -> Duration {
        let takes_part = |process: &ProcessState| {
            process
                .last_waited
                .is_some_and(|last| last.saturating_add(NODE_TIMEOUT) >= self.due_since)
        };
        let distances = self.processes.iter().zip(&self.settings.distances);
        let distance = distances
            .filter(|(process, _)| takes_part(process))
            .map(|(_, far)| *far)
            .max();
        let round_trip = (self.settings.latency + distance.unwrap_or_default()) * 2;
        // Pauses after split votes last for a millisecond or more.
        let round_trips = round_trip.max(super::MS) * ROUND_TRIPS;
        round_trips
            + if self.was_disturbed {
                NODE_TIMEOUT * 3
            } else {
                Duration::ZERO
            }
    }

    fn has_key_of_stopped_process(&self) -> bool {
        self.key_expiry() > self.sim.now()
    }

    /// When the last key of a process that is not running expires.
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

    /// A process has released the lock or left the queue, so it is the turn of the next one.
    fn passed_on(&mut self, number: usize) {
        self.due_since = self.due_since.max(self.sim.now());
        self.processes[number].last_waited = Some(self.sim.now());
        self.count_hand_over();
    }

    /// A split vote counts too, because its keys are passed on to the first ticket.
    pub(super) fn count_hand_over(&mut self) {
        for queued in self
            .processes
            .iter_mut()
            .filter_map(|process| process.queued.as_mut())
        {
            queued.hand_overs += 1;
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

/// A hand-over takes one and a half round trips. It takes more if the waiter has yet to join, or
/// votes are split.
const ROUND_TRIPS: u32 = 16;

//! Runs one cell of the fault matrix.
//!
//! Three processes make two calls each, and a fault is injected at one of their requests.
//! Afterward, they all call concurrently to check that the primitive still offers its full
//! capacity.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{AbortHandle, abortable, pending},
};
use redlock_core::{Error, LockNode, Moment, NodeError, Redlock, Reply, Request};
use redlock_testkit::{MemoryCache, MemoryNode, Network, SimClient, SimLink};

use super::usage::{Call, Usage};
use crate::harness::{Fleet, Intercepted, Interceptor, Kind, Log, MS, Recorder, SECOND, index};

/// A fault to inject. These are the matrix's columns, apart from overload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    /// All nodes stall for 0.1 to 1.5 s, then execute the requests that queued up.
    ShortStall,
    /// Like `ShortStall`, but for 2 to 4 s.
    LongStall,
    /// One of three nodes crashes or hangs.
    MinorityFails,
    /// Like `MinorityFails`, but the node recovers after 1 to 25 s.
    MinorityReturns,
    /// Round-trip times start to vary, up to a quarter of the node timeout.
    RoundTripVaries,
    /// Round-trip times rise permanently to almost a quarter of the node timeout.
    RoundTripRises,
    /// All nodes go down for 10 to 30 s but keep their data.
    Restart,
    /// Some or all nodes lose their data and restart within 3 s.
    EmptyRestart,
    /// A rolling restart: each process in turn is stopped, gracefully or not, and replaced.
    Replacement,
}

/// Runs the workload once. `plan` gives the event to inject and the index of the request it
/// precedes.
pub(super) fn run(recorder: &Recorder, usage: Usage, plan: Option<(Event, u64)>) {
    let sim = recorder.sim();
    let needs_three = matches!(
        plan,
        Some((Event::MinorityFails | Event::MinorityReturns, _))
    );
    let has_three = recorder.seed() % 2 == 1 || needs_three;
    let trial = Arc::new(Trial {
        recorder: recorder.clone(),
        fleet: Fleet::on(sim, if has_three { 3 } else { 1 }, MS),
        cache: MemoryCache::new(sim.to_runtime()),
        usage,
        plan,
        state: Mutex::default(),
    });
    let start = sim.now();
    trial.state().free_since = start;
    for _ in 0..PROCESSES {
        trial.start_process();
    }
    let limit = (2 * TIMEOUT).max(5 * usage.ttl());
    while !trial.state().running.is_empty() && sim.now().duration_since(start) < limit {
        sim.advance(SECOND);
    }
    trial.state().is_over = true;
    while trial.state().is_node_down || trial.is_down() {
        sim.advance(SECOND);
    }
    // A key may linger until it expires only if no client is able to release it.
    sim.advance(if trial.may_lose_locks() {
        60 * SECOND
    } else {
        5 * SECOND
    });
    trial.assert_finished();
    trial.assert_full_capacity();
}

struct Trial {
    recorder: Recorder,
    fleet: Fleet,
    cache: MemoryCache,
    usage: Usage,
    plan: Option<(Event, u64)>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    requests: u64,
    /// Whether it's too late to inject the event.
    is_over: bool,
    /// Whether a node has yet to recover.
    is_node_down: bool,
    has_failed_calls: bool,
    processes: Vec<(SimClient, AbortHandle)>,
    clients: Vec<Redlock>,
    /// The processes that have calls left.
    running: BTreeSet<usize>,
    /// The processes currently in their critical section.
    working: BTreeSet<usize>,
    /// The last time a critical section or outage finished, or a process was stopped. During an
    /// outage, this is its scheduled end.
    free_since: Moment,
    /// When the nodes went down.
    down_at: Option<Moment>,
    /// The last process to complete each round, and when it did.
    finished: [Option<(usize, Moment)>; ROUNDS],
    /// When each process was stopped.
    stopped: Vec<(usize, Moment)>,
}

impl Trial {
    fn start_process(self: &Arc<Self>) {
        let process = self.state().processes.len();
        let client = self.fleet.sim.client();
        let mut links = self.fleet.cluster.links();
        let first = Intercepted {
            link: links.remove(0),
            interceptor: Arc::clone(self),
        };
        let builder = self.fleet.builder_on([first]).nodes(links);
        let redlock = builder.runtime(client.to_runtime()).build().unwrap();
        self.state().clients.push(redlock);
        let trial = Arc::clone(self);
        let (calls, abort) = abortable(async move {
            for round in 0..ROUNDS {
                let call = trial.new_call(process, "r", round);
                let work = || Arc::clone(&trial).work(process, round).boxed();
                if let Err(error) = trial.usage.call(call, work).await {
                    trial.assert_expected_error(&error);
                }
            }
            trial.state().running.remove(&process);
        });
        client.spawn(calls.map(drop)).unwrap();
        self.state().processes.push((client, abort));
        self.state().running.insert(process);
    }

    fn new_call(&self, process: usize, name: &str, round: usize) -> Call {
        Call {
            recorder: self.recorder.clone(),
            redlock: self.state().clients[process].clone(),
            cache: self.cache.clone(),
            process,
            name: name.to_owned(),
            round,
            timeout: TIMEOUT,
        }
    }

    /// Runs the critical section. The first one outlasts the TTL.
    async fn work(self: Arc<Self>, process: usize, round: usize) {
        let sim = &self.fleet.sim;
        let started = sim.now();
        let _working = CriticalSection::start(&self, process);
        let is_first = self.state().finished == [None; ROUNDS];
        let ttl = self.usage.ttl();
        sim.sleep(if is_first { ttl + 2 * SECOND } else { 300 * MS })
            .await;

        let mut state = self.state();
        state.working.remove(&process);
        // A cache computation isn't cancelled when its lock is lost. Its result just isn't stored.
        let outlived_lock = state
            .down_at
            .is_some_and(|down| started < down && down.saturating_add(ttl) < sim.now());
        if outlived_lock && self.may_lose_locks() && self.usage != Usage::CachedValue {
            self.recorder
                .fail(Kind::UnreportedLoss, "the work continued without its lock");
        }
        let earlier = state.finished[round].replace((process, sim.now()));
        if let Some((first, finished)) = earlier.filter(|_| self.usage.runs_once()) {
            let before_mark = |moment: Moment| moment < finished.saturating_add(5 * MS);
            let has_died = state
                .stopped
                .iter()
                .any(|(dead, at)| *dead == first && before_mark(*at));
            // A computation that has lost its lock cannot store its value.
            let was_cut_off = self.usage == Usage::CachedValue
                && state.down_at.is_some_and(|down| {
                    before_mark(down) && finished < down.saturating_add(ttl + 3 * SECOND)
                });
            // The completion mark and the lock are both gone.
            let was_forgotten = self.event() == Some(Event::EmptyRestart);
            if !has_died && !was_cut_off && !was_forgotten {
                self.recorder
                    .fail(Kind::JobRanTwice, format!("round {round} completed twice"));
            }
        }
    }

    fn before_request(self: &Arc<Self>) {
        if self.state().is_over {
            return;
        }
        self.recorder.saw("request");
        let number = self.state().requests;
        self.state().requests += 1;
        if let Some((event, _)) = self.plan.filter(|(_, at)| *at == number) {
            self.recorder.saw("event");
            self.inject(event);
        }
    }

    fn inject(self: &Arc<Self>, event: Event) {
        let sim = &self.fleet.sim;
        let random = sim.random();
        match event {
            Event::ShortStall => self.interrupt(
                MemoryNode::hang,
                MemoryNode::resume,
                random.between(100 * MS, 1_500 * MS),
            ),
            Event::LongStall => self.interrupt(
                MemoryNode::hang,
                MemoryNode::resume,
                random.between(2 * SECOND, 4 * SECOND),
            ),
            Event::MinorityFails if random.chance(0.5) => {
                self.fleet.nodes()[index(random, 3)].crash()
            }
            Event::MinorityFails => self.fleet.nodes()[index(random, 3)].hang(),
            Event::MinorityReturns => {
                let node = self.fleet.nodes()[index(random, 3)].clone();
                let resume = if random.chance(0.5) {
                    node.crash();
                    MemoryNode::restart
                } else {
                    node.hang();
                    MemoryNode::resume
                };
                self.state().is_node_down = true;
                let trial = Arc::clone(self);
                let recovers_at = sim
                    .now()
                    .saturating_add(random.between(SECOND, 25 * SECOND));
                sim.at(recovers_at, move || {
                    resume(&node);
                    trial.state().is_node_down = false;
                });
            }
            Event::RoundTripVaries => self.slow_down(MS),
            Event::RoundTripRises => self.slow_down(MAX_ROUND_TRIP * 9 / 10),
            Event::Restart => {
                self.state().down_at = Some(sim.now());
                self.interrupt(
                    MemoryNode::crash,
                    MemoryNode::restart,
                    random.between(10 * SECOND, 30 * SECOND),
                );
            }
            Event::EmptyRestart => {
                self.recorder.allow_data_loss();
                let nodes = self.fleet.nodes();
                let time = random.between(MS, 3 * SECOND);
                let end = sim.now().saturating_add(time);
                self.state().free_since = end;
                for node in &nodes[index(random, nodes.len())..] {
                    let node = node.clone();
                    node.crash_with_data_loss();
                    sim.at(end, move || node.restart());
                }
            }
            Event::Replacement => {
                let first = index(random, PROCESSES);
                for turn in 0..PROCESSES {
                    let trial = Arc::clone(self);
                    let moment = sim.now().saturating_add(5 * SECOND * turn as u32);
                    sim.at(moment, move || trial.replace((first + turn) % PROCESSES));
                }
            }
        }
    }

    fn slow_down(&self, min_round_trip: Duration) {
        self.fleet.cluster.network(Network {
            min_latency: min_round_trip / 2,
            max_latency: MAX_ROUND_TRIP / 2,
            ..Network::default()
        });
    }

    fn interrupt(&self, stop: fn(&MemoryNode), resume: fn(&MemoryNode), time: Duration) {
        let end = self.fleet.sim.now().saturating_add(time);
        self.state().free_since = end;
        for node in self.fleet.nodes() {
            let node = node.clone();
            stop(&node);
            self.fleet.sim.at(end, move || resume(&node));
        }
    }

    fn replace(self: &Arc<Self>, process: usize) {
        let sim = &self.fleet.sim;
        let mut state = self.state();
        state.running.remove(&process);
        state.working.remove(&process);
        state.stopped.push((process, sim.now()));
        state.free_since = sim.now();
        let (client, calls) = state.processes[process].clone();
        drop(state);
        if sim.random().chance(0.5) {
            calls.abort();
        } else {
            client.freeze(100 * TIMEOUT);
        }
        self.start_process();
    }

    fn assert_expected_error(&self, error: &Error) {
        self.state().has_failed_calls = true;
        let is_expected = match (error, self.event()) {
            (Error::Lost { .. }, Some(Event::Restart | Event::EmptyRestart)) => {
                self.may_lose_locks()
            }
            (
                Error::Unavailable(_),
                Some(Event::LongStall | Event::Restart | Event::EmptyRestart),
            ) => self.usage == Usage::Trying,
            _ => false,
        };
        if !is_expected {
            self.recorder.fail(Kind::UnexpectedError, error);
        }
    }

    fn assert_finished(&self) {
        let state = self.state();
        let is_served = match self.usage {
            // The remaining `try_acquire` calls find the lock held.
            Usage::Trying => {
                let was_disturbed = state.has_failed_calls || !state.stopped.is_empty();
                was_disturbed || state.finished != [None; ROUNDS]
            }
            _ => !state.finished.contains(&None),
        };
        if !state.running.is_empty() || !is_served {
            self.recorder
                .fail(Kind::NoProgress, "the work did not complete");
        }
        let nodes = self.fleet.nodes().iter().filter(|node| node.is_up());
        if let Some(key) = nodes
            .flat_map(MemoryNode::keys)
            .find(|key| !key.resource.is_mark())
        {
            self.recorder
                .fail(Kind::Leftover, format!("{key:?} was left behind"));
        }
    }

    /// Asserts that the primitive still admits exactly as many concurrent calls as it should.
    fn assert_full_capacity(self: &Arc<Self>) {
        let processes = self.state().clients.len();
        let same_name = (processes - PROCESSES..processes).map(|process| (process, "r".to_owned()));
        self.assert_concurrency(same_name, self.usage.max_concurrency(PROCESSES));
        // Only check a few seeds, since this is slow and independent of when the event started.
        if self.has_high_latency() && self.recorder.seed() % 16 < 2 {
            let distinct_names = (0..60).map(|number| (0, format!("r{number}")));
            self.assert_concurrency(distinct_names, 60);
        }
    }

    /// Starts a never-ending call for each process and name, and asserts that exactly `expected` of
    /// them enter their critical section.
    fn assert_concurrency(
        self: &Arc<Self>,
        calls: impl Iterator<Item = (usize, String)>,
        expected: usize,
    ) {
        let working = Log::default();
        for (process, name) in calls {
            let call = self.new_call(process, &name, LAST_ROUND);
            let trial = Arc::clone(self);
            let working = working.clone();
            self.fleet.spawn(async move {
                let work = || {
                    working.add(());
                    pending().boxed()
                };
                if let Err(error) = trial.usage.call(call, work).await {
                    trial.recorder.fail(Kind::UnexpectedError, error);
                }
            });
        }
        let time = if self.has_high_latency() { 15 } else { 3 };
        self.fleet.sim.advance(time * SECOND);
        if working.len() != expected {
            let message = format!(
                "{} calls ran concurrently, expected {expected}",
                working.len()
            );
            self.recorder.fail(Kind::NoProgress, message);
        }
    }

    /// Returns whether the nodes have yet to restart.
    fn is_down(&self) -> bool {
        self.event() == Some(Event::Restart) && !self.fleet.nodes()[0].is_up()
    }

    fn has_high_latency(&self) -> bool {
        matches!(
            self.event(),
            Some(Event::RoundTripVaries | Event::RoundTripRises)
        )
    }

    fn may_lose_locks(&self) -> bool {
        match self.event() {
            Some(Event::Restart) => !self.usage.is_job(),
            event => matches!(event, Some(Event::EmptyRestart | Event::Replacement)),
        }
    }

    fn event(&self) -> Option<Event> {
        self.plan.map(|(event, _)| event)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Interceptor for Arc<Trial> {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        self.before_request();
        link.call(request).await
    }

    fn before_read(&self) {
        self.before_request();
    }
}

/// An RAII guard that tracks a process's critical section until it completes or is cancelled.
struct CriticalSection<'a>(&'a Trial, usize);

impl<'a> CriticalSection<'a> {
    fn start(trial: &'a Trial, process: usize) -> Self {
        let mut state = trial.state();
        let idle = trial.fleet.sim.now().duration_since(state.free_since);
        // A dead process's reservation or gate can add a short delay on top of the TTL.
        let limit = if trial.may_lose_locks() {
            trial.usage.ttl() + 2 * SECOND
        } else if trial.has_high_latency() {
            // Between two runs of a job, every host reads its mark in turn.
            3 * SECOND + 10 * MAX_ROUND_TRIP
        } else {
            3 * SECOND
        };
        if state.working.is_empty() && idle > limit {
            trial.recorder.fail(
                Kind::NoProgress,
                format!("no process made progress for {idle:?}"),
            );
        }
        // These usages expose no guard to the recorder, so check mutual exclusion here.
        let is_exclusive = matches!(
            trial.usage,
            Usage::Run | Usage::Job | Usage::PeriodicJob | Usage::Leader | Usage::LeadershipHandle
        );
        if is_exclusive && !state.working.is_empty() {
            trial.recorder.fail(
                Kind::BodyOverlapsHolder,
                "two processes are in the critical section",
            );
        }
        state.working.insert(process);
        Self(trial, process)
    }
}

impl Drop for CriticalSection<'_> {
    fn drop(&mut self) {
        let Self(trial, process) = self;
        let mut state = trial.state();
        state.free_since = state.free_since.max(trial.fleet.sim.now());
        let may_stop = matches!(trial.event(), Some(Event::Restart | Event::EmptyRestart))
            && trial.may_lose_locks();
        if state.working.remove(process) && !may_stop {
            trial
                .recorder
                .fail(Kind::LockLost, "the work was cancelled");
        }
    }
}

const PROCESSES: usize = 3;
const ROUNDS: usize = 2;
/// The round used for the final calls. It matches no process index, so none of them is a writer.
const LAST_ROUND: usize = 2 * PROCESSES;
/// A quarter of the node timeout.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(90);

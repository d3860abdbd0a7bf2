//! Three processes make two calls each, and an event begins at one of their requests. Afterwards,
//! they all call at once, which shows whether the usage still gives its whole service.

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

/// The columns of the table, except for overload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    /// All nodes stall for 0.1 to 1.5 s, and then execute what they have received.
    ShortStall,
    /// The same for 2 to 4 s.
    LongStall,
    /// One of three nodes crashes or hangs.
    MinorityFails,
    /// The same, but it comes back after 1 to 25 s.
    MinorityReturns,
    /// From now on, each round trip takes up to a quarter of the node timeout.
    RoundTripVaries,
    /// From now on, each round trip takes nearly that long.
    RoundTripRises,
    /// All nodes are down for 10 to 30 s, and keep their data.
    Restart,
    /// The processes are stopped and replaced in turn, gracefully or not.
    Replacement,
}

/// Runs one day. The event begins just before the request with this number.
pub(super) fn run(recorder: &Recorder, usage: Usage, plan: Option<(Event, u64)>) {
    let sim = recorder.sim();
    let needs_three = matches!(
        plan,
        Some((Event::MinorityFails | Event::MinorityReturns, _))
    );
    let has_three = recorder.seed() % 2 == 1 || needs_three;
    let day = Arc::new(Day {
        recorder: recorder.clone(),
        fleet: Fleet::on(sim, if has_three { 3 } else { 1 }, MS),
        cache: MemoryCache::new(sim.to_runtime()),
        usage,
        plan,
        state: Mutex::default(),
    });
    let start = sim.now();
    day.state().free_since = start;
    for _ in 0..PROCESSES {
        day.start_process();
    }
    let limit = (2 * TIMEOUT).max(5 * usage.ttl());
    while !day.state().running.is_empty() && sim.now().duration_since(start) < limit {
        sim.advance(SECOND);
    }
    day.state().is_over = true;
    while day.state().is_node_away || day.is_down() {
        sim.advance(SECOND);
    }
    // Only keys that no client can release may stay until they expire.
    sim.advance(if day.may_lose_locks() {
        60 * SECOND
    } else {
        5 * SECOND
    });
    day.check_end();
    day.check_service();
}

struct Day {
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
    /// Whether it is too late for the event to begin.
    is_over: bool,
    /// Whether a node has yet to come back.
    is_node_away: bool,
    has_failed_calls: bool,
    processes: Vec<(SimClient, AbortHandle)>,
    clients: Vec<Redlock>,
    /// The processes that have calls left.
    running: BTreeSet<usize>,
    /// The processes that are doing their work.
    working: BTreeSet<usize>,
    /// When the last work, outage or process ended.
    free_since: Moment,
    /// When the nodes went down.
    down_at: Option<Moment>,
    /// For each round, the last process that has finished its work, and when.
    finished: [Option<(usize, Moment)>; ROUNDS],
    /// When each process was stopped.
    stopped: Vec<(usize, Moment)>,
}

impl Day {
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
        let day = Arc::clone(self);
        let (calls, abort) = abortable(async move {
            for round in 0..ROUNDS {
                let call = day.call_of(process, "r", round);
                let work = || Arc::clone(&day).work(process, round).boxed();
                if let Err(error) = day.usage.call(call, work).await {
                    day.check_error(&error);
                }
            }
            day.state().running.remove(&process);
        });
        client.spawn(calls.map(drop)).unwrap();
        self.state().processes.push((client, abort));
        self.state().running.insert(process);
    }

    fn call_of(&self, process: usize, name: &str, round: usize) -> Call {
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

    /// The first work outlasts a TTL.
    async fn work(self: Arc<Self>, process: usize, round: usize) {
        let sim = &self.fleet.sim;
        let started = sim.now();
        let _working = Working::start(&self, process);
        let is_first = self.state().finished == [None; ROUNDS];
        let ttl = self.usage.ttl();
        sim.sleep(if is_first { ttl + 2 * SECOND } else { 300 * MS })
            .await;

        let mut state = self.state();
        state.working.remove(&process);
        // A computation is never stopped. Its result is only not stored.
        let outlived_lock = state
            .down_at
            .is_some_and(|down| started < down && down.saturating_add(ttl) < sim.now());
        if outlived_lock && self.may_lose_locks() && self.usage != Usage::CachedValue {
            self.recorder
                .fail(Kind::UnreportedLoss, "the work went on without its lock");
        }
        let earlier = state.finished[round].replace((process, sim.now()));
        if let Some((first, finished)) = earlier.filter(|_| self.usage.works_once()) {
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
            if !has_died && !was_cut_off {
                self.recorder.fail(
                    Kind::JobRanTwice,
                    format!("round {round} was finished twice"),
                );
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
            self.begin(event);
        }
    }

    fn begin(self: &Arc<Self>, event: Event) {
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
                self.state().is_node_away = true;
                let day = Arc::clone(self);
                let back = sim
                    .now()
                    .saturating_add(random.between(SECOND, 25 * SECOND));
                sim.at(back, move || {
                    resume(&node);
                    day.state().is_node_away = false;
                });
            }
            Event::RoundTripVaries => self.slow_down(MS),
            Event::RoundTripRises => self.slow_down(LONGEST_ROUND_TRIP * 9 / 10),
            Event::Restart => {
                self.state().down_at = Some(sim.now());
                self.interrupt(
                    MemoryNode::crash,
                    MemoryNode::restart,
                    random.between(10 * SECOND, 30 * SECOND),
                );
            }
            Event::Replacement => {
                let first = index(random, PROCESSES);
                for turn in 0..PROCESSES {
                    let day = Arc::clone(self);
                    let moment = sim.now().saturating_add(5 * SECOND * turn as u32);
                    sim.at(moment, move || day.replace((first + turn) % PROCESSES));
                }
            }
        }
    }

    fn slow_down(&self, shortest_round_trip: Duration) {
        self.fleet.cluster.network(Network {
            min_latency: shortest_round_trip / 2,
            max_latency: LONGEST_ROUND_TRIP / 2,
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

    fn check_error(&self, error: &Error) {
        self.state().has_failed_calls = true;
        let is_expected = match (error, self.event()) {
            (Error::Lost { .. }, Some(Event::Restart)) => self.may_lose_locks(),
            (Error::Unavailable(_), Some(Event::LongStall | Event::Restart)) => {
                self.usage == Usage::Trying
            }
            _ => false,
        };
        if !is_expected {
            self.recorder.fail(Kind::UnexpectedError, error);
        }
    }

    fn check_end(&self) {
        let state = self.state();
        let is_served = match self.usage {
            // The other tries find the lock held.
            Usage::Trying => {
                let was_disturbed = state.has_failed_calls || !state.stopped.is_empty();
                was_disturbed || state.finished != [None; ROUNDS]
            }
            _ => !state.finished.contains(&None),
        };
        if !state.running.is_empty() || !is_served {
            self.recorder
                .fail(Kind::NoProgress, "the work was not finished");
        }
        let nodes = self.fleet.nodes().iter().filter(|node| node.is_up());
        if let Some(key) = nodes
            .flat_map(MemoryNode::keys)
            .find(|key| !key.resource.is_mark())
        {
            self.recorder
                .fail(Kind::Leftover, format!("{key:?} is left"));
        }
    }

    /// Checks that as many calls work at the same time as the usage allows.
    fn check_service(self: &Arc<Self>) {
        let processes = self.state().clients.len();
        let same_name = (processes - PROCESSES..processes).map(|process| (process, "r".to_owned()));
        self.expect_at_once(same_name, self.usage.at_once(PROCESSES));
        // This takes long, and does not depend on when the event began.
        if self.is_distant() && self.recorder.seed() % 16 < 2 {
            let own_names = (0..60).map(|number| (0, format!("r{number}")));
            self.expect_at_once(own_names, 60);
        }
    }

    /// Starts a call for each process and name. Their work never ends.
    fn expect_at_once(
        self: &Arc<Self>,
        calls: impl Iterator<Item = (usize, String)>,
        expected: usize,
    ) {
        let working = Log::default();
        for (process, name) in calls {
            let call = self.call_of(process, &name, LAST_ROUND);
            let day = Arc::clone(self);
            let working = working.clone();
            self.fleet.spawn(async move {
                let work = || {
                    working.add(());
                    pending().boxed()
                };
                if let Err(error) = day.usage.call(call, work).await {
                    day.recorder.fail(Kind::UnexpectedError, error);
                }
            });
        }
        let time = if self.is_distant() { 15 } else { 3 };
        self.fleet.sim.advance(time * SECOND);
        if working.len() != expected {
            let message = format!("{} calls work at once, not {expected}", working.len());
            self.recorder.fail(Kind::NoProgress, message);
        }
    }

    /// Whether the nodes have yet to restart.
    fn is_down(&self) -> bool {
        self.event() == Some(Event::Restart) && !self.fleet.nodes()[0].is_up()
    }

    fn is_distant(&self) -> bool {
        matches!(
            self.event(),
            Some(Event::RoundTripVaries | Event::RoundTripRises)
        )
    }

    fn may_lose_locks(&self) -> bool {
        match self.event() {
            Some(Event::Restart) => !self.usage.is_job(),
            event => event == Some(Event::Replacement),
        }
    }

    fn event(&self) -> Option<Event> {
        self.plan.map(|(event, _)| event)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Interceptor for Arc<Day> {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        self.before_request();
        link.call(request).await
    }

    fn before_read(&self) {
        self.before_request();
    }
}

/// The work of a process, until it is finished or dropped.
struct Working<'a>(&'a Day, usize);

impl<'a> Working<'a> {
    fn start(day: &'a Day, process: usize) -> Self {
        let mut state = day.state();
        let idle = day.fleet.sim.now().duration_since(state.free_since);
        // After the TTL, a reservation or the gate of a dead process can add a little.
        let limit = if day.may_lose_locks() {
            day.usage.ttl() + 2 * SECOND
        } else if day.is_distant() {
            // Between two runs of a job, all hosts take their turn to read its mark.
            3 * SECOND + 10 * LONGEST_ROUND_TRIP
        } else {
            3 * SECOND
        };
        if state.working.is_empty() && idle > limit {
            day.recorder.fail(
                Kind::NoProgress,
                format!("no process has worked for {idle:?}"),
            );
        }
        // The recorder sees no guard of these.
        let is_exclusive = matches!(
            day.usage,
            Usage::Run | Usage::Job | Usage::PeriodicJob | Usage::Leader | Usage::LeadershipHandle
        );
        if is_exclusive && !state.working.is_empty() {
            day.recorder
                .fail(Kind::BodyBesideHolder, "two processes are working");
        }
        state.working.insert(process);
        Self(day, process)
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        let Self(day, process) = self;
        let mut state = day.state();
        state.free_since = state.free_since.max(day.fleet.sim.now());
        let may_stop = day.event() == Some(Event::Restart) && day.may_lose_locks();
        if state.working.remove(process) && !may_stop {
            day.recorder.fail(Kind::LockLost, "the work was stopped");
        }
    }
}

const PROCESSES: usize = 3;
const ROUNDS: usize = 2;
/// The round of the final calls. No process has this number, so none is a writer.
const LAST_ROUND: usize = 2 * PROCESSES;
/// A quarter of the node timeout.
const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(90);

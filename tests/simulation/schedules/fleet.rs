//! Hosts that share a schedule, and the checks of what they ran. Times are in seconds since
//! midnight UTC on Monday, January 4, 2027.

use std::{
    collections::BTreeMap,
    env,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::channel::oneshot;
use redlock_core::{
    Event, EventKind, Moment, Observer, Redlock, RedlockBuilder, Runtime, Schedule, Tick,
};
use redlock_testkit::{MemoryNode, SimClient, SimCluster, SimLink, SimRandom, SimRuntime};

use crate::harness::{scripted, seed_count};

/// Runs a script on one node and on three, with several seeds each if `SIM_SEEDS` is set.
pub(super) fn on_each_topology(script: impl Fn(&mut Fleet) + Sync) {
    // A run covers hours, which is too slow for the usual number of seeds in a debug build.
    let seeds = env::var_os("SIM_SEEDS").map_or(1, |_| seed_count(20, 500));
    on_seeds(seeds, script);
}

pub(super) fn on_seeds(seeds: u64, script: impl Fn(&mut Fleet) + Sync) {
    for nodes in [1, 3] {
        scripted(|recorder| script(&mut Fleet::new(recorder.sim(), nodes))).run(seeds);
    }
}

/// The nodes, and the hosts that are currently deployed.
pub(super) struct Fleet {
    pub(super) sim: SimRuntime,
    pub(super) cluster: SimCluster,
    /// What new hosts are started with.
    pub(super) release: Release,
    pub(super) hosts: Vec<Host>,
    history: SharedHistory,
    origin: Moment,
    next_id: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Release {
    pub(super) expression: &'static str,
    pub(super) builder: fn(RedlockBuilder) -> RedlockBuilder,
    pub(super) configure: fn(Schedule) -> Schedule,
    pub(super) job_duration: Duration,
}

pub(super) struct Host {
    id: usize,
    pub(super) process: SimClient,
    pub(super) links: Vec<SimLink>,
    /// Dropping this is the shutdown signal.
    stop: Option<oneshot::Sender<()>>,
}

/// What the job has done, and what it does next.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The tick and the true start time of each attempt.
    pub(super) starts: Vec<(u64, u64)>,
    pub(super) finished: Vec<u64>,
    /// The number that each attempt was given.
    pub(super) attempts: Vec<u32>,
    /// The first tick and the count from each report of missed ticks.
    pub(super) missed: Vec<(String, usize)>,
    /// The last success that each report of the record had.
    pub(super) last_successes: Vec<Option<u64>>,
    /// The results of the schedules that have returned.
    pub(super) exits: Vec<Result<(), String>>,
    /// A fault for the next attempt only.
    pub(super) next_fault: Option<Fault>,
    /// A fault for every attempt.
    pub(super) fault: Option<Fault>,
    pub(super) crashes: usize,
    runner: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Fail,
    FailAtEnd,
    Panic,
    Hang,
    CrashProcess,
}

#[derive(Clone, Debug, Default)]
struct SharedHistory(Arc<Mutex<History>>);

/// The job, as one host runs it.
#[derive(Clone)]
pub(super) struct Work {
    host: usize,
    sim: SimRuntime,
    process: SimClient,
    duration: Duration,
    history: SharedHistory,
}

impl Fleet {
    fn new(sim: &SimRuntime, nodes: usize) -> Self {
        sim.set_wall_clock(wall_time(0));
        let fleet = Self {
            sim: sim.clone(),
            cluster: SimCluster::new(sim, nodes),
            release: Release {
                expression: "0 * * * *",
                builder: |builder| builder,
                configure: |schedule| schedule,
                job_duration: secs(600),
            },
            hosts: Vec::new(),
            history: SharedHistory::default(),
            origin: sim.now(),
            next_id: 0,
        };
        fleet.go_to(100 + fleet.random(2000));
        fleet
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub(super) fn random(&self, bound: u64) -> u64 {
        self.sim.random().below(bound)
    }

    pub(super) fn now(&self) -> u64 {
        self.sim.now().duration_since(self.origin).as_secs()
    }

    pub(super) fn go_to(&self, time: u64) {
        let target = self.origin.saturating_add(secs(time));
        self.sim.advance(target.duration_since(self.sim.now()));
    }

    pub(super) fn wait(&self, seconds: u64) {
        self.sim.advance(secs(seconds));
    }

    /// Advances into the first attempt at the 2:00 tick.
    pub(super) fn go_into_second_run(&self) {
        self.go_to(2 * HOUR + 10 + self.random(400));
    }

    /// Starts hosts that run the current release.
    pub(super) fn start(&mut self, count: usize) {
        for _ in 0..count {
            let (redlock, work, signal) = self.add_host();
            let history = self.history.clone();
            let process = work.process.clone();
            let job = async move |tick: Tick| {
                work.history.lock().attempts.push(tick.attempt());
                work.run(tick.scheduled_at()).await
            };
            let schedule = self.schedule(&redlock).run_with_shutdown(signal, job);
            let task = async move {
                let result = schedule.await.map_err(|error| error.to_string());
                history.lock().exits.push(result);
            };
            process.spawn(task).unwrap();
        }
    }

    /// Adds a host that runs nothing yet. Returns its client, its job and its shutdown signal.
    pub(super) fn add_host(&mut self) -> (Redlock, Work, oneshot::Receiver<()>) {
        let process = self.sim.client();
        process.set_wall_clock(self.sim.wall_clock() + secs(self.random(4)));
        let links = self.cluster.links();
        let builder = Redlock::builder()
            .nodes(links.clone())
            .runtime(process.to_runtime())
            .random(SimRandom::new(self.sim.random().next_u64()))
            .observer(self.history.clone());
        let redlock = (self.release.builder)(builder).build().unwrap();
        let (stop, signal) = oneshot::channel();
        self.next_id += 1;
        let work = Work {
            host: self.next_id,
            sim: self.sim.clone(),
            process: process.clone(),
            duration: self.release.job_duration,
            history: self.history.clone(),
        };
        self.hosts.push(Host {
            id: self.next_id,
            process,
            links,
            stop: Some(stop),
        });
        (redlock, work, signal)
    }

    pub(super) fn schedule(&self, redlock: &Redlock) -> Schedule {
        (self.release.configure)(redlock.schedule("job", self.release.expression))
    }

    /// Returns a value that sends SIGTERM to the host when it's dropped.
    pub(super) fn take_signal(&mut self, index: usize) -> impl Send + use<> {
        self.hosts[index].stop.take()
    }

    /// Sends SIGTERM to a host.
    pub(super) fn signal(&mut self, index: usize) {
        self.hosts[index].stop = None;
    }

    /// Sends SIGTERM to a host, and SIGKILL 30 seconds later.
    pub(super) fn stop(&mut self, index: usize) {
        self.signal(index);
        self.wait(30);
        self.kill(index);
    }

    pub(super) fn stop_all(&mut self) {
        while !self.hosts.is_empty() {
            self.stop(0);
        }
    }

    pub(super) fn kill(&mut self, index: usize) {
        self.hosts.remove(index).process.freeze(Duration::MAX);
    }

    /// Replaces the hosts one by one.
    pub(super) fn deploy(&mut self) {
        for _ in 0..self.hosts.len() {
            self.start(1);
            self.stop(0);
        }
    }

    /// Returns the index of the host that has started an attempt since the last call.
    pub(super) fn take_runner(&self) -> Option<usize> {
        let id = self.history().runner.take()?;
        self.hosts.iter().position(|host| host.id == id)
    }

    /// Every 100 seconds until `end`, replaces the host that is running the job.
    pub(super) fn keep_replacing_runner(&mut self, end: u64) {
        for time in (self.now()..end).step_by(100) {
            self.go_to(time);
            if let Some(index) = self.take_runner() {
                self.stop(index);
                self.start(1);
            }
        }
    }

    /// Sets a host's wall clock to the true time plus `skew` seconds.
    pub(super) fn set_skew(&self, index: usize, skew: i64) {
        let now = self.sim.wall_clock();
        let amount = secs(skew.unsigned_abs());
        let time = if skew < 0 { now - amount } else { now + amount };
        self.hosts[index].process.set_wall_clock(time);
    }

    /// Takes all nodes down for a while.
    pub(super) fn outage(&self, crash: fn(&MemoryNode), seconds: u64) {
        self.cluster.nodes().iter().for_each(crash);
        self.wait(seconds);
        self.cluster.nodes().iter().for_each(MemoryNode::restart);
    }

    /// Returns the start times of a tick's attempts.
    pub(super) fn starts(&self, tick: u64) -> Vec<u64> {
        let starts = self.history().starts.clone().into_iter();
        starts.filter(|it| it.0 == tick).map(|it| it.1).collect()
    }

    /// Advances to 3:30, and asserts that the ticks at 1:00, 2:00 and 3:00 have finished.
    #[track_caller]
    pub(super) fn assert_every_tick_finishes(&self) {
        self.assert_finished_by(END, &[HOUR, 2 * HOUR, 3 * HOUR]);
    }

    /// Advances to `end`, and asserts that exactly these ticks have finished, each of them once.
    /// Also asserts that ticks started in order, and that none started more than five times.
    #[track_caller]
    pub(super) fn assert_finished_by(&self, end: u64, expected: &[u64]) {
        self.go_to(end);
        let history = self.history();
        let starts = &history.starts;
        assert_eq!(history.finished, expected, "wrong ticks: {starts:?}");
        assert!(
            starts.is_sorted_by_key(|it| it.0),
            "out of order: {starts:?}"
        );
        let mut counts = BTreeMap::<_, u32>::new();
        for (tick, _) in starts {
            *counts.entry(tick).or_default() += 1;
        }
        let most = counts.values().max();
        assert!(most <= Some(&5), "too many attempts: {starts:?}");
        let exits = &history.exits;
        assert!(exits.iter().all(Result::is_ok), "exited: {exits:?}");
    }
}

impl Work {
    pub(super) fn process(&self) -> &SimClient {
        &self.process
    }

    pub(super) async fn run(self, tick: SystemTime) -> Result<(), String> {
        let tick = seconds(tick);
        let fault = {
            let mut history = self.history.lock();
            history.starts.push((tick, seconds(self.sim.wall_clock())));
            history.runner = Some(self.host);
            history.next_fault.take().or(history.fault)
        };
        match fault {
            Some(Fault::Fail) => return Err("the job failed".to_owned()),
            // Unlike `panic!`, this prints nothing.
            Some(Fault::Panic) => std::panic::resume_unwind(Box::new("the job panicked")),
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::CrashProcess) => {
                self.history.lock().crashes += 1;
                self.process.freeze(Duration::MAX);
            }
            Some(Fault::FailAtEnd) | None => {}
        }
        self.process.sleep(self.duration).await;
        if fault.is_some() {
            return Err("the job failed at its end".to_owned());
        }
        self.history.lock().finished.push(tick);
        Ok(())
    }
}

impl SharedHistory {
    fn lock(&self) -> MutexGuard<'_, History> {
        // A failed assertion poisons the mutex, and tasks still report events as they are dropped.
        self.0.lock().unwrap_or_else(|error| error.into_inner())
    }
}

impl Observer for SharedHistory {
    fn event(&self, event: &Event<'_>) {
        match event.kind {
            EventKind::TicksMissed { count, first, .. } => {
                self.lock().missed.push((first.to_owned(), count));
            }
            EventKind::ScheduleRead { last_success, .. } => {
                self.lock().last_successes.push(last_success.map(seconds));
            }
            _ => {}
        }
    }
}

pub(super) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(super) fn wall_time(seconds: u64) -> SystemTime {
    UNIX_EPOCH + secs(START + seconds)
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(wall_time(0)).unwrap().as_secs()
}

pub(super) const HOUR: u64 = 3600;
pub(super) const DAY: u64 = 24 * HOUR;

/// When most scripts end.
pub(super) const END: u64 = 3 * HOUR + 1800;

const START: u64 = 1_799_020_800;

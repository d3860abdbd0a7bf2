//! Verifies admission control when the simulated backend is slow. In most tests, processes with
//! default settings share a node that grants 125 locks per second, while ten other locks are held
//! throughout.

use std::time::Duration;

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
    stream,
};
use redlock_core::{Error, Guard, Observer, Redlock};

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
#[ignore = "slow"]
fn held_locks_survive_multi_process_overload() {
    // Plain locks sustain half their peak throughput. There's no such guarantee for other calls.
    let kinds: [(&str, Call, Option<u32>); 3] = [
        ("lock", lock, Some(63)),
        ("semaphore", permit, None),
        ("read", read, None),
    ];
    for (name, call, min_throughput) in kinds {
        for processes in [1, 2, 8, 32] {
            for load in [250, 1_250] {
                let backend = SlowBackend::new(processes);
                let throughput = backend.throughput(call, load);
                let case =
                    format!("{name}, {processes} processes, {load} calls/s: {throughput} locks/s");
                println!("{case}");
                assert!(backend.still_holds_locks(), "held locks were lost: {case}");
                if let Some(min_throughput) = min_throughput {
                    assert!(throughput >= min_throughput, "throughput collapsed: {case}");
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn held_locks_survive_processes_starting_during_overload() {
    let mut backend = SlowBackend::new(1);
    for _ in 0..8 {
        let throughput = backend.throughput(lock, 1_250);
        println!(
            "{} processes: {throughput} locks/s",
            backend.processes.len()
        );
        assert!(throughput >= 90);
        // The new process has never seen the node without a backlog, and it has a long timeout.
        let process = backend.fleet.builder(Duration::ZERO).timeout(10 * SECOND);
        backend.processes.push(process.build().unwrap());
    }
    assert!(backend.still_holds_locks());
}

#[test]
fn held_locks_survive_concurrent_bursts() {
    let backend = SlowBackend::new(8);
    let successes = Log::default();
    for (process, redlock) in backend.processes.iter().enumerate() {
        for number in 0..300 {
            let lock = redlock.lock(format!("r{process}:{number}"));
            let successes = successes.clone();
            backend.fleet.spawn(async move {
                drop(lock.timeout(60 * SECOND).await.unwrap());
                successes.add(());
            });
        }
    }
    backend.fleet.sim.advance(40 * SECOND);
    assert!(backend.still_holds_locks());
    assert_eq!(successes.len(), 8 * 300);
}

#[test]
#[ignore = "slow"]
fn held_permits_survive_try_acquire_load_on_full_semaphore() {
    let backend = SlowBackend::new(2);
    let semaphore = backend.processes[0].semaphore("full", 64);
    let permits = backend
        .fleet
        .sim
        .block_on(semaphore.acquire_many(64))
        .unwrap();
    let call: Call = |redlock, _| {
        async move { redlock.semaphore("full", 64).try_acquire().await.map(drop) }.boxed()
    };
    assert!(backend.throughput(call, 30) > 0);
    assert!(permits.iter().all(Guard::is_valid));
}

#[test]
#[ignore = "slow"]
fn long_waits_in_one_process_share_one_holder_inspection() {
    #[derive(Debug)]
    struct Metrics;
    impl Observer for Metrics {}

    let backend = SlowBackend::new(1);
    let fleet = &backend.fleet;
    let observed = fleet
        .builder(Duration::ZERO)
        .observer(Metrics)
        .build()
        .unwrap();
    let completed = Log::default();
    for _ in 0..3_000 {
        let completed = completed.clone();
        fleet.spawn(
            observed
                .lock("held0")
                .into_future()
                .map(move |_| completed.add(())),
        );
    }
    fleet.sim.advance(45 * SECOND);
    assert_eq!(completed.len(), 0);
    assert_eq!(fleet.nodes()[0].calls().inspect, 1);
    assert!(backend.still_holds_locks());
}

#[test]
fn unpolled_buffered_futures_do_not_delay_loop_body() {
    for (call, limit) in [(lock as Call, 2 * SECOND), (permit, 3 * SECOND)] {
        for concurrency in [16, 50, 500] {
            let fleet = Fleet::new(1, MS);
            let redlock = fleet.process();
            let calls =
                stream::iter(0..500).map(|number| call(redlock.clone(), format!("r{number}")));
            let elapsed = fleet.time(calls.buffer_unordered(concurrency).for_each(
                |result| async {
                    result.unwrap();
                    let name = fleet.sim.random().next_u64().to_string();
                    lock(redlock.clone(), name).await.unwrap();
                },
            ));
            println!("concurrency {concurrency}: {elapsed:?}");
            assert!(elapsed < limit, "concurrency {concurrency}: {elapsed:?}");
        }
    }
}

#[test]
fn admission_queue_timeout_does_not_blame_nodes() {
    let backend = SlowBackend::new(1);
    let fleet = &backend.fleet;
    let redlock = &backend.processes[0];
    for number in 0..2_000 {
        fleet.spawn(
            redlock
                .lock(format!("r{number}"))
                .timeout(60 * SECOND)
                .into_future()
                .map(drop),
        );
    }
    fleet.sim.advance(MS);
    let lock = redlock.lock("late").timeout(SECOND);
    let semaphore = redlock.semaphore("late", 3).timeout(SECOND);
    let rw_lock = redlock.rw_lock("late").timeout(SECOND);
    let calls = [
        lock.try_acquire().map(Result::unwrap_err).boxed(),
        lock.clone().into_future().map(Result::unwrap_err).boxed(),
        semaphore.try_acquire().map(Result::unwrap_err).boxed(),
        semaphore.acquire().map(Result::unwrap_err).boxed(),
        rw_lock.try_read().map(Result::unwrap_err).boxed(),
        rw_lock.write().map(Result::unwrap_err).boxed(),
    ];
    for call in calls {
        let assert_queue_timeout = |error: Error| {
            let expected = "within 1s: too many requests were queued in this process";
            assert!(error.to_string().ends_with(expected), "{error}");
        };
        assert_eq!(fleet.time(call.map(assert_queue_timeout)), SECOND);
    }
}

#[test]
fn high_latency_nodes_serve_calls_concurrently() {
    let fleet = Fleet::new(3, 300 * MS);
    let redlock = fleet.process();
    let call = async |number: u32| redlock.lock(number.to_string()).await.unwrap();
    let elapsed = fleet.time(join_all((0..200).map(call)).map(drop));
    assert!(elapsed < 10 * 600 * MS, "{elapsed:?}");
}

#[test]
fn high_latency_node_serves_calls_concurrently_when_fast_node_hangs() {
    let fleet = Fleet::new(3, MS);
    let links = fleet.cluster.links();
    links[2].extra_latency(200 * MS);
    let redlock = fleet.builder_on(links).build().unwrap();
    drop(fleet.acquire(redlock.lock("first")));
    fleet.nodes()[0].hang();
    let call = async |number: u32| redlock.lock(number.to_string()).await.unwrap();
    let elapsed = fleet.time(join_all((0..200).map(call)).map(drop));
    assert!(elapsed < 25 * 400 * MS, "{elapsed:?}");
}

#[test]
fn high_latency_node_serves_callers_with_time_for_one_round_trip() {
    let fleet = Fleet::new(1, 150 * MS);
    let process = fleet
        .builder(Duration::ZERO)
        .timeout(500 * MS)
        .build()
        .unwrap();
    let backend = SlowBackend {
        processes: vec![process],
        held: Vec::new(),
        fleet,
    };
    let throughput = backend.throughput(lock, 20);
    assert!(
        throughput >= 18,
        "only {throughput} of 20 calls/s succeeded"
    );
}

#[test]
fn long_timeout_callers_do_not_starve_short_timeout_callers() {
    let backend = SlowBackend::new(1);
    let fleet = &backend.fleet;
    let redlock = &backend.processes[0];
    for number in 0..100 {
        let lock = redlock.lock(number.to_string()).timeout(60 * SECOND);
        fleet.spawn(async move {
            loop {
                drop(lock.clone().await.unwrap());
            }
        });
    }
    for timeout in [SECOND, 2 * SECOND] {
        fleet.sim.advance(3 * SECOND);
        drop(fleet.acquire(redlock.lock("hurried").timeout(timeout)));
    }
}

/// Acquires the named lock or permit and immediately drops the guard.
type Call = fn(Redlock, String) -> BoxFuture<'static, Result<(), Error>>;

fn lock(redlock: Redlock, name: String) -> BoxFuture<'static, Result<(), Error>> {
    async move { redlock.lock(name).await.map(drop) }.boxed()
}

fn permit(redlock: Redlock, name: String) -> BoxFuture<'static, Result<(), Error>> {
    async move { redlock.semaphore(name, 3).acquire().await.map(drop) }.boxed()
}

fn read(redlock: Redlock, name: String) -> BoxFuture<'static, Result<(), Error>> {
    async move { redlock.rw_lock(name).read().await.map(drop) }.boxed()
}

struct SlowBackend {
    processes: Vec<Redlock>,
    held: Vec<Guard>,
    fleet: Fleet,
}

impl SlowBackend {
    fn new(processes: usize) -> Self {
        let fleet = Fleet::new(1, MS / 10);
        fleet.cluster.service_time(4 * MS);
        let process = |_| {
            fleet
                .builder(Duration::ZERO)
                .timeout(2 * SECOND)
                .build()
                .unwrap()
        };
        let processes: Vec<_> = (0..processes).map(process).collect();
        let hold = |(number, process): (u32, &Redlock)| {
            fleet.acquire(process.lock(format!("held{number}")))
        };
        let held = (0..10).zip(processes.iter().cycle()).map(hold).collect();
        Self {
            processes,
            held,
            fleet,
        }
    }

    fn still_holds_locks(&self) -> bool {
        self.held.iter().all(Guard::is_valid)
    }

    /// Makes `load` calls per second, each with a new resource name, and returns the number of
    /// successful calls per second.
    fn throughput(&self, call: Call, load: u32) -> u32 {
        const SECONDS: u32 = 20;
        let sim = &self.fleet.sim;
        let successes = Log::default();
        for _ in 0..load * SECONDS {
            let number = sim.random().next_u64();
            let process = sim.random().below(self.processes.len() as u64) as usize;
            let call = call(self.processes[process].clone(), format!("r{number}"));
            let successes = successes.clone();
            self.fleet.spawn(async move {
                if call.await.is_ok() {
                    successes.add(());
                }
            });
            sim.advance(sim.random().between(Duration::ZERO, 2 * SECOND / load));
        }
        u32::try_from(successes.len()).unwrap() / SECONDS
    }
}

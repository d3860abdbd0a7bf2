//! Several processes with default settings share a node that grants 125 locks a second. Ten other
//! locks are held all the time.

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
fn many_processes_keep_their_locks_and_their_rate() {
    // A plain lock keeps half of its highest rate. Other calls are promised none.
    let kinds: [(&str, Call, Option<u32>); 3] = [
        ("lock", lock, Some(63)),
        ("semaphore", permit, None),
        ("read", read, None),
    ];
    for (name, call, lowest) in kinds {
        for processes in [1, 2, 8, 32] {
            for load in [250, 1_250] {
                let store = SlowStore::new(processes);
                let rate = store.rate(call, load);
                let case =
                    format!("{name}, {processes} processes, {load} offered: {rate} a second");
                println!("{case}");
                assert!(store.holds_its_locks(), "held locks were lost: {case}");
                if let Some(lowest) = lowest {
                    assert!(rate >= lowest, "the rate has collapsed: {case}");
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn processes_that_start_during_an_overload_cost_no_lock() {
    let mut store = SlowStore::new(1);
    for _ in 0..8 {
        let rate = store.rate(lock, 1_250);
        println!("{} processes: {rate} a second", store.processes.len());
        assert!(rate >= 90);
        // It has never seen the node without a queue, and its callers wait for long.
        let process = store.fleet.builder(Duration::ZERO).timeout(10 * SECOND);
        store.processes.push(process.build().unwrap());
    }
    assert!(store.holds_its_locks());
}

#[test]
fn processes_that_send_a_burst_together_lose_no_held_lock() {
    let store = SlowStore::new(8);
    let successes = Log::default();
    for (process, redlock) in store.processes.iter().enumerate() {
        for number in 0..300 {
            let lock = redlock.lock(format!("r{process}:{number}"));
            let successes = successes.clone();
            store.fleet.spawn(async move {
                drop(lock.timeout(60 * SECOND).await.unwrap());
                successes.add(());
            });
        }
    }
    store.fleet.sim.advance(40 * SECOND);
    assert!(store.holds_its_locks());
    assert_eq!(successes.len(), 8 * 300);
}

#[test]
#[ignore = "slow"]
fn tries_of_a_full_semaphore_cost_no_permit() {
    let store = SlowStore::new(2);
    let semaphore = store.processes[0].semaphore("full", 64);
    let permits = store
        .fleet
        .sim
        .block_on(semaphore.acquire_many(64))
        .unwrap();
    let call: Call = |redlock, _| {
        async move { redlock.semaphore("full", 64).try_acquire().await.map(drop) }.boxed()
    };
    assert!(store.rate(call, 30) > 0);
    assert!(permits.iter().all(Guard::is_valid));
}

#[test]
#[ignore = "slow"]
fn long_waits_of_one_process_share_a_reading_of_the_holder() {
    #[derive(Debug)]
    struct Metrics;
    impl Observer for Metrics {}

    let store = SlowStore::new(1);
    let fleet = &store.fleet;
    let observed = fleet
        .builder(Duration::ZERO)
        .observer(Metrics)
        .build()
        .unwrap();
    let ended = Log::default();
    for _ in 0..3_000 {
        let ended = ended.clone();
        fleet.spawn(
            observed
                .lock("held0")
                .into_future()
                .map(move |_| ended.add(())),
        );
    }
    fleet.sim.advance(45 * SECOND);
    assert_eq!(ended.len(), 0);
    assert_eq!(fleet.nodes()[0].calls().inspect, 1);
    assert!(store.holds_its_locks());
}

#[test]
fn futures_that_are_not_polled_do_not_delay_the_body_of_their_loop() {
    for (call, limit) in [(lock as Call, 2 * SECOND), (permit, 3 * SECOND)] {
        for width in [16, 50, 500] {
            let fleet = Fleet::new(1, MS);
            let redlock = fleet.process();
            let calls =
                stream::iter(0..500).map(|number| call(redlock.clone(), format!("r{number}")));
            let took = fleet.time(calls.buffer_unordered(width).for_each(|result| async {
                result.unwrap();
                let name = fleet.sim.random().next_u64().to_string();
                lock(redlock.clone(), name).await.unwrap();
            }));
            println!("{width} at a time: {took:?}");
            assert!(took < limit, "{width} at a time: {took:?}");
        }
    }
}

#[test]
fn a_timeout_in_the_line_blames_no_node() {
    let store = SlowStore::new(1);
    let fleet = &store.fleet;
    let redlock = &store.processes[0];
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
        let check = |error: Error| {
            let expected = "within 1s: too many requests were queued in this process";
            assert!(error.to_string().ends_with(expected), "{error}");
        };
        assert_eq!(fleet.time(call.map(check)), SECOND);
    }
}

#[test]
fn distant_nodes_serve_many_calls_at_once() {
    let fleet = Fleet::new(3, 300 * MS);
    let redlock = fleet.process();
    let call = async |number: u32| redlock.lock(number.to_string()).await.unwrap();
    let took = fleet.time(join_all((0..200).map(call)).map(drop));
    assert!(took < 10 * 600 * MS, "{took:?}");
}

#[test]
fn a_distant_node_serves_many_calls_when_a_near_one_hangs() {
    let fleet = Fleet::new(3, MS);
    let links = fleet.cluster.links();
    links[2].extra_latency(200 * MS);
    let redlock = fleet.builder_on(links).build().unwrap();
    drop(fleet.acquire(redlock.lock("first")));
    fleet.nodes()[0].hang();
    let call = async |number: u32| redlock.lock(number.to_string()).await.unwrap();
    let took = fleet.time(join_all((0..200).map(call)).map(drop));
    assert!(took < 25 * 400 * MS, "{took:?}");
}

#[test]
fn distant_nodes_serve_callers_that_have_time_for_one_round_trip() {
    let fleet = Fleet::new(1, 150 * MS);
    let process = fleet
        .builder(Duration::ZERO)
        .timeout(500 * MS)
        .build()
        .unwrap();
    let store = SlowStore {
        processes: vec![process],
        held: Vec::new(),
        fleet,
    };
    let rate = store.rate(lock, 20);
    assert!(rate >= 18, "{rate} of 20");
}

#[test]
fn callers_with_a_short_timeout_are_served_beside_patient_ones() {
    let store = SlowStore::new(1);
    let fleet = &store.fleet;
    let redlock = &store.processes[0];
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

/// Acquires something with this name, and drops it.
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

struct SlowStore {
    processes: Vec<Redlock>,
    held: Vec<Guard>,
    fleet: Fleet,
}

impl SlowStore {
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

    fn holds_its_locks(&self) -> bool {
        self.held.iter().all(Guard::is_valid)
    }

    /// Makes this many calls a second, each for a new name. Returns how many a second succeed.
    fn rate(&self, call: Call, load: u32) -> u32 {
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

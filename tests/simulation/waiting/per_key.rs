//! Verifies polling latency and request counts in a simulated service that takes one lock per
//! account. Requests arrive at random, and a few accounts are hot.

use std::time::Duration;

use redlock_core::{Guard, Lock, Resource, Token, Ttl};
use redlock_testkit::{NodeExt, SimRandom, SimRuntime};

use crate::harness::{Fleet, Log, MS, SECOND, index};

#[test]
fn polling_keeps_up_with_tight_retry_loop_without_extra_requests() {
    let polling = measure(Client::Waiting);
    let retry_loop = measure(Client::RetryLoop);
    let summary = format!("polling: {polling:?}, retry loop: {retry_loop:?}");
    println!("{summary}");
    assert!(retry_loop.p99 > HOLD, "too little contention: {summary}");
    assert!(
        polling.p99 <= retry_loop.p99 * 3 / 2,
        "polling is too slow: {summary}"
    );
    assert!(
        polling.node_requests <= retry_loop.node_requests,
        "{summary}"
    );
}

#[test]
fn subscribed_waiter_polls_quickly_behind_another_library() {
    let fleet = Fleet::new(1, MS / 10);
    let resource = Resource::new("r").unwrap();
    let token = Token::from_bytes("another library").unwrap();
    let ttl = Ttl::new(10 * SECOND).unwrap();
    let set_key = fleet.nodes()[0].acquire(&resource, &token, ttl);
    fleet.sim.block_on(set_key).unwrap();
    fleet.nodes()[0].reset_calls();
    fleet.poll_for(24 * MS, &mut fleet.process().lock("r").into_future());
    // One attempt precedes the subscription and one follows it. The retry policy adds none before
    // 25 ms, so the rest are early polls.
    let attempts = fleet.nodes()[0].calls().acquire;
    assert!(attempts >= 4, "{attempts} attempts");
}

#[derive(Clone, Copy)]
enum Client {
    Waiting,
    /// Calls `try_acquire` with random delays of up to 10 ms.
    RetryLoop,
}

impl Client {
    async fn acquire(self, lock: Lock, sim: &SimRuntime) -> Guard {
        match self {
            Self::Waiting => lock.await.unwrap(),
            Self::RetryLoop => loop {
                if let Some(guard) = lock.try_acquire().await.unwrap() {
                    return guard;
                }
                let delay = sim.random().between(Duration::ZERO, 10 * MS);
                sim.sleep(delay).await;
            },
        }
    }
}

#[derive(Debug)]
struct Measurement {
    p99: Duration,
    node_requests: u64,
}

/// Replays the same Poisson arrivals for either kind of client, on a node without notifications.
fn measure(client: Client) -> Measurement {
    let fleet = Fleet::new(1, MS / 2);
    let processes = [(); 8].map(|()| fleet.polling().build().unwrap());
    let trace = SimRandom::new(1);
    let uniform = || (trace.below(1 << 32) + 1) as f64 / (1_u64 << 32) as f64;
    let weights = cumulative_zipf_weights();
    let latencies = Log::default();
    for _ in 0..REQUESTS {
        let gap = -uniform().ln() / REQUESTS_PER_SECOND;
        fleet.sim.advance(Duration::from_secs_f64(gap));
        let point = uniform() * weights.last().unwrap();
        let account = weights.partition_point(|weight| *weight < point);
        let lock = processes[index(&trace, processes.len())].lock(format!("account:{account}"));
        let sim = fleet.sim.clone();
        let latencies = latencies.clone();
        fleet.spawn(async move {
            let arrived = sim.now();
            let guard = client.acquire(lock, &sim).await;
            latencies.add(sim.now().duration_since(arrived));
            sim.sleep(HOLD).await;
            guard.release().await;
        });
    }
    fleet.sim.advance(60 * SECOND);
    let mut latencies = latencies.take();
    assert_eq!(latencies.len(), REQUESTS);
    latencies.sort();
    Measurement {
        p99: latencies[REQUESTS * 99 / 100],
        node_requests: fleet.nodes()[0].calls().total(),
    }
}

/// Returns cumulative popularity weights for 10,000 accounts, with the same skew as YCSB.
fn cumulative_zipf_weights() -> Vec<f64> {
    let add_rank = |sum: &mut f64, rank| {
        *sum += f64::from(rank).powf(-0.99);
        Some(*sum)
    };
    (1..=10_000).scan(0.0, add_rank).collect()
}

const REQUESTS: usize = 6000;
const REQUESTS_PER_SECOND: f64 = 300.0;
const HOLD: Duration = Duration::from_millis(20);

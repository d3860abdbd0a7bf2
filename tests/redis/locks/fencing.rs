//! Verifies that fencing tokens stay unique and monotonic when short-lived locks' commands are
//! delayed and duplicated, using real Redis servers behind proxies.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlocks::{
    Fence, Redlock, Renewal,
    node::{
        Capability, KeyState, LockNode, NodeError, NodeInfo, Operation, Reply, Request, Resource,
        Vote, async_trait,
    },
    redis_rs::RedisNode,
    runtime::{Runtime, TokioRuntime},
};
use redlocks_tests::{
    history::{Grant, History},
    server::{Direction, Flow, Proxy, Server, Servers},
};

use super::{libraries::redis_node, support::MS};

/// A node that duplicates every `Acquire` and `RaiseFence` over a second, delayed connection.
#[derive(Debug)]
struct DuplicatingNode {
    node: RedisNode,
    late: RedisNode,
    unit: Duration,
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    /// Delayed acquires that recreated an expired key.
    revived: AtomicU64,
    /// `RaiseFence` requests that found a higher counter. Treating these as confirmations could
    /// give two holders the same fencing token.
    mismatched: AtomicU64,
}

impl Counters {
    fn raised(&self, to: Fence, raised: &Result<Reply, NodeError>) {
        let is_higher = matches!(raised, Ok(Reply { vote: Vote::Granted { counter: Some(counter), .. }, .. }) if *counter > to);
        self.mismatched
            .fetch_add(u64::from(is_higher), Ordering::Relaxed);
    }
}

#[async_trait]
impl LockNode for DuplicatingNode {
    fn label(&self) -> &str {
        self.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let late = self.late.clone();
        let counters = Arc::clone(&self.counters);
        let duplicate = request.clone();
        match request.operation {
            Operation::Acquire { .. } => {
                let first = self.node.call(request).await;
                let granted = first.as_ref().ok().cloned();
                tokio::spawn(async move {
                    let second = late.call(&duplicate).await;
                    let is_granted = matches!(
                        second,
                        Ok(Reply {
                            vote: Vote::Granted { .. },
                            ..
                        })
                    );
                    if is_granted && granted != second.ok() {
                        counters.revived.fetch_add(1, Ordering::Relaxed);
                    }
                });
                first
            }
            Operation::RaiseFence(to) => {
                tokio::spawn(async move { counters.raised(to, &late.call(&duplicate).await) });
                // Let some of the duplicate acquires arrive first.
                tokio::time::sleep(self.unit).await;
                let raised = self.node.call(request).await;
                self.counters.raised(to, &raised);
                raised
            }
            _ => self.node.call(request).await,
        }
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.node.inspect(resource).await
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new()
            .with(Capability::Fencing)
            .with_server_id(self.node.info().server_id())
    }
}

fn redlock(
    servers: &[Server],
    proxies: &[Proxy],
    counters: &Arc<Counters>,
    unit: Duration,
) -> Redlock {
    let nodes = servers.iter().zip(proxies).map(|(server, proxy)| {
        let node = redis_node(&server.url());
        let late = redis_node(&proxy.url());
        DuplicatingNode {
            node,
            late,
            unit,
            counters: Arc::clone(counters),
        }
    });
    let builder = Redlock::builder().nodes(nodes);
    builder
        .renewal(Renewal::off())
        .node_timeout(3 * unit)
        .build()
        .unwrap()
}

async fn acquire_repeatedly(
    client: usize,
    redlock: Redlock,
    history: History,
    done: Arc<AtomicBool>,
    unit: Duration,
) {
    let clock = TokioRuntime::new();
    let mut rounds = client;
    while !done.load(Ordering::Relaxed) {
        rounds += 1;
        let lock = redlock
            .lock("r")
            .fenced()
            .ttl((6 + rounds as u32 % 5) * unit);
        let start = clock.now();
        let Ok(Some(guard)) = lock.try_acquire().await else {
            tokio::time::sleep(unit / 2).await;
            continue;
        };
        let fence = guard.fence().get();
        let grant = Grant::new(
            format!("{client}"),
            guard.resource().clone(),
            fence,
            start,
            clock.now(),
        );
        history.grant(grant);
        if rounds.is_multiple_of(2) {
            guard.release().await;
        } else {
            // Let the key expire, which happens at a different time on each server.
            drop(guard.into_lease());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_tokens_increase_despite_delayed_and_duplicated_commands() {
    // A loaded machine can't keep up with TTLs of a few milliseconds, so scale up as needed.
    for unit in [1, 4, 16, 64, 256] {
        if assert_fences_increase(unit * MS).await {
            return;
        }
    }
    panic!("too few grants, or no delayed command recreated a key");
}

/// Asserts that fencing tokens strictly increase with TTLs and delays of a few `unit`s. Returns
/// whether there were enough grants and delayed commands for the run to be meaningful.
async fn assert_fences_increase(unit: Duration) -> bool {
    let seconds = env::var("FENCES_SECS").map_or(1, |seconds| seconds.parse().unwrap());
    let servers = Servers::start(3).unwrap();
    let proxies: Vec<_> = servers
        .iter()
        .map(|server| Proxy::start(server).unwrap())
        .collect();
    for (proxy, delay) in proxies.iter().zip([3, 5, 8]) {
        proxy.set(Direction::Requests, Flow::Delay(delay * unit));
    }
    let counters = Arc::new(Counters::default());
    let history = History::new(Arc::new(TokioRuntime::new()));
    let done = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..4)
        .map(|client| {
            let redlock = redlock(&servers, &proxies, &counters, unit);
            tokio::spawn(acquire_repeatedly(
                client,
                redlock,
                history.clone(),
                Arc::clone(&done),
                unit,
            ))
        })
        .collect();
    let revived = || counters.revived.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    // Late commands win most races for a free key, so grants are rare at any `unit`. Keep going for
    // as long as they arrive.
    let mut deadline = Instant::now() + 500 * unit;
    while (history.grants() <= 20 || revived() == 0) && Instant::now() < deadline {
        let before = history.grants();
        tokio::time::sleep(50 * MS).await;
        if before <= 20 && history.grants() > before {
            deadline = Instant::now() + 500 * unit;
        }
    }
    done.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    let grants = history.grants();
    println!(
        "{grants} locks in at least {seconds} s, {} keys recreated by delayed commands, {} larger \
         counters found",
        revived(),
        counters.mismatched.load(Ordering::Relaxed),
    );
    assert_eq!(history.check(), []);
    grants > 20 && revived() > 0
}

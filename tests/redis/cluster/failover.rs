//! Masters of a cluster that fail while a program runs. The nodes have the default timeouts, and
//! their URL names only the master that fails.

use std::{
    collections::HashSet,
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use redis::cluster::ClusterClient;
use redlock_core::{FailureKind, KeyState, LockNode};
use redlock_testkit::NodeExt;
use redlocks::{Guard, Redlock, redis_rs::RedisNode};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Cluster, Options, Server},
};
use tokio::{task::JoinSet, time::sleep};

use crate::managed::support::{has_subscriber, redlock, until};
use crate::support::{
    HOUR,
    cluster::{grants_lock_on, name_on, partial},
    resource,
};

each_adapter!(
    #[ignore = "cluster"]
    a_busy_client_locks_again_after_a_master_is_killed
);
async fn a_busy_client_locks_again_after_a_master_is_killed(adapter: Adapter) {
    let (mut cluster, replica) = with_replica();
    let tag = name_on(&cluster, 0);
    let [busy, waiting] = [(); 2].map(|()| redlock(node(adapter, &cluster)));
    let _held = hold(&busy, &tag, 1).await;
    let _load = short_locks(&busy, &tag, 150);
    let mut waiters = JoinSet::new();
    for _ in 0..33 {
        waiters.spawn(waiting.lock(format!("{{{tag}}}held0")).into_future());
    }
    until("the tasks run", async || {
        cluster.iter().any(has_subscriber) && is_busy(&cluster[0])
    })
    .await;

    cluster[0].kill();
    // The clients must meet the dead master before there is a new one.
    for client in [&busy, &waiting] {
        client.is_locked(&tag).await.unwrap_err();
    }
    promote(&replica);
    join_all([&busy, &waiting].map(|client| until_it_locks(client, &tag))).await;
}

each_adapter!(
    #[ignore = "cluster"]
    a_busy_client_locks_again_after_its_slot_has_moved,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_busy_client_locks_again_after_its_slot_has_moved(adapter: Adapter) {
    let cluster = partial();
    let tag = name_on(&cluster, 0);
    let client = redlock(node(adapter, &cluster));
    let _load = short_locks(&client, &tag, 150);
    let slot = cluster.slot(&tag).unwrap();
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        until("the tasks run", async || is_busy(&cluster[from])).await;
        cluster.move_slot(slot, to).unwrap();
        until_it_locks(&client, &tag).await;
    }
}

/// No connection closes, as when the master's host is gone.
#[tokio::test]
#[ignore = "cluster"]
async fn clients_lock_again_after_a_master_that_hangs_is_replaced() {
    let (cluster, replica) = with_replica();
    let tag = name_on(&cluster, 0);
    let program = ClusterClient::new(cluster.urls()).unwrap();
    let clients = [
        redlock(node(Adapter::REDIS_RS, &cluster)),
        redlock(node(Adapter::FRED, &cluster)),
        redlock(RedisNode::new(program).unwrap()),
    ];
    join_all(clients.iter().map(|client| until_it_locks(client, &tag))).await;
    cluster[0].stop();
    let _load = clients
        .each_ref()
        .map(|client| short_locks(client, &tag, 2));
    promote(&replica);
    join_all(clients.iter().map(|client| until_it_locks(client, &tag))).await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn a_client_is_kept_while_a_new_one_cannot_reach_the_master_either() {
    let cluster = partial();
    let [lost, kept] = [0, 1].map(|place| name_on(&cluster, place));
    let node = node(Adapter::REDIS_RS, &cluster);
    until("the node votes", async || {
        grants_lock_on(&node, &kept).await
    })
    .await;
    let connections = || HashSet::<u64>::from_iter(cluster[1].connections().unwrap());
    let first = connections();
    let scripts = || cluster[1].calls("script|load").unwrap();
    let one_handshake = scripts();

    cluster[0].stop();
    node.inspect(&resource(&lost)).await.unwrap_err();
    until("two new clients were tried", async || {
        if let Err(error) = node.inspect(&resource(&kept)).await {
            assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
        }
        scripts() >= 3 * one_handshake
    })
    .await;
    assert!(!first.is_disjoint(&connections()));
    until("the node votes", async || {
        grants_lock_on(&node, &kept).await
    })
    .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn a_master_that_is_killed_during_a_blocking_step_costs_only_its_own_locks() {
    let (mut cluster, _replica) = with_replica();
    let tags = [0, 1, 2].map(|place| name_on(&cluster, place));
    let client = redlock(node(Adapter::REDIS_RS, &cluster));
    let guards = join_all(tags.iter().map(|tag| hold(&client, tag, 200))).await;
    block_until_renewed(&cluster[1]);
    cluster[0].kill();
    // A renewal may have been under way.
    for _ in 0..2 {
        block_until_renewed(&cluster[1]);
    }
    assert!(guards[1..].iter().flatten().all(Guard::is_valid));
}

each_adapter!(
    #[ignore = "cluster"]
    new_connections_find_the_cluster_without_the_host_of_the_url
);
async fn new_connections_find_the_cluster_without_the_host_of_the_url(adapter: Adapter) {
    let (mut cluster, replica) = with_replica();
    let [moved, kept] = [0, 1].map(|place| name_on(&cluster, place));
    let node = node(adapter, &cluster);
    let client = redlock(node.clone());
    until_it_locks(&client, &moved).await;
    cluster[0].kill();
    promote(&replica);
    until_it_locks(&client, &moved).await;

    let guards = hold(&client, &kept, 1).await;
    block_until_renewed(&cluster[1]);
    assert!(guards[0].is_valid());
    until("the node can subscribe", async || {
        node.subscribe_to(&resource(&kept), None).await.is_ok()
    })
    .await;
}

each_adapter!(
    #[ignore = "cluster"]
    new_connections_ignore_another_cluster_at_the_address_of_a_former_master
);
async fn new_connections_ignore_another_cluster_at_the_address_of_a_former_master(
    adapter: Adapter,
) {
    let cluster = partial();
    // Of several addresses, `fred` tries the lowest first, and `redis` a random one.
    let former = (0..3).min_by_key(|place| cluster[*place].port()).unwrap();
    let kept = (former + 1) % 3;
    let tag = name_on(&cluster, kept);
    let node = adapter.cluster([cluster[kept].url()]);
    let holder = Redlock::builder()
        .node(node.clone())
        .ttl(Duration::from_millis(HOUR));
    let held = hold(&holder.build().unwrap(), &tag, 1).await;

    // These nodes share the remembered masters, but have no connections yet.
    let nodes = [(); 20].map(|()| node.clone().with_label("new"));
    let _successor = cluster.replace(former).unwrap();
    let former = &cluster[former];
    let id: String = former.cmd(&["CLUSTER", "MYID"]).unwrap();
    until("the successor is known", async || {
        let nodes: String = cluster[kept].cmd(&["CLUSTER", "NODES"]).unwrap();
        let is_demoted = |line: &str| line.starts_with(&id) && line.contains("slave");
        nodes.lines().any(is_demoted)
    })
    .await;
    cluster[kept]
        .cmd::<()>(&["CLUSTER", "FORGET", &id])
        .unwrap();
    former.cmd::<()>(&["CLUSTER", "RESET", "HARD"]).unwrap();
    former
        .cmd::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])
        .unwrap();
    until("the other cluster serves", async || {
        former.cmd::<i64>(&["PTTL", "r"]).is_ok()
    })
    .await;

    for state in join_all(nodes.iter().map(|node| node.inspect(held[0].resource()))).await {
        assert_ne!(state.unwrap(), KeyState::Free);
    }
}

/// A cluster, and a replica of its first master.
fn with_replica() -> (Cluster, Server) {
    let cluster = partial();
    let options = Options::new().args(["--cluster-require-full-coverage", "no"]);
    let replica = cluster.add_replica(0, &options).unwrap();
    (cluster, replica)
}

fn promote(replica: &Server) {
    replica
        .cmd::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"])
        .unwrap();
}

fn node(adapter: Adapter, cluster: &Cluster) -> AnyNode {
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    adapter.try_open(&url).unwrap()
}

/// Acquires this many locks in the slot of `tag`.
async fn hold(client: &Redlock, tag: &str, count: usize) -> Vec<Guard> {
    let lock = |number| {
        client
            .lock(format!("{{{tag}}}held{number}"))
            .timeout(TEST_TIMEOUT)
    };
    try_join_all((0..count).map(|number| lock(number).into_future()))
        .await
        .unwrap()
}

/// Starts tasks that each take and release a lock in the slot of `tag`, again and again.
fn short_locks(client: &Redlock, tag: &str, count: usize) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let client = client.clone();
        let name = format!("{{{tag}}}short{number}");
        tasks.spawn(async move {
            loop {
                locks(&client, &name).await;
                sleep(Duration::from_millis(1)).await;
            }
        });
    }
    tasks
}

fn is_busy(master: &Server) -> bool {
    master.calls("evalsha").unwrap() > 500
}

async fn locks(client: &Redlock, name: &str) -> bool {
    match client.lock(name).try_acquire().await {
        Ok(Some(guard)) => guard.release().await.is_released(),
        _ => false,
    }
}

/// Each attempt has a new name, because a failed one can leave its key behind.
async fn until_it_locks(client: &Redlock, tag: &str) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    until("the client locks", async || {
        let name = format!("{{{tag}}}{}", NEXT.fetch_add(1, Ordering::Relaxed));
        locks(client, &name).await
    })
    .await;
}

/// Blocks the runtime until each lock on this master has been renewed.
fn block_until_renewed(master: &Server) {
    let expiry = |key: &str| master.cmd::<i64>(&["PEXPIRETIME", key]).unwrap();
    let keys = master.keys().unwrap();
    assert!(!keys.is_empty());
    let expiries: Vec<_> = keys.iter().map(|key| expiry(key)).collect();
    for (key, before) in keys.iter().zip(expiries) {
        while before > 0 && expiry(key) == before {
            thread::sleep(Duration::from_millis(50));
        }
        assert!(expiry(key) > 0, "{key} has expired");
    }
}

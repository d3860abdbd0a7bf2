//! Verifies that clients recover from master failures and failover in a real Redis Cluster.
//!
//! In most tests, the node uses the default timeouts and its only seed is the master that fails.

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
    timeouts::{block_until, wait_until},
};
use tokio::{task::JoinSet, time::sleep};

use crate::managed::support::{has_subscriber, redlock};
use crate::support::{
    HOUR,
    clock::{outlast_heartbeat, single_threaded_client, with_paced_clock},
    cluster::{grants_lock_on, name_on, partial_coverage_cluster},
    resource,
};

each_adapter!(
    #[ignore = "cluster"]
    client_under_load_recovers_after_failover
);
async fn client_under_load_recovers_after_failover(adapter: Adapter) {
    let (mut cluster, replica) = with_replica();
    let tag = name_on(&cluster, 0);
    let [busy, waiting] = [(); 2].map(|()| redlock(node(adapter, &cluster)));
    let _held = hold(&busy, &tag, 1).await;
    let _load = spawn_load(&busy, &tag, 150);
    let mut waiters = JoinSet::new();
    for _ in 0..33 {
        waiters.spawn(waiting.lock(format!("{{{tag}}}held0")).into_future());
    }
    wait_until("the load is running", async || {
        cluster.iter().any(has_subscriber) && is_busy(&cluster[0])
    })
    .await;

    cluster[0].kill();
    // Make sure both clients hit the dead master before the replica is promoted.
    for client in [&busy, &waiting] {
        client.is_locked(&tag).await.unwrap_err();
    }
    promote(&replica);
    join_all([&busy, &waiting].map(|client| wait_for_lock_cycle(client, &tag))).await;
}

each_adapter!(
    #[ignore = "cluster"]
    client_under_load_recovers_after_slot_migration,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn client_under_load_recovers_after_slot_migration(adapter: Adapter) {
    let cluster = partial_coverage_cluster();
    let tag = name_on(&cluster, 0);
    let client = redlock(node(adapter, &cluster));
    let _load = spawn_load(&client, &tag, 150);
    let slot = cluster.slot(&tag).unwrap();
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        wait_until("the load is running", async || is_busy(&cluster[from])).await;
        cluster.move_slot(slot, to).unwrap();
        wait_for_lock_cycle(&client, &tag).await;
    }
}

/// Clients switch to the promoted replica even if their connections to the former master stay open,
/// as they would if its host disappeared.
#[tokio::test]
#[ignore = "cluster"]
async fn clients_recover_after_failover_from_unresponsive_master() {
    let (cluster, replica) = with_replica();
    let tag = name_on(&cluster, 0);
    let app_client = ClusterClient::new(cluster.urls()).unwrap();
    let clients = [
        redlock(node(Adapter::REDIS_RS, &cluster)),
        redlock(node(Adapter::FRED, &cluster)),
        redlock(RedisNode::new(app_client).unwrap()),
    ];
    join_all(
        clients
            .iter()
            .map(|client| wait_for_lock_cycle(client, &tag)),
    )
    .await;
    cluster[0].suspend();
    let _load = clients.each_ref().map(|client| spawn_load(client, &tag, 2));
    promote(&replica);
    join_all(
        clients
            .iter()
            .map(|client| wait_for_lock_cycle(client, &tag)),
    )
    .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn client_is_kept_if_reconnect_cannot_reach_master_either() {
    let cluster = partial_coverage_cluster();
    let [lost, kept] = [0, 1].map(|index| name_on(&cluster, index));
    let node = node(Adapter::REDIS_RS, &cluster);
    wait_until("the node votes", async || {
        grants_lock_on(&node, &kept).await
    })
    .await;
    let connections = || HashSet::<u64>::from_iter(cluster[1].connections().unwrap());
    let first = connections();
    let scripts = || cluster[1].calls("script|load").unwrap();
    let one_handshake = scripts();

    cluster[0].suspend();
    node.inspect(&resource(&lost)).await.unwrap_err();
    wait_until("two new clients were tried", async || {
        if let Err(error) = node.inspect(&resource(&kept)).await {
            assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
        }
        scripts() >= 3 * one_handshake
    })
    .await;
    assert!(!first.is_disjoint(&connections()));
    wait_until("the node votes", async || {
        grants_lock_on(&node, &kept).await
    })
    .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn master_crash_while_runtime_is_blocked_spares_other_masters_locks() {
    let (mut cluster, _replica) = with_replica();
    let tags = [0, 1, 2].map(|index| name_on(&cluster, index));
    let client = redlock(node(Adapter::REDIS_RS, &cluster));
    let guards = join_all(tags.iter().map(|tag| hold(&client, tag, 200))).await;
    block_until_renewed(&cluster[1]);
    cluster[0].kill();
    // Wait for two renewals, since the first may already have been in flight.
    for _ in 0..2 {
        block_until_renewed(&cluster[1]);
    }
    assert!(guards[1..].iter().flatten().all(Guard::is_valid));
}

each_adapter!(
    #[ignore = "cluster"]
    new_connections_find_cluster_after_seed_fails
);
async fn new_connections_find_cluster_after_seed_fails(adapter: Adapter) {
    let (mut cluster, replica) = with_replica();
    let [moved, kept] = [0, 1].map(|index| name_on(&cluster, index));
    let node = node(adapter, &cluster);
    let client = redlock(node.clone());
    wait_for_lock_cycle(&client, &moved).await;
    cluster[0].kill();
    promote(&replica);
    wait_for_lock_cycle(&client, &moved).await;

    let guards = hold(&client, &kept, 1).await;
    block_until_renewed(&cluster[1]);
    assert!(guards[0].is_valid());
    wait_until("the node can subscribe", async || {
        node.subscribe_to(&resource(&kept), None).await.is_ok()
    })
    .await;
}

each_adapter!(
    #[ignore = "cluster"]
    new_connections_ignore_foreign_cluster_at_former_master_address
);
async fn new_connections_ignore_foreign_cluster_at_former_master_address(adapter: Adapter) {
    let cluster = partial_coverage_cluster();
    // Given multiple addresses, `fred` tries the lowest first, while `redis` picks one at random.
    let former = (0..3).min_by_key(|index| cluster[*index].port()).unwrap();
    let kept = (former + 1) % 3;
    let tag = name_on(&cluster, kept);
    let node = adapter.cluster([cluster[kept].url()]);
    let holder = Redlock::builder()
        .node(node.clone())
        .ttl(Duration::from_millis(HOUR));
    let held = hold(&holder.build().unwrap(), &tag, 1).await;

    // These clones share the list of known masters but haven't connected yet.
    let nodes = [(); 20].map(|()| node.clone().with_label("new"));
    let _successor = cluster.replace(former).unwrap();
    let former = &cluster[former];
    let id: String = former.cmd(&["CLUSTER", "MYID"]).unwrap();
    wait_until("the former master is seen as a replica", async || {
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
    wait_until("the foreign cluster is up", async || {
        former.cmd::<i64>(&["PTTL", "r"]).is_ok()
    })
    .await;

    for state in join_all(nodes.iter().map(|node| node.inspect(held[0].resource()))).await {
        assert_ne!(state.unwrap(), KeyState::Free);
    }
}

each_adapter!(
    #[ignore = "cluster"]
    holder_checks_its_lock_after_a_failover_and_again_after_a_failback
);
async fn holder_checks_its_lock_after_a_failover_and_again_after_a_failback(adapter: Adapter) {
    let (cluster, replica) = with_replica();
    let holder = single_threaded_client(adapter.cluster(cluster.urls()));
    let name = name_on(&cluster, 0);
    let guard = holder.lock(&name).await.unwrap();
    // A bare node only sends heartbeats when it acquires.
    let rival = adapter.cluster(cluster.urls());
    let other = format!("{{{name}}}other");
    let wait_for_rival = || {
        wait_until("the rival locks", async || {
            grants_lock_on(&rival, &other).await
        })
    };
    wait_for_rival().await;
    for (master, successor) in [(&cluster[0], &replica), (&replica, &cluster[0])] {
        let is_in_sync = async || {
            let info: String = successor.cmd(&["INFO", "replication"]).unwrap();
            info.contains("master_link_status:up") && !successor.keys().unwrap().is_empty()
        };
        wait_until("the replica has the lock", is_in_sync).await;
        let expiry = guard.lease().valid_until();
        outlast_heartbeat(master).await;
        promote(successor);
        // Until then, the old master still grants locks. Blocking keeps the holder from starting
        // ahead of the rival.
        block_until("the old master steps down", || {
            let info: String = master.cmd(&["INFO", "replication"]).unwrap();
            info.contains("role:slave")
        });
        with_paced_clock(successor, async {
            wait_for_rival().await;
            // No regular renewal is due, so only a check can have extended the lock.
            let is_checked = guard.lease().valid_until() > expiry;
            assert!(is_checked, "the rival was granted a lock first");
        })
        .await;
        wait_for_lock_cycle(&holder, &name).await;
    }
}

/// Starts a cluster and a replica of its first master.
fn with_replica() -> (Cluster, Server) {
    let cluster = partial_coverage_cluster();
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

/// Acquires `count` locks in the slot that `tag` hashes to.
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

/// Spawns `count` tasks that run lock/unlock cycles in the slot that `tag` hashes to.
fn spawn_load(client: &Redlock, tag: &str, count: usize) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let client = client.clone();
        let name = format!("{{{tag}}}short{number}");
        tasks.spawn(async move {
            loop {
                try_lock_cycle(&client, &name).await;
                sleep(Duration::from_millis(1)).await;
            }
        });
    }
    tasks
}

fn is_busy(master: &Server) -> bool {
    master.calls("evalsha").unwrap() > 500
}

async fn try_lock_cycle(client: &Redlock, name: &str) -> bool {
    match client.lock(name).try_acquire().await {
        Ok(Some(guard)) => guard.release().await.is_released(),
        _ => false,
    }
}

/// Waits until a lock/unlock cycle succeeds. Each attempt uses a fresh name, because a failed
/// attempt can leave its key behind.
async fn wait_for_lock_cycle(client: &Redlock, tag: &str) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    wait_until("a lock/unlock cycle succeeds", async || {
        let name = format!("{{{tag}}}{}", NEXT.fetch_add(1, Ordering::Relaxed));
        try_lock_cycle(client, &name).await
    })
    .await;
}

/// Blocks the runtime until every lock on `master` has been renewed.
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

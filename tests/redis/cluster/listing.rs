//! Verifies lock listing against a real Redis Cluster, including during topology changes.

use std::{collections::HashSet, net::TcpListener, sync::Arc, time::Duration};

use redlock_core::{
    Cursor, Delivery, FailureKind, LockNode, NodeError, Runtime, Token, TokioRuntime, async_trait,
};
use redlock_testkit::{
    NodeExt,
    conformance::{Subject, assert_conforms},
};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Cluster, Options, Server},
};

use crate::support::{
    HOUR, assert_eventually, cluster::partial_coverage_cluster, grants_lock, reports_eviction,
    resource, token, ttl,
};

/// Returns the masters' indices in the order that a listing visits them, which is by address.
fn masters_in_order(cluster: &Cluster) -> Vec<usize> {
    let mut indices: Vec<_> = (0..cluster.len()).collect();
    indices.sort_by_key(|&index| address(&cluster[index]));
    indices
}

fn address(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port())
}

/// Acquires locks with the prefix `order:`, each with its own token.
async fn acquire_locks(node: &AnyNode, locks: usize) -> HashSet<(String, Token)> {
    let mut held = HashSet::new();
    for name in (0..locks).map(|number| format!("order:{number}")) {
        let lock_token = token(&name);
        node.acquire(&resource(&name), &lock_token, ttl(HOUR))
            .await
            .unwrap();
        held.insert((name, lock_token));
    }
    held
}

/// Lists the `order:` locks starting at `cursor`, and returns them along with the page count.
async fn list(
    node: &AnyNode,
    mut cursor: Option<Cursor>,
) -> Result<(HashSet<(String, Token)>, usize), NodeError> {
    let mut found = HashSet::new();
    let mut pages = 0;
    loop {
        let page = node.list("order:", cursor.as_ref()).await?;
        pages += 1;
        assert!(
            page.locks.len() < 500,
            "expected fewer than 500 locks per page, got {}",
            page.locks.len()
        );
        for held in page.locks {
            assert!(held.remaining.unwrap() > Duration::from_secs(1));
            found.insert((held.resource.to_string(), held.token.unwrap()));
        }
        cursor = page.next;
        if cursor.is_none() {
            return Ok((found, pages));
        }
    }
}

/// Asserts that listing eventually returns exactly `held`. It may fail until the client has
/// discovered every master, but must never return a partial result.
async fn assert_complete_listing(node: &AnyNode, held: &HashSet<(String, Token)>) {
    assert_eventually(TEST_TIMEOUT, async || match list(node, None).await {
        Ok((found, _)) => {
            assert_eq!(found, *held);
            true
        }
        Err(_) => false,
    })
    .await;
}

/// Lists the first page of `order:` locks and returns the cursor for the second.
async fn second_page_cursor(node: &AnyNode) -> Cursor {
    node.list("order:", None).await.unwrap().next.unwrap()
}

each_adapter!(
    #[ignore = "cluster"]
    listing_paginates_across_all_masters
);
async fn listing_paginates_across_all_masters(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let held = acquire_locks(&node, 2_000).await;
    node.acquire(&resource("other"), &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    let (found, pages) = list(&node, None).await.unwrap();
    assert_eq!(found, held);
    assert!(pages >= 6, "expected at least 6 pages, got {pages}");
}

each_adapter!(
    #[ignore = "cluster"]
    listing_fails_if_master_crashes_between_pages
);
async fn listing_fails_if_master_crashes_between_pages(adapter: Adapter) {
    let mut cluster = partial_coverage_cluster();
    let node = adapter.cluster(cluster.urls());
    acquire_locks(&node, 1_000).await;
    let cursor = second_page_cursor(&node).await;
    let first = masters_in_order(&cluster)[0];
    cluster[first].kill();
    node.list("order:", Some(&cursor)).await.unwrap_err();
}

each_adapter!(
    #[ignore = "cluster"]
    listing_fails_until_every_master_is_reachable
);
async fn listing_fails_until_every_master_is_reachable(adapter: Adapter) {
    let mut cluster = partial_coverage_cluster();
    acquire_locks(&adapter.cluster(cluster.urls()), 100).await;
    cluster[1].kill();
    // Open a new node, so that it first connects while a master is down.
    let node = adapter.cluster(cluster.urls());
    for _ in 0..3 {
        list(&node, None).await.unwrap_err();
    }
    cluster[1].restart().unwrap();
    cluster.wait_until_ok().unwrap();
    assert_eventually(TEST_TIMEOUT, async || list(&node, None).await.is_ok()).await;
}

/// Reassigns all slots from master `source` to master `destination`. The slots must be empty.
async fn move_all_slots(cluster: &Cluster, source: usize, destination: usize) {
    let nodes: String = cluster[source].cmd(&["CLUSTER", "NODES"]).unwrap();
    let line = nodes.lines().find(|line| line.contains("myself")).unwrap();
    let (first, last) = line.rsplit_once(' ').unwrap().1.split_once('-').unwrap();
    let target: String = cluster[destination].cmd(&["CLUSTER", "MYID"]).unwrap();
    let is_done = |server: &Server| {
        let info: String = server.cmd(&["CLUSTER", "INFO"]).unwrap();
        let nodes: String = server.cmd(&["CLUSTER", "NODES"]).unwrap();
        let line = nodes
            .lines()
            .find(|line| line.starts_with(&target))
            .unwrap();
        let has = |slot: &str| {
            let slot: u16 = slot.parse().unwrap();
            line.split(' ').skip(8).any(|range| {
                let (from, to) = range.split_once('-').unwrap_or((range, range));
                (from.parse().unwrap()..=to.parse().unwrap()).contains(&slot)
            })
        };
        has(first)
            && has(last)
            && info.contains("cluster_slots_ok:16384\r")
            && info.contains("cluster_state:ok")
    };
    assert_eventually(TEST_TIMEOUT, async || {
        // Stale gossip may have undone the change on some servers, so reapply it.
        for server in cluster.iter().filter(|server| !is_done(server)) {
            let _ = server.cmd::<()>(&["CLUSTER", "DELSLOTSRANGE", first, last]);
        }
        let _ = cluster[destination].cmd::<()>(&["CLUSTER", "ADDSLOTSRANGE", first, last]);
        cluster.iter().all(is_done)
    })
    .await;
}

each_adapter!(
    #[ignore = "cluster"]
    listing_discovers_new_master
);
async fn listing_discovers_new_master(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    move_all_slots(&cluster, 2, 1).await;
    let node = adapter.cluster(cluster.urls());
    let held = acquire_locks(&node, 30).await;
    assert_eq!(list(&node, None).await.unwrap().0, held);
    cluster
        .move_slot(cluster.slot("order:7").unwrap(), 2)
        .unwrap();
    assert_complete_listing(&node, &held).await;
}

each_adapter!(
    #[ignore = "cluster"]
    listing_discovers_replacement_master
);
/// Listing discovers a replacement master even though the number of masters doesn't change and the
/// former master still responds.
async fn listing_discovers_replacement_master(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    move_all_slots(&cluster, 2, 1).await;
    let lister = adapter.cluster(cluster.urls());
    assert_eq!(list(&lister, None).await.unwrap().0, HashSet::new());
    move_all_slots(&cluster, 1, 2).await;
    let held = acquire_locks(&adapter.cluster(cluster.urls()), 30).await;
    assert_complete_listing(&lister, &held).await;
}

each_adapter!(
    #[ignore = "cluster"]
    listing_discovers_new_master_with_acl_key_restrictions
);
async fn listing_discovers_new_master_with_acl_key_restrictions(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    move_all_slots(&cluster, 2, 1).await;
    for server in cluster.iter() {
        server
            .cmd::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~order:*"])
            .unwrap();
    }
    let lister = adapter.cluster(cluster.urls());
    assert_eq!(list(&lister, None).await.unwrap().0, HashSet::new());
    cluster
        .move_slot(cluster.slot("order:7").unwrap(), 2)
        .unwrap();
    let held = acquire_locks(&adapter.cluster(cluster.urls()), 30).await;
    assert_complete_listing(&lister, &held).await;
}

each_adapter!(
    #[ignore = "cluster"]
    listing_discovers_second_master
);
async fn listing_discovers_second_master(adapter: Adapter) {
    let cluster = Cluster::with(2, &Options::new()).unwrap();
    move_all_slots(&cluster, 1, 0).await;
    let lister = adapter.cluster(cluster.urls());
    assert_eq!(list(&lister, None).await.unwrap().0, HashSet::new());
    cluster
        .move_slot(cluster.slot("order:7").unwrap(), 1)
        .unwrap();
    let held = acquire_locks(&adapter.cluster(cluster.urls()), 30).await;
    assert_complete_listing(&lister, &held).await;
}

each_adapter!(
    #[ignore = "cluster"]
    cursor_with_unknown_master_is_rejected
);
async fn cursor_with_unknown_master_is_rejected(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let held = acquire_locks(&node, 600).await;
    let valid_cursor =
        String::from_utf8(second_page_cursor(&node).await.as_bytes().to_vec()).unwrap();

    // This listener detects any attempt to connect to an address outside the cluster.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let elsewhere = listener.local_addr().unwrap().to_string();
    let connections = || {
        cluster
            .iter()
            .map(|server| server.connections().unwrap())
            .collect::<Vec<_>>()
    };
    let before = connections();
    let first = address(&cluster[masters_in_order(&cluster)[0]]);
    let mut errors = Vec::new();
    for forged in [&*elsewhere, "nowhere:1", "nowhere", ""] {
        let cursor = Cursor::new(valid_cursor.replace(&first, forged).into_bytes());
        errors.push(node.list("order:", Some(&cursor)).await.unwrap_err());
        assert!(grants_lock(&node).await);
    }
    let (found, _) = list(&node, None).await.unwrap();
    assert_eq!(found, held);
    assert_eq!(connections(), before);
    listener.accept().unwrap_err();
    for error in errors {
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Rejected, Delivery::NotSent)
        );
        assert!(
            error.to_string().contains("the cluster's masters changed"),
            "{error}"
        );
    }
}

each_adapter!(
    #[ignore = "cluster"]
    listing_fails_after_failover_between_pages
);
async fn listing_fails_after_failover_between_pages(adapter: Adapter) {
    for position in [0, 2] {
        let cluster = Cluster::start().unwrap();
        let node = adapter.cluster(cluster.urls());
        let held = acquire_locks(&node, 1_200).await;
        let cursor = second_page_cursor(&node).await;
        let index = masters_in_order(&cluster)[position];
        let _new = cluster.replace(index).unwrap();

        // The client hasn't seen the failover yet, and the former master still responds.
        let error = list(&node, Some(cursor.clone())).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
        // The client eventually picks up the new topology.
        assert_eventually(
            TEST_TIMEOUT,
            async || matches!(list(&node, None).await, Ok((all, _)) if all == held),
        )
        .await;
        let error = list(&node, Some(cursor)).await.unwrap_err();
        assert!(
            error.to_string().contains("the cluster's masters changed"),
            "{error}"
        );
    }
}

each_adapter!(
    #[ignore = "cluster"]
    listing_fails_during_key_migration
);
async fn listing_fails_during_key_migration(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let held = acquire_locks(&node, 30).await;
    let slot = cluster.slot("order:7").unwrap();
    let source = cluster.owner(slot).unwrap();
    let target = (source + 1) % 3;
    cluster.begin_move(slot, target).unwrap();
    let port = cluster[target].port().to_string();
    let migrate = ["MIGRATE", "127.0.0.1", &port, "order:7", "0", "5000"];
    cluster[source].cmd::<()>(&migrate).unwrap();
    let error = list(&node, None).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    cluster.finish_move(slot, target).unwrap();
    assert_eventually(
        TEST_TIMEOUT,
        async || matches!(list(&node, None).await, Ok((all, _)) if all == held),
    )
    .await;
}

each_adapter!(
    #[ignore = "cluster"]
    failed_listing_keeps_connections_open
);
async fn failed_listing_keeps_connections_open(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    acquire_locks(&node, 30).await;
    let [target, source, third] = masters_in_order(&cluster)[..] else {
        panic!("expected three masters")
    };
    let is_on_source = |name: &str| cluster.owner(cluster.slot(name).unwrap()).unwrap() == source;
    let mut orders = (0..30).map(|number| format!("order:{number}"));
    let order = orders.find(|name| is_on_source(name)).unwrap();
    cluster
        .begin_move(cluster.slot(&order).unwrap(), target)
        .unwrap();
    let port = cluster[target].port().to_string();
    let migrate = ["MIGRATE", "127.0.0.1", &port, &order, "0", "5000"];
    cluster[source].cmd::<()>(&migrate).unwrap();

    let before = cluster[third].connections().unwrap();
    for _ in 0..3 {
        list(&node, None).await.unwrap_err();
        assert!(grants_lock(&node).await);
    }
    let after = cluster[third].connections().unwrap();
    // The client library may have opened an extra connection to discover masters.
    assert!(
        before.iter().any(|connection| after.contains(connection)),
        "expected one of the connections {before:?} to remain in {after:?}"
    );
}

each_adapter!(
    #[ignore = "cluster"]
    listing_fails_if_the_cluster_is_down
);
async fn listing_fails_if_the_cluster_is_down(adapter: Adapter) {
    let mut cluster = Cluster::start().unwrap();
    acquire_locks(&adapter.cluster(cluster.urls()), 30).await;
    let page = |server: &Server| {
        let command = [
            "EVAL",
            include_str!("../../../redlock-redis/src/scripts/list.lua"),
            "0",
            "order:*",
            "0",
            "1000",
            "1024",
            "0",
        ];
        server
            .cmd::<()>(&command)
            .map_err(|error| error.to_string())
    };
    page(&cluster[0]).unwrap();
    // Only lower the timeout now, or a loaded machine could take the cluster down too early.
    for server in cluster.iter() {
        server
            .cmd::<()>(&["CONFIG", "SET", "cluster-node-timeout", "500"])
            .unwrap();
    }
    cluster[1].kill();
    assert_eventually(TEST_TIMEOUT, async || {
        page(&cluster[0]).is_err_and(|error| error.contains("cannot be read"))
    })
    .await;
}

/// Adapts a cluster to the conformance suite.
struct ClusterSubject<'a> {
    adapter: Adapter,
    cluster: &'a Cluster,
}

#[async_trait]
impl Subject for ClusterSubject<'_> {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(self.adapter.cluster(self.cluster.urls()))
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }
}

each_adapter!(
    #[ignore = "cluster"]
    cluster_passes_list_and_reset_conformance_rules
);
async fn cluster_passes_list_and_reset_conformance_rules(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    for rule in RULES {
        for master in cluster.iter() {
            master.cmd::<()>(&["FLUSHALL"]).unwrap();
        }
        assert_conforms(
            rule,
            &ClusterSubject {
                adapter,
                cluster: &cluster,
            },
            &[],
        )
        .await;
    }
}

const RULES: [&str; 8] = [
    "list_returns_all_locks",
    "list_filters_by_prefix",
    "list_excludes_counters",
    "long_list_spans_multiple_pages",
    "list_is_complete_despite_concurrent_changes",
    "reset_deletes_lock_and_returns_token",
    "reset_invalidates_old_token",
    "reset_notifies_subscribers",
];

each_adapter!(
    #[ignore = "cluster"]
    listing_and_eviction_check_work_with_unknown_endpoints
);
async fn listing_and_eviction_check_work_with_unknown_endpoints(adapter: Adapter) {
    let options = Options::new().args(["--cluster-preferred-endpoint-type", "unknown-endpoint"]);
    let cluster = Cluster::with(3, &options).unwrap();
    for (name, value) in [("maxmemory", "1gb"), ("maxmemory-policy", "volatile-lru")] {
        cluster[2]
            .cmd::<()>(&["CONFIG", "SET", name, value])
            .unwrap();
    }
    let node = adapter.cluster([cluster[0].url()]).allow_eviction();
    let held = acquire_locks(&node, 30).await;
    assert_eq!(list(&node, None).await.unwrap().0, held);
    assert!(reports_eviction(&node));
}

/// Listing works on a single-server cluster, which reports an empty string as its host. `fred`
/// would try to connect to that host, so it needs the server to announce an IP address.
#[tokio::test]
#[ignore = "cluster"]
async fn listing_works_on_single_server_cluster() {
    let announced = Options::new().args(["--cluster-announce-ip", "127.0.0.1"]);
    for (adapter, options) in [
        (Adapter::REDIS_RS, Options::new()),
        (Adapter::FRED, announced),
    ] {
        let cluster = Cluster::with(1, &options).unwrap();
        let node = adapter.cluster(cluster.urls());
        let held = acquire_locks(&node, 3).await;
        assert_eq!(list(&node, None).await.unwrap().0, held);
    }
}

//! Verifies that a real three-master Redis Cluster behaves as a single node with each client
//! library.

use std::{collections::HashSet, time::Duration};

use futures::{StreamExt, future::join_all};
use redlock_core::{
    Cache, Delivery, FailureKind, Fence, KeyState, LockNode, Redlock, ResourceSet, RestartPolicy,
    Vote,
};
use redlock_testkit::NodeExt;
use redlocks::adapter::{Durability, ServerCache};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Cluster, Options},
    timeouts,
};
use tokio::time::timeout;

use crate::support::{
    HOUR,
    cluster::{disconnect_clients, grants_lock_on, name_on},
    reports_eviction, resource, token, ttl,
};

each_adapter!(
    #[ignore = "cluster"]
    multi_lock_requires_single_hash_slot
);
async fn multi_lock_requires_single_hash_slot(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let mine = token("mine");
    let theirs = token("theirs");
    let set = |names: &[&str]| ResourceSet::new(names.iter().map(|name| resource(name))).unwrap();
    for tag in ["x", "y", "z", "shop"] {
        let names = ["a", "b", "c"].map(|name| format!("{{{tag}}}:{name}"));
        let names = names.each_ref().map(String::as_str);
        let all = set(&names);
        let some = set(&names[..2]);
        let mut notifications = node.subscribe_to(&resource(names[1]), None).await.unwrap();
        assert_eq!(
            node.acquire(&some, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        let refused = node.acquire(&all, &theirs, ttl(HOUR)).await.unwrap();
        assert!(matches!(refused, Vote::Refused(_)), "{refused:?}");
        assert_eq!(
            node.acquire(&all, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.extend(&all, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        let reply = node.release_and_notify(&all, &mine).await.unwrap();
        assert_eq!(reply, Vote::granted());
        let notification = timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(notification.next, None);
    }

    let cross_slot = set(&["{x}:a", "{y}:a"]);
    let errors = [
        node.acquire(&cross_slot, &mine, ttl(HOUR))
            .await
            .unwrap_err(),
        node.extend(&cross_slot, &mine, ttl(HOUR))
            .await
            .unwrap_err(),
        node.release(&cross_slot, &mine).await.unwrap_err(),
        node.release_and_notify(&cross_slot, &mine)
            .await
            .unwrap_err(),
    ];
    for error in errors {
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Misconfigured, Delivery::NotSent)
        );
        let message = error.to_string();
        assert!(
            message.contains(r#""{x}:a" and "{y}:a" cannot be locked together"#)
                && message.contains("different slots"),
            "{message}"
        );
    }

    // Retrying can't help, so the call fails without waiting for its timeout.
    let redlock = timeouts::builder().node(node).build().unwrap();
    let lock = redlock.lock_all(["{x}:a", "{y}:a"]).timeout(timeouts::HOUR);
    let error = timeout(timeouts::LONG, lock).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("different slots"), "{error}");
}

each_adapter!(sync durability_and_quarantine_are_rejected_with_hint);
fn durability_and_quarantine_are_rejected_with_hint(adapter: Adapter) {
    let node = adapter.cluster(["redis://h"]);
    let quarantine = RestartPolicy::Quarantine { max_ttl: ttl(HOUR) };
    for error in [
        node.clone()
            .durable(Durability::replicated(1, TEST_TIMEOUT))
            .unwrap_err(),
        node.clone().restart_policy(quarantine).unwrap_err(),
    ] {
        assert!(
            error.to_string().contains("use independent servers"),
            "{error}"
        );
    }
    node.restart_policy(RestartPolicy::Trust).unwrap();
}

each_adapter!(
    #[ignore = "cluster"]
    forbidden_name_is_not_mistaken_for_a_denial_of_info
);
async fn forbidden_name_is_not_mistaken_for_a_denial_of_info(adapter: Adapter) {
    let rules = ["~app:*", "~redlocks:*", "&*", "+@all"];
    // A lone master otherwise reports no host, which `fred` can't connect to.
    let options = Options::new().args(["--cluster-announce-ip", "127.0.0.1"]);
    let cluster = Cluster::with(1, &options.user("app", "secret", rules)).unwrap();
    let node = adapter.cluster([cluster[0].url_for("app").unwrap()]);
    // The first acquire brings a heartbeat, which is routed by the same name.
    assert!(!grants_lock_on(&node, "other").await);
    // A grant waits for a heartbeat, so the first has been answered by then.
    assert!(grants_lock_on(&node, "app:r").await);
    assert_eq!(node.info().risks().next(), None);
}

each_adapter!(
    #[ignore = "cluster"]
    fencing_tokens_increase_on_every_master
);
async fn fencing_tokens_increase_on_every_master(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let mine = token("mine");
    for name in (0..3).map(|index| name_on(&cluster, index)) {
        for name in [
            name.clone(),
            format!("{{{name}}}:more"),
            format!("{name}}}"),
        ] {
            let name = resource(&name);
            let mut counts = Vec::new();
            for _ in 0..2 {
                let vote = node
                    .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
                    .await;
                let Vote::Granted { counter, .. } = vote.unwrap() else {
                    panic!("{name}")
                };
                counts.push(counter.unwrap().get());
                let raised = node
                    .raise_fence(&name, &mine, counter.unwrap())
                    .await
                    .unwrap();
                assert_eq!(raised, Vote::granted().with_fence(counter.unwrap()));
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
            }
            assert!(counts[1] > counts[0], "{counts:?}");
        }
    }
}

each_adapter!(
    #[ignore = "cluster"]
    reset_works_on_every_master
);
async fn reset_works_on_every_master(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.cluster(cluster.urls());
    let mine = token("mine");
    for name in (0..3).map(|index| resource(&name_on(&cluster, index))) {
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        assert_eq!(node.reset(&name).await.unwrap().as_ref(), Some(&mine));
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    }
}

each_adapter!(
    #[ignore = "cluster"]
    resource_keys_share_slot_with_any_key_prefix
);
async fn resource_keys_share_slot_with_any_key_prefix(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    for prefix in ["app:", "{app}:", "a}"] {
        let builder = Redlock::builder()
            .node(adapter.cluster(cluster.urls()))
            .key_prefix(prefix);
        let redlock = builder
            .node_timeout(TEST_TIMEOUT)
            .ttl(Duration::from_millis(HOUR));
        let redlock = redlock.build().unwrap();
        for name in ["r", "{r}", "a{r}b", "a}b", "{", "{}", "}{"] {
            let guard = redlock.lock(name).fenced().await.unwrap();
            assert!(redlock.is_locked(name).await.unwrap());
            assert!(guard.release().await.is_released());
        }
    }
}

each_adapter!(
    #[ignore = "cluster"]
    eviction_check_covers_every_master
);
async fn eviction_check_covers_every_master(adapter: Adapter) {
    let cluster = Cluster::with(3, &Options::new().persistent()).unwrap();
    assert!(grants_lock_on(&adapter.cluster(cluster.urls()).strict(), "r").await);
    for setting in [["maxmemory", "100mb"], ["maxmemory-policy", "allkeys-lru"]] {
        cluster[2]
            .cmd::<()>(&["CONFIG", "SET", setting[0], setting[1]])
            .unwrap();
    }
    let name = resource("r");
    let mine = token("mine");
    let error = adapter
        .cluster(cluster.urls())
        .strict()
        .acquire(&name, &mine, ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error
            .to_string()
            .contains("maxmemory-policy is allkeys-lru"),
        "{error}"
    );
    let node = adapter.cluster(cluster.urls());
    assert!(!grants_lock_on(&node, "r").await);
    let node = node.allow_eviction();
    assert!(grants_lock_on(&node, "r").await && reports_eviction(&node));
}

each_adapter!(
    #[ignore = "cluster"]
    release_on_any_master_notifies_all_subscribers
);
async fn release_on_any_master_notifies_all_subscribers(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    // Each node subscribes on the first server that responds.
    let holder = adapter.cluster(cluster.urls());
    let waiters = [0, 1, 2].map(|_| adapter.cluster(cluster.urls()));
    let mut names: Vec<_> = (0..3).map(|index| name_on(&cluster, index)).collect();
    names.extend(["{a}b", "a}b{", "{}"].map(String::from));
    for name in names {
        let name = resource(&name);
        let mine = token("mine");
        let subscribe = |node: &'_ AnyNode| {
            let node = node.clone();
            let name = name.clone();
            async move { node.subscribe_to(&name, None).await.unwrap() }
        };
        let mut all = join_all(waiters.iter().map(subscribe)).await;
        holder.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        let reply = holder.release_and_notify(&name, &mine).await.unwrap();
        assert_eq!(reply, Vote::granted());
        for notifications in &mut all {
            let notification = timeout(TEST_TIMEOUT, notifications.next())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(notification.next, None, "{name}");
        }
    }
}

each_adapter!(
    #[ignore = "cluster"]
    values_are_cached_on_all_masters
);
async fn values_are_cached_on_all_masters(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let cache = ServerCache::from_node(adapter.cluster(cluster.urls()));
    let mut owners = HashSet::new();
    for key in (0..30).flat_map(|n| [format!("k{n}"), format!("{{k{n}}}:more"), format!("}}k{n}")])
    {
        // Use a value that could be mistaken for an `ASK` redirection.
        let value = format!("ASK for {key}").into_bytes();
        cache.write(&key, &value, ttl(HOUR)).await.unwrap();
        let cached = cache.read(&key).await.unwrap();
        assert_eq!(cached, Some(value));
        owners.insert(
            cluster
                .owner(cluster.slot(&format!("redlocks:cache:{key}")).unwrap())
                .unwrap(),
        );
    }
    assert_eq!(owners.len(), 3);
}

each_adapter!(
    #[ignore = "cluster"]
    unpolled_requests_do_not_block_connection
);
async fn unpolled_requests_do_not_block_connection(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    crate::support::assert_unpolled_requests_do_not_block(&adapter.cluster(cluster.urls())).await;
}

each_adapter!(
    #[ignore = "cluster"]
    one_cluster_listed_as_three_urls_is_rejected
);
async fn one_cluster_listed_as_three_urls_is_rejected(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let nodes = cluster.urls().into_iter().map(|url| adapter.cluster([url]));
    let redlock = timeouts::builder().nodes(nodes).build().unwrap();
    for error in [
        redlock.lock("r").await.unwrap_err(),
        redlock.check().await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("are the same server"), "{error}");
    }
    redlock.flush(TEST_TIMEOUT).await;
    for master in cluster.iter() {
        assert_eq!(master.keys().unwrap(), [""; 0]);
    }
}

each_adapter!(
    #[ignore = "cluster"]
    independent_clusters_form_a_quorum
);
async fn independent_clusters_form_a_quorum(adapter: Adapter) {
    let clusters = [Cluster::start().unwrap(), Cluster::start().unwrap()];
    let nodes = clusters
        .iter()
        .map(|cluster| adapter.cluster(cluster.urls()));
    let redlock = timeouts::builder().nodes(nodes).build().unwrap();
    assert!(redlock.lock("r").await.unwrap().is_valid());
}

each_adapter!(
    #[ignore = "cluster"]
    try_acquire_succeeds_after_servers_close_idle_connections
);
async fn try_acquire_succeeds_after_servers_close_idle_connections(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let client = || {
        let node = adapter.cluster(cluster.urls());
        timeouts::builder().node(node).build().unwrap()
    };
    let _held = client().lock("held").await.unwrap();
    let redlock = client();
    redlock.check().await.unwrap();
    for round in 0..20 {
        // In every other round, one connection stays open and returns redirections.
        disconnect_clients(&cluster[round % 2..]);
        // The client is idle, as it would be between two runs of a periodic job.
        tokio::time::sleep(Duration::from_millis(150)).await;
        let guard = redlock.lock(format!("r{round}")).try_acquire().await;
        assert!(guard.unwrap().unwrap().release().await.is_released());
        assert!(redlock.lock("held").try_acquire().await.unwrap().is_none());
    }
}

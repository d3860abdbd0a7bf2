//! Verifies that a node only grants locks on a real Redis server that is known not to evict them.

use std::time::Duration;

use redlock_core::{Cache, KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::{Redlock, adapter::ServerCache};
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Cluster, FakeReply, FakeServer, Options, Server},
    timeouts::builder,
};

use super::unsafe_servers::assert_misconfigured;
use crate::support::{
    HOUR, RECOVERY_TIMEOUT, advance_one_minute, assert_eventually,
    cluster::{grants_lock_on, name_on, partial_coverage_cluster},
    exists, grants_lock, reports_eviction, resource, token, ttl,
};

const CACHE_ADVICE: &str =
    "a cache, which needs to keep evicting, so its locks belong on another server";

each_adapter!(evicting_server_grants_no_locks_unless_allowed);
async fn evicting_server_grants_no_locks_unless_allowed(adapter: Adapter) {
    for policy in ["allkeys-lru", "volatile-ttl"] {
        let args = ["--maxmemory", "100mb", "--maxmemory-policy", policy];
        let server = Options::new().persistent().args(args).start().unwrap();
        let node = adapter.node(&server);
        let error = assert_misconfigured(&node).await;
        for remedy in ["noeviction", CACHE_ADVICE, "allow_eviction=true"] {
            assert!(error.contains(remedy), "{error}");
        }
        assert_eq!(node.check().await.unwrap_err().to_string(), error);
        let check = async |node| Redlock::builder().node(node).build()?.check().await;
        let failure = check(node.clone()).await.unwrap_err();
        assert!(failure.to_string().contains(&error), "{failure}");
        assert!(!failure.is_transient(), "{failure}");
        check(node.clone().allow_eviction()).await.unwrap();
        let error = assert_misconfigured(&node.clone().allow_eviction().strict()).await;
        assert!(
            error.contains(&format!("maxmemory-policy is {policy}: set noeviction")),
            "{error}"
        );
        assert!(!exists(&server, "r"));
        let url = server.url() + "?allow_eviction=true";
        for node in [node.allow_eviction(), adapter.open(&url)] {
            assert!(grants_lock(&node).await && reports_eviction(&node));
        }
    }
}

each_adapter!(evicting_server_still_renews_releases_inspects_and_caches);
async fn evicting_server_still_renews_releases_inspects_and_caches(adapter: Adapter) {
    let args = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Options::new().args(args).start().unwrap();
    server
        .cmd::<()>(&["SET", "r", "mine", "EX", "600"])
        .unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    let vote = node.extend(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(vote, Vote::granted());
    assert_ne!(node.inspect(&name).await.unwrap(), KeyState::Free);
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

    let cache = ServerCache::from_node(node);
    cache.write("k", b"v", ttl(HOUR)).await.unwrap();
    assert_eq!(cache.read("k").await.unwrap(), Some(b"v".to_vec()));
}

each_adapter!(eviction_policy_without_memory_limit_is_accepted);
async fn eviction_policy_without_memory_limit_is_accepted(adapter: Adapter) {
    let options = Options::new()
        .persistent()
        .args(["--maxmemory-policy", "allkeys-lru"]);
    let server = options.start().unwrap();
    let node = adapter.node(&server).strict();
    assert!(grants_lock(&node).await && !reports_eviction(&node));
}

each_adapter!(user_without_info_is_refused_until_either_remedy_is_followed);
async fn user_without_info_is_refused_until_either_remedy_is_followed(adapter: Adapter) {
    let rules = ["~*", "&*", "+@all", "-@dangerous"];
    let server = Options::new().user("u", "secret", rules).start().unwrap();
    let url = server.url_for("u").unwrap();
    let node = adapter.open(&url);
    let error = assert_misconfigured(&node).await;
    for remedy in ["grant the user +info", "allow_eviction=true"] {
        assert!(error.contains(remedy), "{error}");
    }
    assert!(!exists(&server, "r"));

    let opted_out = adapter.open(&format!("{url}?allow_eviction=true"));
    assert!(grants_lock(&opted_out).await && !reports_eviction(&opted_out));

    server.cmd::<()>(&["ACL", "SETUSER", "u", "+info"]).unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
}

each_adapter!(info_without_a_policy_is_refused_without_asking_for_permission);
async fn info_without_a_policy_is_refused_without_asking_for_permission(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = FakeServer::start(&server).unwrap();
    proxy.set_reply(
        "INFO",
        FakeReply::Bytes(b"$21\r\nredis_mode:standalone\r\n"),
    );
    let error = assert_misconfigured(&adapter.open(&proxy.url())).await;
    assert!(error.contains("INFO has no maxmemory-policy"), "{error}");
    assert!(error.contains("allow_eviction=true"), "{error}");
    assert!(!error.contains("+info"), "{error}");
    assert!(!exists(&server, "r"));
    assert!(grants_lock(&adapter.open(&(proxy.url() + "?allow_eviction=true"))).await);
}

each_adapter!(corrected_policy_is_noticed_promptly_on_the_same_connection);
async fn corrected_policy_is_noticed_promptly_on_the_same_connection(adapter: Adapter) {
    let server = Options::new()
        .args(["--maxmemory", "100mb"])
        .start()
        .unwrap();
    let set_policy = |policy| {
        let command = ["CONFIG", "SET", "maxmemory-policy", policy];
        server.cmd::<()>(&command).unwrap();
    };
    set_policy("allkeys-lru");
    // Each call gets its own node, so that it can't benefit from another call's recheck.
    let client = || builder().node(adapter.node(&server)).build().unwrap();
    let locking = client();
    let checking = client();
    let node = adapter.node(&server);
    let lock = async || locking.lock("r").await.map(drop);
    for error in [
        lock().await.unwrap_err().to_string(),
        node.check().await.unwrap_err().to_string(),
        checking.check().await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("may evict held locks"), "{error}");
    }
    let connections = server.connections().unwrap();

    set_policy("noeviction");
    // Together, these have to finish long before the periodic check.
    tokio::join!(
        assert_eventually(RECOVERY_TIMEOUT, async || lock().await.is_ok()),
        assert_eventually(RECOVERY_TIMEOUT, async || node.check().await.is_ok()),
        assert_eventually(RECOVERY_TIMEOUT, async || checking.check().await.is_ok()),
    );
    assert_eq!(server.connections().unwrap(), connections);
}

each_adapter!(
    #[ignore = "cluster"]
    unresponsive_master_does_not_make_the_policy_unknown
);
async fn unresponsive_master_does_not_make_the_policy_unknown(adapter: Adapter) {
    let cluster = partial_coverage_cluster();
    let name = name_on(&cluster, 0);
    let set = |name, value| {
        cluster[0]
            .cmd::<()>(&["CONFIG", "SET", name, value])
            .unwrap()
    };
    // Start from a refusal, which makes the node check the masters again.
    set("maxmemory", "100mb");
    set("maxmemory-policy", "allkeys-lru");
    // A check waits for part of this timeout before it skips a master.
    let connect_timeout = Duration::from_secs(8);
    let node = adapter
        .cluster(cluster.urls())
        .connect_timeout(connect_timeout);
    assert_eventually(TEST_TIMEOUT, async || {
        !grants_lock_on(&node, &name).await && reports_eviction(&node)
    })
    .await;

    cluster[2].suspend();
    set("maxmemory-policy", "noeviction");
    let script_loads = || cluster[0].calls("script|load").unwrap();
    let before = script_loads();
    // The last known risk stands, since it could have been that master's.
    assert_eventually(TEST_TIMEOUT, async || {
        let error = node.check().await.unwrap_err().to_string();
        assert!(error.contains("the server may evict"), "{error}");
        script_loads() > before
    })
    .await;

    cluster[2].resume();
    assert_eventually(TEST_TIMEOUT, || grants_lock_on(&node, &name)).await;
    assert!(!reports_eviction(&node));
}

each_adapter!(
    #[ignore = "cluster"]
    cluster_is_refused_if_any_master_denies_info
);
async fn cluster_is_refused_if_any_master_denies_info(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let name = name_on(&cluster, 0);
    cluster[2]
        .cmd::<()>(&["ACL", "SETUSER", "default", "-info"])
        .unwrap();
    let node = adapter.cluster(cluster.urls());
    let error = assert_misconfigured(&node).await;
    assert!(error.contains("grant the user +info"), "{error}");
    assert!(!grants_lock_on(&node, &name).await);
    assert!(grants_lock_on(&node.allow_eviction(), &name).await);
}

each_adapter!(eviction_policy_is_rechecked_on_reconnect);
async fn eviction_policy_is_rechecked_on_reconnect(adapter: Adapter) {
    let server = Options::new().persistent().start().unwrap();
    let node = adapter.node(&server).strict();
    assert!(grants_lock(&node).await);
    let set = |name, value| server.cmd::<()>(&["CONFIG", "SET", name, value]).unwrap();
    set("maxmemory", "100mb");
    set("maxmemory-policy", "volatile-lru");
    server
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    assert_eventually(TEST_TIMEOUT, || async { !grants_lock(&node).await }).await;
    let error = assert_misconfigured(&node).await;
    assert!(error.contains("volatile-lru"), "{error}");
    set("maxmemory-policy", "noeviction");
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
}

each_adapter!(eviction_policy_is_rechecked_every_minute);
async fn eviction_policy_is_rechecked_every_minute(adapter: Adapter) {
    let server = Options::new().persistent().start().unwrap();
    let node = adapter.node(&server).strict();
    assert!(grants_lock(&node).await);
    for (name, value) in [("maxmemory", "100mb"), ("maxmemory-policy", "volatile-lru")] {
        server.cmd::<()>(&["CONFIG", "SET", name, value]).unwrap();
    }
    assert!(
        grants_lock(&node).await,
        "the settings should not be rechecked on every request"
    );
    advance_one_minute().await;
    // This timeout is under a minute, so it's only met because we advanced the clock.
    assert_eventually(TEST_TIMEOUT / 2, async || !grants_lock(&node).await).await;
    let error = assert_misconfigured(&node).await;
    assert!(error.contains("volatile-lru"), "{error}");
}

each_adapter!(non_strict_node_tracks_eviction_policy_and_keeps_its_connection);
async fn non_strict_node_tracks_eviction_policy_and_keeps_its_connection(adapter: Adapter) {
    let options = Options::new().args(["--maxmemory", "100mb"]);
    let server = options.start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await && !reports_eviction(&node));
    let connection = server.connections().unwrap();
    for (policy, may_evict) in [("volatile-lru", true), ("noeviction", false)] {
        let command = ["CONFIG", "SET", "maxmemory-policy", policy];
        server.cmd::<()>(&command).unwrap();
        advance_one_minute().await;
        assert_eventually(TEST_TIMEOUT / 2, async || {
            grants_lock(&node).await != may_evict && reports_eviction(&node) == may_evict
        })
        .await;
        assert_eq!(server.connections().unwrap(), connection);
    }
}

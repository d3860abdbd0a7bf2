//! A cluster of three masters as one node.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use futures::{StreamExt, future::join_all};
use redlock_core::{
    Cache, CacheAge, CacheEntry, CacheLifetime, Delivery, FailureKind, Fence, KeyState, LockNode,
    Redlock, RestartPolicy, Vote,
};
use redlock_redis_rs::{Durability, RedisCache, RedisNode, redis::cluster::ClusterClient};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Cluster, Options, Server};
use tokio::time::timeout;

use crate::common::{HOUR, PATIENCE, RETURN, exists, patient, resource, token, ttl, until};

fn node(cluster: &Cluster) -> RedisNode {
    patient(RedisNode::cluster(cluster.urls()).unwrap())
}

/// A cluster whose masters keep serving when another master is down.
fn partial() -> Cluster {
    let options = Options::new().args(["--cluster-require-full-coverage", "no"]);
    Cluster::with(3, &options).unwrap()
}

/// The name of a resource that is stored on the master with this index.
fn name_on(cluster: &Cluster, place: usize) -> String {
    let names = (0..).map(|n| format!("name-{n}"));
    let mut there =
        names.filter(|name| cluster.owner(cluster.slot(name).unwrap()).unwrap() == place);
    there.next().unwrap()
}

async fn votes_on(node: &RedisNode, name: &str) -> bool {
    let (name, mine) = (resource(name), token("probe"));
    let granted = matches!(
        node.acquire(&name, &mine, ttl(HOUR)).await,
        Ok(Vote::Granted { .. })
    );
    granted && node.release(&name, &mine).await.is_ok()
}

#[tokio::test]
async fn each_master_counts_for_fencing_tokens() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    let mine = token("mine");
    for name in (0..3).map(|place| name_on(&cluster, place)) {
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
            assert_eq!(counts[1], counts[0] + 1);
        }
    }
}

#[tokio::test]
async fn a_borrowed_cluster_connection_supports_neither_a_quarantine_nor_durability() {
    let cluster = Cluster::start().unwrap();
    let client = ClusterClient::builder(cluster.urls()).connection_timeout(PATIENCE);
    let connection = client
        .build()
        .unwrap()
        .get_async_connection()
        .await
        .unwrap();
    let node = RedisNode::new(connection).unwrap();
    for error in [
        node.clone()
            .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
            .unwrap_err(),
        node.durable(Durability::replicated(1, PATIENCE))
            .unwrap_err(),
    ] {
        assert!(
            error.to_string().contains("use independent servers"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn locks_on_each_master_can_be_reset() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    let mine = token("mine");
    for name in (0..3).map(|place| resource(&name_on(&cluster, place))) {
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        assert_eq!(node.reset(&name).await.unwrap().as_ref(), Some(&mine));
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    }
}

#[tokio::test]
async fn all_keys_of_a_resource_share_a_slot_with_any_key_prefix() {
    let cluster = Cluster::start().unwrap();
    for prefix in ["app:", "{app}:", "a}"] {
        let builder = Redlock::builder().node(node(&cluster)).key_prefix(prefix);
        let redlock = builder
            .node_timeout(PATIENCE)
            .ttl(Duration::from_millis(HOUR));
        let redlock = redlock.build().unwrap();
        for name in ["r", "{r}", "a{r}b", "a}b", "{", "{}", "}{"] {
            let guard = redlock.lock(name).fenced().await.unwrap();
            assert!(redlock.is_locked(name).await.unwrap());
            assert!(guard.release().await.is_released());
        }
    }
}

#[tokio::test]
async fn resources_on_all_masters_can_be_locked() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    assert_eq!(
        node.label(),
        format!("cluster:127.0.0.1:{}", cluster[0].port())
    );
    let (mine, theirs) = (token("mine"), token("theirs"));
    let mut masters = HashSet::new();
    let start = Instant::now();
    for n in 0..200 {
        let name = format!("resource-{n}");
        masters.insert(cluster.owner(cluster.slot(&name).unwrap()).unwrap());
        let name = resource(&name);
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        for refused in [
            node.acquire(&name, &theirs, ttl(HOUR)).await.unwrap(),
            node.extend(&name, &theirs, ttl(HOUR)).await.unwrap(),
            node.release(&name, &theirs).await.unwrap(),
        ] {
            assert!(matches!(refused, Vote::Refused(_)), "{refused:?}");
        }
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert!(matches!(
            node.inspect(&name).await.unwrap(),
            KeyState::Held { .. }
        ));
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    }
    assert_eq!(masters.len(), 3);
    // The scripts were preloaded on every master, so no request had to fall back to `EVAL`.
    let scripts = cluster
        .iter()
        .map(|server| server.calls("eval").unwrap())
        .sum::<u64>();
    let checks = 3 * (1 + start.elapsed().as_secs() / 60);
    assert!(
        (3..=checks).contains(&scripts),
        "{scripts} scripts in {checks} checks of the servers"
    );
    assert_eq!(node.info().server_id(), None);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dead_master_affects_only_its_own_resources() {
    let mut cluster = partial();
    let node = node(&cluster);
    let (lost, kept) = (name_on(&cluster, 0), name_on(&cluster, 1));
    assert!(votes_on(&node, &lost).await && votes_on(&node, &kept).await);
    cluster[0].kill();
    let (name, mine) = (resource(&lost), token("mine"));
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    for _ in 0..50 {
        assert!(!votes_on(&node, &lost).await);
    }
    until(RETURN, || votes_on(&node, &kept)).await;
    cluster[0].restart().unwrap();
    // The server joins the cluster after two seconds.
    cluster.wait_until_ok().unwrap();
    until(RETURN, || votes_on(&node, &lost)).await;
}

#[tokio::test]
async fn a_master_that_hangs_affects_only_its_own_resources() {
    let cluster = partial();
    let node = node(&cluster).response_timeout(Duration::from_millis(100));
    let (lost, kept) = (name_on(&cluster, 0), name_on(&cluster, 1));
    for name in [&lost, &kept] {
        until(PATIENCE, || votes_on(&node, name)).await;
    }
    let before = cluster[0].calls("set").unwrap();
    cluster[0].stop();
    let (name, mine) = (resource(&lost), token("mine"));
    let late = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    assert_eq!(late.delivery(), Delivery::Unknown);
    let late = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    until(RETURN, || votes_on(&node, &kept)).await;
    cluster[0].cont();
    until(PATIENCE, async || node.inspect(&name).await.is_ok()).await;
    assert!(
        !exists(&cluster[0], &lost),
        "the release was carried out before its acquire"
    );
    assert_eq!(
        cluster[0].calls("set").unwrap(),
        before + 1,
        "a command was sent twice"
    );
}

#[tokio::test]
async fn one_reachable_server_is_enough_to_find_the_cluster() {
    let mut cluster = partial();
    let kept = name_on(&cluster, 1);
    // Otherwise, the last master stops serving ten seconds after it has lost the others.
    cluster[1]
        .cmd::<()>(&["CONFIG", "SET", "cluster-node-timeout", "600000"])
        .unwrap();
    cluster[0].kill();
    let node = node(&cluster);
    until(PATIENCE, || votes_on(&node, &kept)).await;
    cluster[2].stop();
    let node = RedisNode::cluster(cluster.urls()).unwrap();
    until(PATIENCE, || votes_on(&node, &kept)).await;
}

#[tokio::test]
async fn each_master_of_a_cluster_is_checked_for_eviction() {
    let cluster = Cluster::with(3, &Options::new().persistent()).unwrap();
    assert!(votes_on(&node(&cluster).strict(), "r").await);
    for setting in [["maxmemory", "100mb"], ["maxmemory-policy", "allkeys-lru"]] {
        cluster[2]
            .cmd::<()>(&["CONFIG", "SET", setting[0], setting[1]])
            .unwrap();
    }
    let (name, mine) = (resource("r"), token("mine"));
    let error = node(&cluster)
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
    let node = node(&cluster);
    assert!(votes_on(&node, "r").await && node.info().may_evict());
}

#[tokio::test]
async fn a_release_on_one_master_notifies_subscribers_on_all() {
    let cluster = Cluster::start().unwrap();
    // Each node subscribes on the first server that answers.
    let (holder, waiters) = (node(&cluster), [0, 1, 2].map(|_| node(&cluster)));
    let mut names: Vec<_> = (0..3).map(|place| name_on(&cluster, place)).collect();
    names.extend(["{a}b", "a}b{", "{}"].map(String::from));
    for name in names {
        let (name, mine) = (resource(&name), token("mine"));
        let subscribe = |node: &'_ RedisNode| {
            let (node, name) = (node.clone(), name.clone());
            async move { node.subscribe(&name).await.unwrap() }
        };
        let mut all = join_all(waiters.iter().map(subscribe)).await;
        holder.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        let reply = holder.release_and_notify(&name, &mine).await.unwrap();
        assert_eq!(reply, Vote::granted());
        for notifications in &mut all {
            let notification = timeout(PATIENCE, notifications.next())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(notification.next, None, "{name}");
        }
    }
}

#[tokio::test]
async fn subscriptions_continue_on_another_server() {
    let mut cluster = partial();
    let node = node(&cluster);
    let name = resource(&name_on(&cluster, 2));
    let mut notifications = node.subscribe(&name).await.unwrap();
    let has_subscriber = |place: usize| {
        let clients: String = cluster[place]
            .cmd(&["CLIENT", "LIST", "TYPE", "pubsub"])
            .unwrap();
        !clients.is_empty()
    };
    let place = (0..3).find(|place| has_subscriber(*place)).unwrap();
    cluster[place].kill();
    assert_eq!(timeout(PATIENCE, notifications.next()).await.unwrap(), None);
    until(RETURN, || async { node.subscribe(&name).await.is_ok() }).await;
}

#[tokio::test]
async fn a_server_without_cluster_support_is_rejected() {
    let server = Server::start().unwrap();
    let node = patient(RedisNode::cluster([server.url()]).unwrap());
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error.to_string().contains("cluster support disabled"),
        "{error}"
    );

    let error = RedisNode::cluster(["redis://:a@h", "redis://:b@h"])
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "url 2 differs from the first in more than host and port"
    );
    let error = RedisNode::cluster(["redis://a", "unix:///s"])
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("url 2 is that of a socket"), "{error}");
    let none: [&str; 0] = [];
    assert!(
        RedisNode::cluster(none)
            .unwrap_err()
            .to_string()
            .contains("at least one")
    );
}

#[tokio::test]
async fn values_are_cached_on_all_masters() {
    let cluster = Cluster::start().unwrap();
    let cache = RedisCache::on(node(&cluster));
    let freshness = CacheLifetime::new(PATIENCE, PATIENCE).unwrap();
    let mut owners = HashSet::new();
    for key in (0..30).flat_map(|n| [format!("k{n}"), format!("{{k{n}}}:more"), format!("}}k{n}")])
    {
        cache.write(&key, key.as_bytes(), freshness).await.unwrap();
        let cached = cache.read(&key).await.unwrap();
        let value = key.clone().into_bytes();
        assert_eq!(
            cached,
            Some(CacheEntry {
                value,
                age: CacheAge::Fresh
            })
        );
        owners.insert(
            cluster
                .owner(cluster.slot(&format!("redlocks:cache:{key}")).unwrap())
                .unwrap(),
        );
    }
    assert_eq!(owners.len(), 3);
}

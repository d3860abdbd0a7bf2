//! Verifies cluster URLs, and the errors for the wrong kind of URL, against a real Redis Cluster.

use futures::TryStreamExt;
use redlocks::{
    adapter::{FromUrl, NodeUrl, UrlProblem},
    fred::FredConnection,
    node::FailureKind,
    redis_rs::RedisConnection,
};
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Cluster, FakeReply, FakeServer, Options, Server},
};

use crate::managed::support::{assert_lock_cycle_works, cluster_url, redlock};

each_adapter!(
    #[ignore = "cluster"]
    cluster_url_reaches_all_masters,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn cluster_url_reaches_all_masters(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let redlock = redlock(adapter.open(&cluster_url(&cluster)));
    assert_lock_cycle_works(&redlock).await;
    let mut leases = Vec::new();
    for number in 0..30 {
        leases.push(
            redlock
                .lock(format!("r{number}"))
                .ttl(TEST_TIMEOUT)
                .await
                .unwrap()
                .into_lease(),
        );
    }
    assert!(
        cluster
            .iter()
            .all(|master| !master.keys().unwrap().is_empty())
    );
    let listed: Vec<_> = redlock.list("").unwrap().try_collect().await.unwrap();
    assert_eq!(listed.len(), leases.len());

    for name in ["prices", "{prices}", "}", "a{b"] {
        let lock = redlock.rw_lock(name);
        let writing = lock.write().await.unwrap();
        assert!(lock.try_read().await.unwrap().is_none(), "{name}");
        assert!(writing.release().await.is_released());
    }
}

each_adapter!(
    #[ignore = "cluster"]
    standalone_url_for_cluster_fails_for_every_resource,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn standalone_url_for_cluster_fails_for_every_resource(adapter: Adapter) {
    let options = Options::new().user("blind", "secret", ["~*", "&*", "+@all", "-info"]);
    let options = options.user("restricted", "secret", ["~r", "+@all", "-info"]);
    let cluster = Cluster::with(3, &options).unwrap();
    let suggested_url = format!("redis-cluster://127.0.0.1:{} ", cluster[0].port());
    let member = redlock(adapter.open(&cluster[0].url()));
    for number in 0..10 {
        let error = member.lock(format!("r{number}")).await.unwrap_err();
        assert!(error.to_string().contains(&suggested_url), "{error}");
    }
    let error = member
        .list("")
        .unwrap()
        .try_collect::<Vec<_>>()
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(cluster[0].calls("set").unwrap(), 0);

    let owner = cluster.owner(cluster.slot("r").unwrap()).unwrap();
    // If the ACL denies `INFO`, the connection check's probe keys reveal the cluster. If it denies
    // those too, the first redirection does, once the node may send an acquire.
    let open = |user, master: usize| adapter.open(&cluster[master].url_for(user).unwrap());
    let restricted = open("restricted", (owner + 1) % 3).allow_eviction();
    for member in [open("blind", owner), restricted].map(redlock) {
        let error = member.lock("r").await.unwrap_err();
        assert!(
            error.to_string().contains("redis-cluster://127.0.0.1:"),
            "{error}"
        );
    }
}

#[test]
fn cluster_without_seeds_is_rejected() {
    let url = NodeUrl::Cluster(Vec::new());
    let missing = Some(UrlProblem::Missing.into());
    assert_eq!(RedisConnection::connector(&url).err(), missing);
    assert_eq!(FredConnection::connector(&url).err(), missing);
}

each_adapter!(cluster_mode_proxy_is_accepted_if_it_serves_all_slots);
async fn cluster_mode_proxy_is_accepted_if_it_serves_all_slots(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = FakeServer::start(&server).unwrap();
    let info = b"$47\r\nredis_mode:cluster\r\nmaxmemory_policy:noeviction\r\n";
    proxy.set_reply("INFO", FakeReply::Bytes(info));
    assert_lock_cycle_works(&redlock(adapter.open(&proxy.url()))).await;

    proxy.set_reply(
        "PTTL",
        FakeReply::Bytes(b"-NOPERM no access to this key\r\n"),
    );
    let error = adapter.open(&proxy.url()).check().await.unwrap_err();
    assert!(error.to_string().contains("part of a cluster"), "{error}");
}

each_adapter!(
    #[ignore = "cluster"]
    cluster_auth_failure_is_permanent,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn cluster_auth_failure_is_permanent(adapter: Adapter) {
    let cluster = Cluster::with(1, &Options::new().password("right")).unwrap();
    let url = format!("redis-cluster://:wrong@127.0.0.1:{}", cluster[0].port());
    let error = adapter.open(&url).check().await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

//! Verifies that the URL alone selects Cluster, Sentinel or TLS, against real Redis deployments.

use std::fs;

use futures::TryStreamExt;
use redlocks::{
    Redlock,
    node::FailureKind,
    redis_rs::{
        RedisConfig, RedisNode,
        redis::{ClientTlsConfig, TlsCertificates},
    },
};
use redlocks_tests::{
    Adapter,
    adapter::{TEST_TIMEOUT, install_crypto_provider, with_test_timeouts},
    each_adapter,
    server::{Cluster, FakeReply, FakeServer, Options, Sentinel, Server},
};

use super::support::{cluster_url, redlock, sentinel_url};

/// Asserts that a lock/unlock cycle like the one in the README succeeds.
async fn assert_lock_cycle_works(redlock: &Redlock) {
    let guard = redlock
        .lock("nightly-report")
        .timeout(TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(guard.release().await.is_released());
}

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
    sentinel_url_reaches_master,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn sentinel_url_reaches_master(adapter: Adapter) {
    let servers = Options::new().password("master");
    let sentinels = Options::new().password("sentinel");
    let mut deployment = Sentinel::with(0, 1, &servers, &sentinels).unwrap();
    let url = sentinel_url(&mut deployment, ":master@") + "&sentinelPassword=sentinel";
    assert_lock_cycle_works(&redlock(adapter.open(&url))).await;
    assert!(deployment.master().unwrap().calls("set").unwrap() > 0);

    let sentinel = &deployment.sentinels()[0];
    let error = adapter.open(&sentinel.url()).check().await.unwrap_err();
    let suggested_url = format!(
        "redis-sentinel://127.0.0.1:{}?sentinelServiceName=",
        sentinel.port()
    );
    assert!(error.to_string().contains(&suggested_url), "{error}");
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
    // those too, the first redirection does.
    for (user, master) in [("blind", owner), ("restricted", (owner + 1) % 3)] {
        let member = redlock(adapter.open(&cluster[master].url_for(user).unwrap()));
        let error = member.lock("r").await.unwrap_err();
        assert!(
            error.to_string().contains("redis-cluster://127.0.0.1:"),
            "{error}"
        );
    }
}

each_adapter!(cluster_mode_proxy_is_accepted_if_it_serves_all_slots);
async fn cluster_mode_proxy_is_accepted_if_it_serves_all_slots(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = FakeServer::start(&server).unwrap();
    proxy.set_reply("INFO", FakeReply::Bytes(b"$18\r\nredis_mode:cluster\r\n"));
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

#[tokio::test]
async fn tls_works_with_private_ca_and_client_certificate() {
    install_crypto_provider();
    let server = Options::new()
        .tls()
        .args(["--tls-auth-clients", "yes"])
        .start()
        .unwrap();
    let certificate = fs::read(server.certificate().unwrap()).unwrap();
    let node = |url: &str, client_key: Option<Vec<u8>>| {
        let client_tls = client_key.map(|client_key| ClientTlsConfig {
            client_cert: certificate.clone(),
            client_key,
        });
        let certificates = TlsCertificates {
            client_tls,
            root_cert: Some(certificate.clone()),
        };
        RedisNode::new(RedisConfig::new(url).unwrap().certificates(certificates))
            .map(with_test_timeouts)
    };
    let key = fs::read(server.dir().join("key.pem")).unwrap();
    assert_lock_cycle_works(&redlock(node(&server.url(), Some(key)).unwrap())).await;

    node(&server.url(), None)
        .unwrap()
        .check()
        .await
        .unwrap_err();
    let error = Adapter::REDIS_RS
        .open(&server.url())
        .check()
        .await
        .unwrap_err();
    assert!(
        error.kind().is_permanent() && error.to_string().contains("certificate authority"),
        "{error}"
    );
    let error = node(&server.url(), Some(b"secret".to_vec())).unwrap_err();
    assert!(error.to_string().contains("not valid PEM"), "{error}");
    let error = node("redis://127.0.0.1", None).unwrap_err();
    assert!(error.to_string().contains("TLS is not enabled"), "{error}");
}

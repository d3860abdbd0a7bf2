//! Verifies `ServerCache` against a real Redis server.

use redlock_core::{Cache, CacheError, FailureKind, NodeError};
use redlocks::{adapter::ServerCache, redis_rs::RedisCache};
use redlocks_tests::{
    Adapter,
    adapter::{AnyConnection, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, assert_eventually, has_ttl, pttl, ttl};

fn cache(adapter: Adapter, server: &Server) -> ServerCache<AnyConnection> {
    ServerCache::from_node(adapter.node(server))
}

fn kind(error: &CacheError) -> FailureKind {
    error.cause().downcast_ref::<NodeError>().unwrap().kind()
}

each_adapter!(arbitrary_keys_and_values_round_trip);
async fn arbitrary_keys_and_values_round_trip(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    let large = vec![0xab; 3_000_000];
    let values: [&[u8]; 5] = [b"", b"value", b"\n1\n", b"\0\xff\r\n", &large];
    for key in ["k", "", "{tag}*?[x]", "\0\n", "ключ"] {
        assert_eq!(cache.read(key).await.unwrap(), None);
        for value in values {
            cache.write(key, value, ttl(HOUR)).await.unwrap();
            assert_eq!(cache.read(key).await.unwrap(), Some(value.to_vec()));
        }
    }
    // The cache creates no extra keys, and every key expires.
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 5);
    for key in server.cmd::<Vec<String>>(&["KEYS", "*"]).unwrap() {
        assert!(key.starts_with("redlocks:cache:"), "{key}");
        assert!(pttl(&server, &key) > 0, "{key}");
    }
}

each_adapter!(cached_value_expires);
async fn cached_value_expires(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    cache.write("k", b"v", ttl(HOUR)).await.unwrap();
    assert!(has_ttl(&server, "redlocks:cache:k", HOUR));
    cache.write("k", b"v", ttl(1)).await.unwrap();
    assert_eventually(TEST_TIMEOUT, async || {
        cache.read("k").await.unwrap().is_none()
    })
    .await;
}

each_adapter!(foreign_data_is_a_miss_or_an_error);
async fn foreign_data_is_a_miss_or_an_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    server
        .cmd::<()>(&["SET", "redlocks:cache:k", "theirs"])
        .unwrap();
    assert_eq!(cache.read("k").await.unwrap(), None);
    server
        .cmd::<u64>(&["LPUSH", "redlocks:cache:list", "theirs"])
        .unwrap();
    let error = cache.read("list").await.unwrap_err();
    assert_eq!(kind(&error), FailureKind::Misconfigured, "{error}");
    cache.write("list", b"v", ttl(HOUR)).await.unwrap();
    assert_eq!(cache.read("list").await.unwrap().unwrap(), b"v");
}

each_adapter!(cache_accepts_server_with_eviction_policy);
async fn cache_accepts_server_with_eviction_policy(adapter: Adapter) {
    let args = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Options::new().args(args).start().unwrap();
    let node = adapter.node(&server).strict();
    assert!(node.check().await.is_err());
    let cache = ServerCache::from_node(node);
    cache.write("k", b"v", ttl(HOUR)).await.unwrap();
    assert_eq!(cache.read("k").await.unwrap().unwrap(), b"v");
}

each_adapter!(cache_fails_while_server_is_down_then_reconnects);
async fn cache_fails_while_server_is_down_then_reconnects(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    cache.write("k", b"v", ttl(HOUR)).await.unwrap();
    server.kill();
    for error in [
        cache.read("k").await.unwrap_err(),
        cache.write("k", b"v", ttl(HOUR)).await.unwrap_err(),
    ] {
        let expected = [FailureKind::Closed, FailureKind::Unreachable];
        assert!(expected.contains(&kind(&error)), "{error}");
        assert!(
            error.to_string().starts_with("the cache failed: "),
            "{error}"
        );
    }
    server.restart().unwrap();
    assert_eventually(TEST_TIMEOUT, async || {
        cache.read("k").await.is_ok_and(|value| value.is_none())
    })
    .await;
}

each_adapter!(documented_acl_allows_caching);
async fn documented_acl_allows_caching(adapter: Adapter) {
    let rules = [
        "+get",
        "+pttl",
        "+set",
        "+eval",
        "+evalsha",
        "~redlocks:cache:*",
    ];
    let server = Options::new().user("u", "secret", rules).start().unwrap();
    let cache = ServerCache::from_node(adapter.open(&server.url_for("u").unwrap()));
    cache.write("k", b"v", ttl(HOUR)).await.unwrap();
    assert_eq!(cache.read("k").await.unwrap().unwrap(), b"v");
    let cache = RedisCache::open(server.url_for("u").unwrap()).unwrap();
    assert!(!format!("{cache:?}").contains("secret"), "{cache:?}");
}

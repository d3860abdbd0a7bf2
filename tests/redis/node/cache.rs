//! A server as a cache.

use std::time::Duration;

use redlock_core::{
    Cache, CacheAge, CacheEntry, CacheError, CacheLifetime, FailureKind, NodeError,
};
use redlocks::{adapter::ServerCache, redis_rs::RedisCache};
use redlocks_tests::{
    Adapter,
    adapter::{AnyConnection, PATIENCE},
    each_adapter,
    server::{Options, Server},
};

use crate::helpers::{HOUR, has_ttl, pttl, until};

fn cache(adapter: Adapter, server: &Server) -> ServerCache<AnyConnection> {
    ServerCache::on(adapter.node(server))
}

fn for_millis(fresh: u64, stale: u64) -> CacheLifetime {
    CacheLifetime::new(Duration::from_millis(fresh), Duration::from_millis(stale)).unwrap()
}

async fn age(cache: &ServerCache<AnyConnection>, key: &str) -> Option<CacheAge> {
    cache.read(key).await.unwrap().map(|cached| cached.age)
}

fn kind(error: &CacheError) -> FailureKind {
    error.cause().downcast_ref::<NodeError>().unwrap().kind()
}

each_adapter!(any_value_is_read_as_it_was_written);
async fn any_value_is_read_as_it_was_written(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    let large = vec![0xab; 3_000_000];
    let values: [&[u8]; 5] = [b"", b"value", b"\n1\n", b"\0\xff\r\n", &large];
    for key in ["k", "", "{tag}*?[x]", "\0\n", "ключ"] {
        assert_eq!(cache.read(key).await.unwrap(), None);
        for value in values {
            cache.write(key, value, for_millis(HOUR, 0)).await.unwrap();
            let expected = CacheEntry::new(value.to_vec(), CacheAge::Fresh);
            assert_eq!(cache.read(key).await.unwrap(), Some(expected));
        }
    }
    // There are no other keys, and all have an expiry.
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 5);
    for key in server.cmd::<Vec<String>>(&["KEYS", "*"]).unwrap() {
        assert!(key.starts_with("redlocks:cache:"), "{key}");
        assert!(pttl(&server, &key) > 0, "{key}");
    }
}

each_adapter!(a_value_becomes_stale_and_then_expires);
async fn a_value_becomes_stale_and_then_expires(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    cache
        .write("k", b"v", for_millis(HOUR, 2 * HOUR))
        .await
        .unwrap();
    let key = "redlocks:cache:k";
    assert!(has_ttl(&server, key, 3 * HOUR));
    assert_eq!(age(&cache, "k").await, Some(CacheAge::Fresh));
    // Shorten the TTL to simulate that one hour has passed, and then three.
    server
        .cmd::<u64>(&["PEXPIRE", key, &(2 * HOUR).to_string()])
        .unwrap();
    assert_eq!(age(&cache, "k").await, Some(CacheAge::Stale));
    server.cmd::<u64>(&["PEXPIRE", key, "0"]).unwrap();
    assert_eq!(age(&cache, "k").await, None);

    cache.write("k", b"v", for_millis(1, 0)).await.unwrap();
    until(PATIENCE, async || age(&cache, "k").await.is_none()).await;
    cache.write("k", b"v", for_millis(1, HOUR)).await.unwrap();
    until(PATIENCE, async || {
        age(&cache, "k").await == Some(CacheAge::Stale)
    })
    .await;
    // A value without an expiry is stale.
    server.cmd::<u64>(&["PERSIST", key]).unwrap();
    assert_eq!(age(&cache, "k").await, Some(CacheAge::Stale));
}

each_adapter!(foreign_data_is_missing_or_an_error);
async fn foreign_data_is_missing_or_an_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    server
        .cmd::<()>(&["SET", "redlocks:cache:k", "theirs"])
        .unwrap();
    assert_eq!(age(&cache, "k").await, None);
    server
        .cmd::<u64>(&["LPUSH", "redlocks:cache:list", "theirs"])
        .unwrap();
    let error = cache.read("list").await.unwrap_err();
    assert_eq!(kind(&error), FailureKind::Misconfigured, "{error}");
    cache
        .write("list", b"v", for_millis(HOUR, 0))
        .await
        .unwrap();
    assert_eq!(age(&cache, "list").await, Some(CacheAge::Fresh));
}

each_adapter!(a_server_that_evicts_keys_can_be_a_cache);
async fn a_server_that_evicts_keys_can_be_a_cache(adapter: Adapter) {
    let args = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Options::new().args(args).start().unwrap();
    let node = adapter.node(&server).strict();
    assert!(node.check().await.is_err());
    let cache = ServerCache::on(node);
    cache.write("k", b"v", for_millis(HOUR, 0)).await.unwrap();
    assert_eq!(age(&cache, "k").await, Some(CacheAge::Fresh));
}

each_adapter!(a_stopped_server_is_an_error);
async fn a_stopped_server_is_an_error(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let cache = cache(adapter, &server);
    cache.write("k", b"v", for_millis(HOUR, 0)).await.unwrap();
    server.kill();
    for error in [
        cache.read("k").await.unwrap_err(),
        cache
            .write("k", b"v", for_millis(HOUR, 0))
            .await
            .unwrap_err(),
    ] {
        let lost = [FailureKind::Closed, FailureKind::Unreachable];
        assert!(lost.contains(&kind(&error)), "{error}");
        assert!(
            error.to_string().starts_with("the cache failed: "),
            "{error}"
        );
    }
    server.restart().unwrap();
    until(PATIENCE, async || {
        cache.read("k").await.is_ok_and(|value| value.is_none())
    })
    .await;
}

each_adapter!(the_documented_permissions_are_sufficient);
async fn the_documented_permissions_are_sufficient(adapter: Adapter) {
    let may = [
        "+get",
        "+pttl",
        "+set",
        "+eval",
        "+evalsha",
        "~redlocks:cache:*",
    ];
    let server = Options::new().user("u", "secret", may).start().unwrap();
    let cache = ServerCache::on(adapter.open(&server.url_of("u").unwrap()));
    cache.write("k", b"v", for_millis(HOUR, 0)).await.unwrap();
    assert_eq!(age(&cache, "k").await, Some(CacheAge::Fresh));
    let cache = RedisCache::open(&server.url_of("u").unwrap()).unwrap();
    assert!(!format!("{cache:?}").contains("secret"), "{cache:?}");
}

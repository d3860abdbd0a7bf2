//! Verifies the key names that `docs/keys.md` documents as stable against real Redis
//! servers. Changing one would break mutual exclusion between client versions.

use std::time::{Duration, UNIX_EPOCH};

use redlocks::{Error, node::Token, redis_rs::RedisCache};
use redlocks_tests::server::Server;

use super::support::{LONG, client};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn locks_and_recipes_have_the_documented_keys() {
    let server = Server::start().unwrap();
    let redlock = client(&server.url());
    let _lock = redlock.lock("orders").fenced().await.unwrap();
    for name in ["{shop}:a", "a}b"] {
        redlock.lock(name).fenced().await.unwrap().release().await;
    }
    let _permit = redlock.semaphore("render", 1).try_acquire().await.unwrap();
    let job = redlock.once("report", "monday", HOUR);
    job.run(async |_| ()).await.unwrap();

    let cache = RedisCache::open(server.url()).unwrap();
    let value = redlock.get_or_compute(&cache, "rates", HOUR);
    let mut keys = Vec::new();
    let compute = async || {
        keys = server.keys().unwrap();
        Ok::<_, Error>("value".to_owned())
    };
    value.cache_timeout(LONG).run(compute).await.unwrap();
    assert_eq!(
        keys,
        [
            "orders",
            "rates#redlocks:compute",
            "redlocks:fence#{BFBI}a}b",
            "redlocks:fence:{orders}",
            "redlocks:fence={shop}:a",
            "render#redlocks:{37ec}permit:0",
            "report#redlocks:done:tick:monday",
        ]
    );
    let page = include_str!("../../../docs/keys.md");
    for key in keys {
        assert!(page.contains(&format!("| `{key}` |")), "{key}");
    }
}

#[tokio::test]
async fn writer_holds_all_32_reader_keys() {
    let server = Server::start().unwrap();
    let prices = client(&server.url()).rw_lock("prices");
    let _writer = prices.write().await.unwrap();
    let reader = |number| format!("prices#redlocks:{{d403}}reader:{number}");
    let mut expected: Vec<_> = (0..32).map(reader).collect();
    expected.sort();
    let mut keys = server.keys().unwrap();
    keys.retain(|key| !key.contains("rw-gate"));
    assert_eq!(keys, expected);
}

#[tokio::test]
async fn periodic_job_uses_documented_key_and_label() {
    let server = Server::start().unwrap();
    let job = client(&server.url()).once_per_tick("report", HOUR);
    let assert_keys = async |_| assert_eq!(server.keys().unwrap(), ["report"]);
    job.run(assert_keys).await.unwrap().unwrap();

    let keys = server.keys().unwrap();
    let value: String = server.cmd(&["GET", &keys[0]]).unwrap();
    let token = Token::from_bytes(value).unwrap();
    let (start, _host) = token.owner().unwrap().split_once(',').unwrap();
    let start: u64 = start.parse().unwrap();
    let now = UNIX_EPOCH.elapsed().unwrap();
    assert!(now.abs_diff(Duration::from_millis(start)) < HOUR, "{start}");
    let number = start / 1_800_000;
    assert_eq!(
        keys,
        [format!("report#redlocks:done:period:3600000:{number}")]
    );
}

#[tokio::test]
async fn names_and_ticks_cannot_forge_recipe_keys() {
    let server = Server::start().unwrap();
    let redlock = client(&server.url());
    let mark = "report#redlocks:done:tick:monday";
    for error in [
        redlock.lock(mark).await.unwrap_err(),
        redlock.once(mark, 1, HOUR).acquire().await.unwrap_err(),
        redlock.once("a", mark, HOUR).acquire().await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::Config(_)), "{error}");
        assert!(error.to_string().contains("is reserved"), "{error}");
    }
}

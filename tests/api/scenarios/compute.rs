//! `get_or_compute`.

use redlock_testkit::MemoryCache;
use redlocks::cache::{ComputeError, StoreResult, ValueSource};

use super::client::{Client, Nodes};

pub(crate) async fn a_computed_value_is_cached<C: Client>(nodes: &Nodes, client: &C) {
    let cache = MemoryCache::on_tokio();
    let first = client.get_or_compute(&cache, || {
        assert_eq!(
            nodes.count_keys("redlocks:compute:k"),
            3,
            "the lock must be held"
        );
        Ok("computed".to_owned())
    });
    let first = first.await.unwrap();
    assert!(
        matches!(first.source(), ValueSource::Computed(StoreResult::Yes)),
        "{first:?}"
    );
    assert_eq!(first.value(), "computed");
    client.settled().await;
    let calls = nodes.count_calls();
    let next = client
        .get_or_compute(&cache, || unreachable!("the value is cached"))
        .await
        .unwrap();
    assert!(matches!(next.source(), ValueSource::Cached), "{next:?}");
    assert_eq!(next.value(), "computed");
    assert_eq!(nodes.count_calls(), calls, "a cached value needs no lock");
    assert_eq!(nodes.count_keys("redlocks:compute:k"), 0);
}

pub(crate) async fn after_a_failure_the_next_caller_computes<C: Client>(nodes: &Nodes, client: &C) {
    let cache = MemoryCache::on_tokio();
    let failed = client.get_or_compute(&cache, || Err("out of paper")).await;
    assert!(
        matches!(failed, Err(ComputeError::Compute("out of paper"))),
        "{failed:?}"
    );
    client.settled().await;
    assert_eq!(
        (nodes.count_keys("redlocks:compute:k"), cache.writes()),
        (0, 0)
    );
    let next = client
        .get_or_compute(&cache, || Ok("printed".to_owned()))
        .await
        .unwrap();
    assert!(next.is_computed());
}

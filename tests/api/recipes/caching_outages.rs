//! `get_or_compute` when the cache or the nodes fail.

use std::pin::pin;

use futures::{FutureExt, future::join_all};
use redlock_testkit::{CacheFault, Fault, RequestKind};
use redlocks::{
    Error, Redlock, Retry,
    cache::{ComputeError, OnOutage, StoreResult, ValueSource},
};
use tokio::time::{Instant, advance, sleep};

use super::caching::{ComputeResult, RESOURCE, Setup, value};
use crate::support::{MS, SECOND};

#[tokio::test(start_paused = true)]
async fn a_stale_value_is_returned_during_an_outage_of_the_nodes() {
    let setup = Setup::new();
    setup.put("old", MS, 10 * SECOND).await;
    sleep(10 * MS).await;
    setup.nodes.memory(0).crash();
    setup.nodes.memory(1).crash();
    let stale = setup.get(setup.request().stale_for(SECOND)).await.unwrap();
    assert!(matches!(stale.source(), ValueSource::Stale), "{stale:?}");
    assert_eq!(setup.computed(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_value_is_returned_although_it_cannot_be_stored() {
    let setup = Setup::new();
    for fault in [CacheFault::Fail, CacheFault::Hang] {
        setup.cache.fault_writes(fault);
        let found = setup
            .get(setup.request().cache_timeout(50 * MS))
            .await
            .unwrap();
        assert!(
            matches!(
                found.source(),
                ValueSource::Computed(StoreResult::Failed(_))
            ),
            "{found:?}"
        );
    }
    assert_eq!(setup.computed(), 2);
    setup.assert_clean().await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_outage_is_an_error_or_every_caller_computes() {
    let setup = Setup::new();
    for fault in [CacheFault::Fail, CacheFault::Hang] {
        setup.cache.fault_reads(fault);
        let request = || setup.request().cache_timeout(50 * MS);
        let failed = setup.get(request()).await.unwrap_err();
        assert!(matches!(failed, ComputeError::Cache(_)), "{failed}");
        let before = (setup.computed(), setup.cache.writes());
        let start = Instant::now();
        let compute = || setup.get(request().on_cache_outage(OnOutage::Compute));
        let (one, two) = tokio::join!(compute(), compute());
        for found in [one.unwrap(), two.unwrap()] {
            assert!(
                matches!(
                    found.source(),
                    ValueSource::Unlocked(StoreResult::Failed(_))
                ),
                "{found:?}"
            );
        }
        assert_eq!(
            (setup.computed(), setup.cache.writes()),
            (before.0 + 2, before.1)
        );
        assert!(
            start.elapsed() < 200 * MS,
            "not concurrently: {:?}",
            start.elapsed()
        );
    }
    assert_eq!(setup.nodes.memory(0).calls().acquire, 0);
}

/// The cache fails between the two reads.
#[tokio::test(start_paused = true)]
async fn a_cache_outage_while_the_lock_is_held_releases_it() {
    for outage in [OnOutage::Fail, OnOutage::Compute] {
        let setup = Setup::new();
        for node in &setup.nodes.0 {
            node.rule(|_, _| Fault::DelayRequest(10 * MS));
        }
        let (got, ()) = tokio::join!(setup.get(setup.request().on_cache_outage(outage)), async {
            sleep(3 * MS).await;
            setup.cache.fault_reads(CacheFault::Fail);
        });
        assert_eq!(setup.cache.reads(), 2);
        match (outage, got) {
            (OnOutage::Fail, Err(ComputeError::Cache(_))) => assert_eq!(setup.computed(), 0),
            (OnOutage::Compute, Ok(found)) => {
                assert!(matches!(
                    found.source(),
                    ValueSource::Computed(StoreResult::Failed(_))
                ));
            }
            (_, other) => panic!("{other:?}"),
        }
        setup.assert_clean().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_outage_is_an_error_or_the_caller_computes_without_the_lock() {
    let setup = Setup::new();
    setup.nodes.memory(0).crash();
    setup.nodes.memory(1).hang();
    let failed = setup
        .get(setup.request().timeout(300 * MS))
        .await
        .unwrap_err();
    let ComputeError::Lock(Error::TimedOut { last, .. }) = failed else {
        panic!("{failed}")
    };
    assert!(matches!(*last, Error::Unavailable(_)), "{last}");
    assert_eq!(setup.computed(), 0);

    let start = Instant::now();
    let request = || {
        setup
            .request()
            .on_lock_outage(OnOutage::Compute)
            .timeout(60 * SECOND)
    };
    let found = setup.get(request()).await.unwrap();
    assert!(
        matches!(found.source(), ValueSource::Unlocked(StoreResult::Yes)),
        "{found:?}"
    );
    assert!(
        start.elapsed() < SECOND,
        "it must not wait after the first failed attempt: {:?}",
        start.elapsed()
    );
    let found = setup.get(request()).await.unwrap();
    assert!(matches!(found.source(), ValueSource::Cached), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_granted_too_late_counts_as_an_outage() {
    let setup = Setup::new();
    for node in 0..3 {
        setup
            .nodes
            .script(node, RequestKind::Acquire, Fault::DelayReply(10 * MS));
    }
    let request = setup
        .request()
        .on_lock_outage(OnOutage::Compute)
        .timeout(60 * SECOND);
    let mut found = pin!(setup.get(request));
    while setup.nodes.memory(0).calls().acquire == 0 {
        assert!((&mut found).now_or_never().is_none());
        advance(MS).await;
    }
    // The process is paused while the replies arrive.
    advance(2 * SECOND).await;
    let found = found.await.unwrap();
    assert!(
        matches!(found.source(), ValueSource::Unlocked(StoreResult::Yes)),
        "{found:?}"
    );
}

/// The only remaining node refuses all callers but one. They must not conclude that the lock is
/// held.
#[tokio::test(start_paused = true)]
async fn many_callers_compute_without_the_lock_during_an_outage() {
    let setup = Setup::new();
    setup.nodes.memory(0).crash();
    setup.nodes.memory(1).hang();
    let redlocks: Vec<Redlock> = (0..20).map(|_| setup.nodes.redlock()).collect();
    let start = Instant::now();
    let all = join_all(redlocks.iter().map(|redlock| {
        let request = setup.request_by(redlock).on_lock_outage(OnOutage::Compute);
        setup.get(request.timeout(60 * SECOND))
    }));
    assert!(all.await.iter().all(Result::is_ok));
    assert!(start.elapsed() < 3 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_held_lock_is_not_an_outage() {
    let setup = Setup::new();
    let request = || {
        setup
            .request()
            .on_lock_outage(OnOutage::Compute)
            .on_cache_outage(OnOutage::Compute)
    };
    let all: Vec<ComputeResult> = join_all((0..20).map(|_| setup.get(request()))).await;
    assert!(all.iter().all(|got| value(got) == "1"), "{all:?}");
    assert_eq!(setup.computed(), 1);

    setup.cache.forget("k");
    setup.nodes.occupy([0, 1, 2], RESOURCE, 60 * SECOND).await;
    let failed = setup.get(request().timeout(SECOND)).await.unwrap_err();
    assert!(
        matches!(failed, ComputeError::Lock(Error::TimedOut { .. })),
        "{failed}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_hanging_minority_causes_no_delay() {
    let setup = Setup::new();
    setup.nodes.script(0, RequestKind::Acquire, Fault::Hang);
    setup.nodes.memory(0).hang();
    let start = Instant::now();
    assert_eq!(value(&setup.get(setup.request()).await), "1");
    assert!(start.elapsed() < 150 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn settings_of_the_lock_are_kept() {
    let setup = Setup::new();
    setup.nodes.occupy([0, 1, 2], RESOURCE, 60 * SECOND).await;
    let start = Instant::now();
    let request = setup
        .request()
        .configure_lock(|lock| lock.timeout(200 * MS));
    let error = setup.get(request).await.unwrap_err();
    assert!(
        matches!(error, ComputeError::Lock(Error::TimedOut { .. })),
        "{error}"
    );
    assert_eq!(start.elapsed(), 200 * MS);

    // The outage is over before the second attempt.
    let setup = Setup::new();
    let retry = Retry::fixed(SECOND).jitter(0.0).unwrap();
    let request = setup.request().configure_lock(|lock| lock.retry(retry));
    (0..2).for_each(|node| setup.nodes.memory(node).crash());
    let restart = async {
        sleep(500 * MS).await;
        (0..2).for_each(|node| setup.nodes.memory(node).restart());
    };
    let request = request.on_lock_outage(OnOutage::Compute);
    let (result, ()) = futures::join!(setup.get(request), restart);
    let source = result.unwrap().source().clone();
    assert!(
        matches!(source, ValueSource::Computed(StoreResult::Yes)),
        "{source:?}"
    );
}

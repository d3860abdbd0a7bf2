//! Tests error handling in `get_or_compute` when the in-memory cache or lock nodes fail.

use anyhow::anyhow;
use redlock_testkit::{CacheFault, Fault, RequestKind};
use redlocks::{
    Error, Retry,
    cache::{CacheError, ComputeError},
};
use tokio::time::{Instant, sleep};

use super::caching::{RESOURCE, Setup, value};
use crate::support::{MS, SECOND};

#[tokio::test(start_paused = true)]
async fn value_is_returned_when_cache_write_fails() {
    let setup = Setup::new();
    for fault in [CacheFault::Fail, CacheFault::Hang] {
        setup.cache.fault_writes(fault);
        let found = setup
            .get(setup.request().cache_timeout(50 * MS))
            .await
            .unwrap();
        assert_eq!(found, setup.computed().to_string());
    }
    assert_eq!(setup.computed(), 2);
    setup.assert_clean().await;
}

#[tokio::test(start_paused = true)]
async fn cache_outage_is_an_error() {
    let setup = Setup::new();
    for fault in [CacheFault::Fail, CacheFault::Hang] {
        setup.cache.fault_reads(fault);
        let request = setup.request().cache_timeout(50 * MS);
        let failed = setup.get(request).await.unwrap_err();
        assert!(matches!(failed, ComputeError::Cache(_)), "{failed}");
    }
    assert_eq!(setup.computed(), 0);
    assert_eq!(setup.nodes.memory(0).calls().acquire, 0);
}

/// The lock is released if the cache fails between the initial read and the second one, made under
/// the lock.
#[tokio::test(start_paused = true)]
async fn cache_outage_releases_held_lock() {
    let setup = Setup::new();
    for node in &setup.nodes.0 {
        node.set_rule(|_, _| Fault::DelayRequest(10 * MS));
    }
    let (result, ()) = tokio::join!(setup.get(setup.request()), async {
        sleep(3 * MS).await;
        setup.cache.fault_reads(CacheFault::Fail);
    });
    assert_eq!(setup.cache.reads(), 2);
    assert!(matches!(result, Err(ComputeError::Cache(_))), "{result:?}");
    assert_eq!(setup.computed(), 0);
    setup.assert_clean().await;
}

#[tokio::test(start_paused = true)]
async fn notified_waiter_resumes_polling_if_cache_is_unresponsive() {
    let setup = Setup::new();
    // The minimum hold time keeps the waiter from acquiring the lock.
    let first = setup
        .request()
        .configure_lock(|lock| lock.min_hold(800 * MS));
    let waiter = setup.request().cache_timeout(MS);
    let outage = async {
        sleep(50 * MS).await;
        setup.cache.fault_reads(CacheFault::Hang);
        sleep(500 * MS).await;
        setup.cache.fault_reads(CacheFault::None);
    };
    let (first, waiter, ()) = tokio::join!(setup.get(first), setup.get(waiter), outage);
    assert_eq!((value(&first), value(&waiter)), ("1", "1"));
    assert!(setup.cache.reads() < 30, "{} reads", setup.cache.reads());
}

#[tokio::test(start_paused = true)]
async fn no_quorum_times_out_without_computing() {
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
}

#[tokio::test(start_paused = true)]
async fn unresponsive_minority_causes_no_delay() {
    let setup = Setup::new();
    setup.nodes.script(0, RequestKind::Acquire, Fault::Hang);
    setup.nodes.memory(0).hang();
    let start = Instant::now();
    assert_eq!(value(&setup.get(setup.request()).await), "1");
    assert!(start.elapsed() < 150 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn configure_lock_timeout_is_respected() {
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
}

#[tokio::test(start_paused = true)]
async fn caller_waits_out_brief_quorum_loss() {
    let setup = Setup::new();
    let request = setup
        .request()
        .configure_lock(|lock| lock.retry(Retry::fixed(SECOND)));
    (0..2).for_each(|node| setup.nodes.memory(node).crash());
    let restart = async {
        sleep(500 * MS).await;
        (0..2).for_each(|node| setup.nodes.memory(node).restart());
    };
    let start = Instant::now();
    let (result, ()) = futures::join!(setup.get(request), restart);
    assert_eq!(value(&result), "1");
    assert!(start.elapsed() > 500 * MS, "{:?}", start.elapsed());
    assert_eq!(setup.cached().await.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn error_chain_survives_conversion_to_anyhow() {
    let failure = || anyhow!("no such file").context("loading the rates");
    let setup = Setup::new();
    let request = setup.request();
    let failed = request.run(async || Err::<String, _>(failure())).await;
    let cache_error = ComputeError::Cache(CacheError::new(failure()));

    for error in [failed.unwrap_err(), cache_error] {
        let message = format!("{:#}", anyhow::Error::from(error));
        assert!(
            message.ends_with("loading the rates: no such file"),
            "{message}"
        );
    }
}

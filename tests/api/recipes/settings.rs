//! Verifies, on in-memory nodes, that builder settings don't break the locks that recipes use
//! internally.

use std::time::Duration;

use redlock_testkit::MemoryCache;
use redlocks::{Error, Redlock, RedlockBuilder, Renewal, Retry, settings::Drift};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::sleep;

use super::builder;
use crate::support::{MS, Nodes, SECOND};

/// Returns one `Redlock` per unusual setting, each with its own nodes.
fn redlocks() -> impl Iterator<Item = (&'static str, Redlock)> {
    type Setting = fn(RedlockBuilder) -> RedlockBuilder;
    let settings: [(&str, Setting); 11] = [
        ("max_hold", |builder| builder.max_hold(SECOND)),
        ("ttl", |builder| builder.ttl(3600 * SECOND)),
        ("node_timeout", |builder| {
            builder.ttl(60 * SECOND).node_timeout(20 * SECOND)
        }),
        ("drift", |builder| {
            builder
                .ttl(60 * SECOND)
                .drift(Drift::new(0.5, 5 * SECOND).unwrap())
        }),
        ("grace", |builder| builder.grace(60 * SECOND)),
        ("no renewal", |builder| builder.renewal(Renewal::off())),
        ("rare renewal", |builder| {
            builder
                .ttl(60 * SECOND)
                .renewal(Renewal::every(50 * SECOND))
        }),
        ("timeout", |builder| builder.timeout(Duration::ZERO)),
        ("retry", |builder| builder.retry(Retry::none())),
        ("owner", |builder| builder.owner("host")),
        ("key_prefix", |builder| builder.key_prefix("app:")),
    ];
    let build = |(name, set): (_, Setting)| (name, set(builder(&Nodes::new(3))).build().unwrap());
    settings.into_iter().map(build)
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_with_any_setting_and_window() {
    let mut failures = Vec::new();
    for (setting, redlock) in redlocks() {
        for window in [20 * MS, SECOND, 48 * 3600 * SECOND] {
            let once = redlock.once("job", window.as_millis(), window);
            let first = once.run(async |_| ()).await;
            sleep(window - MS).await;
            let results = (first, once.run(async |_| ()).await);
            if !matches!(results, (Ok(Some(())), Ok(None))) {
                failures.push(format!("{setting}, {window:?}: {results:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test(start_paused = true)]
async fn semaphore_rw_lock_and_get_or_compute_work_with_any_setting() {
    for (setting, redlock) in redlocks() {
        let recipes = async {
            for permit in redlock.semaphore("s", 3).acquire_many(3).await? {
                permit.release().await;
            }
            let lock = redlock.rw_lock("r");
            lock.write().await?.release().await;
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            lock.read().await?.release().await;
            let cache = MemoryCache::on_tokio();
            let compute = async || Ok::<_, Error>(String::new());
            redlock
                .get_or_compute(&cache, "k", 3600 * SECOND)
                .run(compute)
                .await?;
            anyhow::Ok(())
        };
        recipes
            .await
            .unwrap_or_else(|error| panic!("{setting}: {error}"));
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_caps_default_ttl_except_in_elections() {
    let nodes = Nodes::new(1);
    let plain = nodes.builder().build().unwrap();
    let limited = nodes.builder().max_hold(3 * SECOND).build().unwrap();
    for (guard, seconds) in [
        (plain.lock("a").max_hold(3 * SECOND).await, 3),
        (limited.lock("b").await, 3),
        (limited.lock("c").max_hold(60 * SECOND).await, 10),
        (limited.semaphore("s", 2).acquire().await, 3),
        (limited.rw_lock("r").write().await, 3),
    ] {
        assert_eq!(guard.unwrap().lease().ttl().get(), seconds * SECOND);
    }
    let leadership = limited.leader("l").spawn();
    let term = leadership.elected().await.unwrap();
    assert_eq!(term.as_ref().ttl().get(), 10 * SECOND);

    let error = plain.lock("d").max_hold(Duration::ZERO).await.unwrap_err();
    assert!(error.to_string().contains("maximum hold time"), "{error}");
}

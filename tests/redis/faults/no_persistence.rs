//! Verifies uptime tracking and the `NoPersistence` warning against real Redis servers. A volatile
//! server is one that loses its locks when it restarts.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use redlock_core::{LockNode, Observer, Redlock, RestartPolicy, Ttl, Warning};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, assert_eventually, grants_lock, load_quickly, start_loading, ttl};

/// An observer that records `NoPersistence` warnings.
#[derive(Debug, Default)]
struct WarningLog(Mutex<Vec<String>>);

impl Observer for WarningLog {
    fn warning(&self, warning: &Warning) {
        if matches!(warning, Warning::NoPersistence { .. }) {
            self.0.lock().unwrap().push(warning.to_string());
        }
    }
}

impl WarningLog {
    fn warnings(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

fn redlock(node: &AnyNode, ttl: Ttl) -> (Redlock, Arc<WarningLog>) {
    let log = Arc::new(WarningLog::default());
    let observer: Arc<dyn Observer> = Arc::<WarningLog>::clone(&log);
    let builder = Redlock::builder()
        .node(node.clone())
        .ttl(ttl.get())
        .observer(observer);
    (builder.node_timeout(ttl.get() / 2).build().unwrap(), log)
}

async fn lock(redlock: &Redlock) {
    redlock.lock("r").await.unwrap().release().await;
}

/// Acquires and releases a lock, retrying in case the TTL is too short for a loaded machine.
async fn lock_with_retries(redlock: &Redlock) {
    assert_eventually(TEST_TIMEOUT, async || {
        match redlock.lock("r").fenced().await {
            Ok(guard) => guard.release().await.is_released(),
            Err(_) => false,
        }
    })
    .await;
}

each_adapter!(newly_started_volatile_server_warns_each_observer_once);
async fn newly_started_volatile_server_warns_each_observer_once(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert_eq!(
        node.info().volatile_uptime(),
        None,
        "the uptime should be unknown until the node connects"
    );
    let (first, first_log) = redlock(&node, ttl(HOUR));
    lock(&first).await;
    lock(&first).await;
    let warnings = first_log.warnings();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].starts_with(node.label()), "{warnings:?}");
    assert!(
        warnings[0].contains("may keep working for its TTL (3600s)"),
        "{warnings:?}"
    );
    let (second, second_log) = redlock(&node, ttl(HOUR));
    lock(&second).await;
    assert_eq!(second_log.warnings().len(), 1);
    server.restart().unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&first).await;
    assert_eq!(first_log.warnings().len(), 1);
}

each_adapter!(volatile_server_restart_triggers_warning);
async fn volatile_server_restart_triggers_warning(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    let (redlock, log) = redlock(&node, ttl(2_000));
    assert!(grants_lock(&node).await);
    assert_eventually(TEST_TIMEOUT, || async {
        node.info().volatile_uptime().unwrap() > Duration::from_secs(2)
    })
    .await;
    lock_with_retries(&redlock).await;
    assert_eq!(log.warnings(), Vec::<String>::new());
    let restarted_at = Instant::now();
    server.restart().unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock_with_retries(&redlock).await;
    let uptime = node.info().volatile_uptime().unwrap();
    assert!(
        uptime <= restarted_at.elapsed(),
        "the restart should reset the uptime, got {uptime:?}"
    );
    // On a loaded machine, the uptime may already exceed the TTL.
    if uptime < Duration::from_secs(2) {
        assert_eq!(log.warnings().len(), 1);
    }
}

each_adapter!(persistent_and_quarantined_servers_cause_no_warning);
async fn persistent_and_quarantined_servers_cause_no_warning(adapter: Adapter) {
    let mut persistent = Options::new().persistent().start().unwrap();
    let rules = ["~*", "&*", "+@all", "-info"];
    let without_info = Options::new()
        .user("poor", "secret", rules)
        .start()
        .unwrap();
    let plain = Server::start().unwrap();
    let quarantined = adapter
        .node(&plain)
        .restart_policy(RestartPolicy::Quarantine {
            max_ttl: ttl(60_000),
        })
        .unwrap();
    quarantined.check().await.unwrap_err();
    assert_eq!(quarantined.info().volatile_uptime(), None);
    for node in [
        adapter.node(&persistent),
        adapter
            .open(&without_info.url_for("poor").unwrap())
            .allow_eviction(),
    ] {
        let (redlock, log) = redlock(&node, ttl(60_000));
        lock(&redlock).await;
        assert_eq!(
            (node.info().volatile_uptime(), log.warnings()),
            (None, vec![])
        );
    }
    let node = adapter.node(&persistent);
    let (redlock, log) = redlock(&node, ttl(60_000));
    lock(&redlock).await;
    persistent.restart().unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&redlock).await;
    assert_eq!(log.warnings(), Vec::<String>::new());
}

each_adapter!(server_loading_aof_causes_no_warning);
/// A server that's loading its append-only file (AOF) causes no warning, even though Redis reports
/// AOF as disabled during the load.
async fn server_loading_aof_causes_no_warning(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    let (redlock, log) = redlock(&node, ttl(HOUR));
    for _ in 0..3 {
        drop(redlock.lock("r").try_acquire().await);
        assert_eq!(node.info().volatile_uptime(), None);
    }
    load_quickly(&server);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&redlock).await;
    assert_eq!(
        (node.info().volatile_uptime(), log.warnings()),
        (None, vec![])
    );
}

each_adapter!(uptime_is_not_queried_per_lock);
async fn uptime_is_not_queried_per_lock(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let (redlock, _) = redlock(&node, ttl(60_000));
    lock(&redlock).await;
    let started = Instant::now();
    let before = server.calls("info").unwrap();
    for _ in 0..200 {
        lock(&redlock).await;
    }
    // Reading the statistics adds one `INFO` call itself.
    let calls = server.calls("info").unwrap() - before - 1;
    // Heartbeats use `INFO` too, but their number depends on the time and not on the locks.
    let heartbeats = 2 + started.elapsed().as_millis() / 100;
    assert!(u128::from(calls) <= heartbeats, "{calls} `INFO` calls");
}

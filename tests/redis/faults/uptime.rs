//! The uptime of servers that forget locks when they restart.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{LockNode, Observer, Redlock, RestartPolicy, Ttl, Warning};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, grants_lock, load_quickly, start_loading, ttl, until};

/// Records the warnings about servers that forget locks.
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

/// Acquires and releases with a TTL that may be too short for a busy machine.
async fn lock_with_retries(redlock: &Redlock) {
    until(TEST_TIMEOUT, async || {
        match redlock.lock("r").fenced().await {
            Ok(guard) => guard.release().await.is_released(),
            Err(_) => false,
        }
    })
    .await;
}

each_adapter!(each_observer_is_warned_once_of_a_new_volatile_server);
async fn each_observer_is_warned_once_of_a_new_volatile_server(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert_eq!(
        node.info().volatile_uptime(),
        None,
        "the node is not connected"
    );
    let (first, first_log) = redlock(&node, ttl(HOUR));
    lock(&first).await;
    lock(&first).await;
    let warnings = first_log.warnings();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].starts_with(node.label()), "{warnings:?}");
    assert!(
        warnings[0].contains("locks with a TTL of 3600s may have two holders"),
        "{warnings:?}"
    );
    let (second, second_log) = redlock(&node, ttl(HOUR));
    lock(&second).await;
    assert_eq!(second_log.warnings().len(), 1);
    server.restart().unwrap();
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&first).await;
    assert_eq!(first_log.warnings().len(), 1);
}

each_adapter!(a_volatile_server_causes_a_warning_after_its_restart);
async fn a_volatile_server_causes_a_warning_after_its_restart(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    let (redlock, log) = redlock(&node, ttl(2_000));
    assert!(grants_lock(&node).await);
    until(TEST_TIMEOUT, || async {
        node.info().volatile_uptime().unwrap() > Duration::from_secs(2)
    })
    .await;
    lock_with_retries(&redlock).await;
    assert_eq!(log.warnings(), Vec::<String>::new());
    server.restart().unwrap();
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock_with_retries(&redlock).await;
    // On a busy machine, the restart may no longer be recent.
    if node.info().volatile_uptime().unwrap() < Duration::from_secs(2) {
        assert_eq!(log.warnings().len(), 1);
    }
}

each_adapter!(persistent_and_quarantined_servers_cause_no_warning);
async fn persistent_and_quarantined_servers_cause_no_warning(adapter: Adapter) {
    let mut persistent = Options::new().persistent().start().unwrap();
    let rules = ["~*", "&*", "+@all", "-info"];
    let silent = Options::new()
        .user("poor", "secret", rules)
        .start()
        .unwrap();
    let plain = Server::start().unwrap();
    let cautious = adapter
        .node(&plain)
        .restart_policy(RestartPolicy::Quarantine {
            max_ttl: ttl(60_000),
        })
        .unwrap();
    cautious.check().await.unwrap_err();
    assert_eq!(cautious.info().volatile_uptime(), None);
    for node in [
        adapter.node(&persistent),
        adapter.open(&silent.url_for("poor").unwrap()),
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
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&redlock).await;
    assert_eq!(log.warnings(), Vec::<String>::new());
}

each_adapter!(a_server_that_is_loading_its_file_causes_no_warning);
/// While Redis loads its append-only file, it reports that the file is disabled.
async fn a_server_that_is_loading_its_file_causes_no_warning(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    let (redlock, log) = redlock(&node, ttl(HOUR));
    for _ in 0..3 {
        drop(redlock.lock("r").try_acquire().await);
        assert_eq!(node.info().volatile_uptime(), None);
    }
    load_quickly(&server);
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    lock(&redlock).await;
    assert_eq!(
        (node.info().volatile_uptime(), log.warnings()),
        (None, vec![])
    );
}

each_adapter!(the_uptime_is_not_read_for_each_lock);
async fn the_uptime_is_not_read_for_each_lock(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let (redlock, _) = redlock(&node, ttl(60_000));
    lock(&redlock).await;
    let asked = server.calls("info").unwrap();
    for _ in 0..10 {
        lock(&redlock).await;
    }
    // Reading the statistics adds one `INFO` call itself.
    assert_eq!(server.calls("info").unwrap(), asked + 1);
}

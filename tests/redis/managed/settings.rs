//! Verifies the warnings and errors for real Redis servers that evict keys or disable a command.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redlocks::{
    Error, Redlock,
    node::{FailureKind, NodeError},
};
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Options, Server},
    timeouts::wait_until,
};
use tokio::time::timeout;

use super::support::{Warnings, redlock};

fn evicting_server() -> Server {
    let settings = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
    Options::new().persistent().args(settings).start().unwrap()
}

/// Captures a `tracing` subscriber's output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn evicting_server_warns_once_if_eviction_is_allowed() {
    let server = evicting_server();
    let log = Log::default();
    let writer = log.clone();
    // Install the subscriber globally, or a thread without one could disable the warning for every
    // thread.
    tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .init();
    let redlock = redlocks::open(server.url() + "?allow_eviction=true").unwrap();
    for _ in 0..3 {
        redlock
            .lock("nightly-report")
            .timeout(TEST_TIMEOUT)
            .await
            .unwrap()
            .release()
            .await;
    }
    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let label = format!("127.0.0.1:{} ", server.port());
    let lines: Vec<_> = log.lines().filter(|line| line.contains(&label)).collect();
    assert_eq!(lines.len(), 1, "{log}");
    let remedy =
        "maxmemory-policy to noeviction, or if it is also a cache, keep locks on another server";
    assert!(
        lines[0].contains("WARN") && lines[0].ends_with(remedy),
        "{log}"
    );
}

each_adapter!(
    eviction_policy_change_warns_after_reconnect,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn eviction_policy_change_warns_after_reconnect(adapter: Adapter) {
    let server = Options::new().persistent().start().unwrap();
    let warnings = Arc::<Warnings>::default();
    let builder = Redlock::builder()
        .node(adapter.open(&server.url()))
        .observer(Arc::clone(&warnings));
    let guard = builder
        .build()
        .unwrap()
        .lock("r")
        .ttl(TEST_TIMEOUT)
        .timeout(TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(warnings.all().is_empty());
    for (name, value) in [("maxmemory", "100mb"), ("maxmemory-policy", "volatile-lru")] {
        server.cmd::<()>(&["CONFIG", "SET", name, value]).unwrap();
    }
    // Force a reconnect, since the node checks the settings on every new connection.
    server
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    wait_until("the lock is extended", async || {
        guard.extend(TEST_TIMEOUT).await.is_ok()
    })
    .await;
    assert_eq!(warnings.all().len(), 1);
}

each_adapter!(
    strict_election_fails_on_evicting_server,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn strict_election_fails_on_evicting_server(adapter: Adapter) {
    let server = evicting_server();
    let error = election_error(&redlock(adapter.open(&server.url()).strict())).await;
    assert!(
        error.to_string().contains("volatile-lru: set noeviction"),
        "{error}"
    );
}

each_adapter!(
    only_unfenced_locks_work_without_time_command,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn only_unfenced_locks_work_without_time_command(adapter: Adapter) {
    let server = Options::new()
        .args(["--rename-command", "time", "other"])
        .start()
        .unwrap();
    let redlock = redlock(adapter.open(&server.url()));
    for error in [
        redlock.lock("r").fenced().await.unwrap_err(),
        election_error(&redlock).await,
    ] {
        let kind = error.report().unwrap().nodes()[0]
            .error()
            .map(NodeError::kind);
        assert_eq!(kind, Some(FailureKind::Unsupported), "{error}");
        assert!(
            error.to_string().contains("need TIME in scripts"),
            "{error}"
        );
    }
    assert_eq!(server.keys().unwrap(), [""; 0]);
    let guard = redlock.lock("r").await.unwrap();
    guard.extend(Duration::from_secs(60)).await.unwrap();
    assert!(guard.release().await.is_released());
}

/// Runs an election and returns its error. The error must be permanent, because elections retry
/// transient errors indefinitely.
async fn election_error(redlock: &Redlock) -> Error {
    let election = redlock.leader("scheduler");
    let elected = election.run(async |_| panic!("unexpectedly elected leader"));
    timeout(TEST_TIMEOUT, elected).await.unwrap().unwrap_err()
}

//! Verifies quorum loss, recovery and cleanup while real Redis servers hang, crash and restart.

use std::time::{Duration, Instant};

use futures::FutureExt;
use redlocks::{Error, ReleaseOutcome, node::FailureKind};
use redlocks_tests::{FLUSH_TIMEOUT, server::Server};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS, NODE_TIMEOUT, count_keys, five_servers},
};

also_with_mixed_libraries!(minority_crash_is_tolerated_and_quorum_loss_is_reported);
async fn minority_crash_is_tolerated_and_quorum_loss_is_reported(libraries: Libraries) {
    let mut servers = five_servers();
    let redlock = libraries.redlock(&servers);
    redlock.lock("r").await.unwrap().release().await;
    servers[1].kill();
    servers[3].kill();
    let guard = redlock.lock("r").await.unwrap();
    guard.extend(LONG).await.unwrap();
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Released);

    servers[4].kill();
    // The first attempt sees a closed connection. Only later ones see "connection refused".
    let refused = |error: &Error| error.to_string().matches("refused").count() == 3;
    let deadline = Instant::now() + LONG;
    let mut attempts = 0;
    let (error, elapsed) = loop {
        // Use a fresh name, because the previous attempt's keys are deleted in the background.
        attempts += 1;
        let start = Instant::now();
        let error = redlock
            .lock(format!("r{attempts}"))
            .try_acquire()
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
        if refused(&error) || start > deadline {
            break (error, start.elapsed());
        }
        tokio::time::sleep(10 * MS).await;
    };
    assert!(
        elapsed < NODE_TIMEOUT,
        "refused connections must not cause a delay: {elapsed:?}"
    );
    let report = error.report().unwrap();
    for (node, server) in report.nodes().iter().zip(&*servers) {
        let is_dead = [1, 3, 4]
            .map(|dead| servers[dead].port())
            .contains(&server.port());
        let kind = node.error().map(redlocks::node::NodeError::kind);
        assert_eq!(kind, is_dead.then_some(FailureKind::Unreachable), "{error}");
    }
    assert!(refused(&error), "{error}");

    servers[1].restart().unwrap();
    let guard = redlock.lock("r").timeout(LONG).await.unwrap();
    guard.release().await;
    servers[3].restart().unwrap();
    servers[4].restart().unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(
    no_quorum_is_reported_after_node_timeout,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn no_quorum_is_reported_after_node_timeout(libraries: Libraries) {
    let servers = five_servers();
    let builder = libraries.builder(servers.iter().map(Server::url));
    let redlock = builder.node_timeout(900 * MS).build().unwrap();
    redlock.lock("r").await.unwrap().release().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for hung in [0, 2, 4] {
        servers[hung].suspend();
    }
    let start = Instant::now();
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    let elapsed = start.elapsed();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    let timed_out = error.to_string().matches("timed out after 900 ms").count();
    assert_eq!(timed_out, 3, "{error}");
    // The connections have a much longer timeout, which the attempt must not wait for.
    assert!(elapsed < NODE_TIMEOUT / 2, "{elapsed:?}");
    for hung in [0, 2, 4] {
        servers[hung].resume();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(servers_demoted_to_replicas_do_not_vote);
async fn servers_demoted_to_replicas_do_not_vote(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    for replica in [0, 2, 3] {
        servers[replica]
            .cmd::<()>(&["REPLICAOF", "127.0.0.1", "1"])
            .unwrap();
    }
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(
        error.to_string().matches("the server is a replica").count(),
        3,
        "{error}"
    );
    for kind in [0, 2, 3].map(|replica| {
        error.report().unwrap().nodes()[replica]
            .error()
            .unwrap()
            .kind()
    }) {
        assert_eq!(kind, FailureKind::Rejected);
    }
    for replica in [0, 2, 3] {
        servers[replica]
            .cmd::<()>(&["REPLICAOF", "NO", "ONE"])
            .unwrap();
    }
    let acquired = redlock.lock("r").timeout(LONG).await;
    assert!(acquired.unwrap().release().await.is_released());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(servers_down_at_startup_are_used_once_they_recover);
async fn servers_down_at_startup_are_used_once_they_recover(libraries: Libraries) {
    let mut servers = five_servers();
    for down in [0, 1, 2] {
        servers[down].kill();
    }
    let redlock = libraries.redlock(&servers);
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    for back in [0, 1, 2] {
        servers[back].restart().unwrap();
    }
    let guard = redlock.lock("r").timeout(LONG).await.unwrap();
    assert!(guard.release().await.is_released());
}

also_with_mixed_libraries!(
    cancelled_attempts_leave_no_key,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn cancelled_attempts_leave_no_key(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    redlock.lock("warm").await.unwrap().release().await;
    for round in 0..400_u32 {
        let lock = redlock.lock(format!("r{round}"));
        let attempt = async {
            let guard = lock.clone().await.unwrap();
            guard.extend(LONG).await.unwrap();
            guard.release().await;
        };
        // Sweep the cancellation point from before the first byte to after the last.
        tokio::select! {
            () = attempt => {}
            () = tokio::time::sleep(Duration::from_micros(u64::from(round) * 5)) => {}
        }
        // Also cancel an attempt after exactly one poll.
        let once = redlock.lock(format!("once{round}"));
        drop(once.clone().into_future().now_or_never());
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(same_server_under_two_addresses_is_rejected);
async fn same_server_under_two_addresses_is_rejected(libraries: Libraries) {
    let server = Server::start().unwrap();
    let other = Server::start().unwrap();
    let urls = [
        format!("redis://127.0.0.1:{}", server.port()),
        format!("redis://localhost:{}", server.port()),
        other.url(),
    ];
    let redlock = libraries.open(urls);
    // The duplicate is only detected once both nodes have connected.
    let error = loop {
        match redlock.lock("r").try_acquire().await {
            Err(Error::Config(error)) => break error,
            other => drop(other),
        }
    };
    assert!(error.to_string().contains("are the same server"), "{error}");
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&[server, other]), 0);
}

//! Servers that hang, die and come back.

use std::time::{Duration, Instant};

use futures::FutureExt;
use redlocks::{Error, ReleaseOutcome, node::FailureKind};
use redlocks_tests::{FLUSH_TIMEOUT, server::Server};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS, NODE_TIMEOUT, count_keys, five},
};

also_with_mixed_libraries!(two_of_five_servers_may_die_and_three_are_reported_in_the_error);
async fn two_of_five_servers_may_die_and_three_are_reported_in_the_error(libraries: Libraries) {
    let mut servers = five();
    let redlock = libraries.redlock(&servers);
    redlock.lock("r").await.unwrap().release().await;
    servers[1].kill();
    servers[3].kill();
    let guard = redlock.lock("r").await.unwrap();
    guard.extend(LONG).await.unwrap();
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Released);

    servers[4].kill();
    // In the first attempt, the connection ends. Later, new connections are refused.
    let refused = |error: &Error| error.to_string().matches("refused").count() == 3;
    let deadline = Instant::now() + LONG;
    let mut attempts = 0;
    let (error, took) = loop {
        // A new name each time, because the keys of the last attempt are deleted in the background.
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
        took < NODE_TIMEOUT,
        "refused connections must not cause a delay: {took:?}"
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
    three_hanging_servers_are_reported_after_the_node_timeout,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn three_hanging_servers_are_reported_after_the_node_timeout(libraries: Libraries) {
    let servers = five();
    let builder = libraries.builder(servers.iter().map(Server::url));
    let redlock = builder.node_timeout(900 * MS).build().unwrap();
    redlock.lock("r").await.unwrap().release().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for hung in [0, 2, 4] {
        servers[hung].stop();
    }
    let start = Instant::now();
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    let took = start.elapsed();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    let silent = error.to_string().matches("timed out after 900 ms").count();
    assert_eq!(silent, 3, "{error}");
    // The connections have a much longer timeout, which the attempt must not wait for.
    assert!(took < NODE_TIMEOUT / 2, "{took:?}");
    for hung in [0, 2, 4] {
        servers[hung].resume();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(servers_that_have_become_replicas_do_not_vote);
async fn servers_that_have_become_replicas_do_not_vote(libraries: Libraries) {
    let servers = five();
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

also_with_mixed_libraries!(servers_that_were_down_at_the_start_are_used_later);
async fn servers_that_were_down_at_the_start_are_used_later(libraries: Libraries) {
    let mut servers = five();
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
    let servers = five();
    let redlock = libraries.redlock(&servers);
    redlock.lock("warm").await.unwrap().release().await;
    for round in 0..400_u32 {
        let lock = redlock.lock(format!("r{round}"));
        let attempt = async {
            let guard = lock.clone().await.unwrap();
            guard.extend(LONG).await.unwrap();
            guard.release().await;
        };
        // The time of the cancellation varies from before the first byte to after the last.
        tokio::select! {
            () = attempt => {}
            () = tokio::time::sleep(Duration::from_micros(u64::from(round) * 5)) => {}
        }
        // This one is polled exactly once.
        let once = redlock.lock(format!("once{round}"));
        drop(once.clone().into_future().now_or_never());
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(a_server_with_two_addresses_is_rejected);
async fn a_server_with_two_addresses_is_rejected(libraries: Libraries) {
    let server = Server::start().unwrap();
    let other = Server::start().unwrap();
    let urls = [
        format!("redis://127.0.0.1:{}", server.port()),
        format!("redis://localhost:{}", server.port()),
        other.url(),
    ];
    let redlock = libraries.open(urls);
    // The error appears when both nodes are connected.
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

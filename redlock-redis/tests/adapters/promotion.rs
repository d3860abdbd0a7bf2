//! Locks that are lost in a failover. Each adapter includes this test in a module with a function
//! `node`.

use std::time::{Duration, Instant};

use redlock_core::{FailureKind, RestartPolicy, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Sentinel, Server};
use tokio::task::spawn_blocking;

use super::node;
use crate::common::{PATIENCE, exists, resource, token, ttl, until};

/// The promoted replica is missing two locks. Without a quarantine, another client acquires the
/// first lock immediately. With a quarantine, the second lock is only granted after its TTL.
#[tokio::test]
#[ignore = "slow"]
async fn with_a_quarantine_a_promoted_replica_waits_for_lost_locks() {
    let deployment = spawn_blocking(|| Sentinel::start(1, 3).unwrap())
        .await
        .unwrap();
    let max_ttl = ttl(5_000);
    let policy = RestartPolicy::Quarantine { max_ttl };
    let (trusting, cautious) = (
        node(&deployment),
        node(&deployment).restart_policy(policy).unwrap(),
    );
    until(PATIENCE, async || cautious.check().await.is_ok()).await;

    let [given, kept] = ["given", "kept"].map(resource);
    let (mine, theirs) = (token("mine"), token("theirs"));
    let taken = Instant::now();
    for (node, name) in [(&trusting, &given), (&cautious, &kept)] {
        until(PATIENCE, async || {
            node.acquire(name, &mine, max_ttl).await.is_ok()
        })
        .await;
    }
    let deployment = spawn_blocking(move || {
        let mut deployment = deployment;
        delete_on_replica(&deployment.servers()[1], &["given", "kept"]);
        deployment.fail_over().unwrap();
        deployment
    });
    let mut deployment = deployment.await.unwrap();
    assert!(deployment.servers()[1].port() == deployment.master().unwrap().port());

    let granted = async || {
        matches!(
            trusting.acquire(&given, &theirs, max_ttl).await,
            Ok(Vote::Granted { .. })
        )
    };
    until(PATIENCE, granted).await;
    let mut quarantined = 0;
    loop {
        match cautious.acquire(&kept, &theirs, max_ttl).await {
            Ok(vote) => {
                assert_eq!(vote, Vote::granted());
                break;
            }
            Err(error) if error.kind() == FailureKind::Quarantined => {
                quarantined += 1;
            }
            // The node has not found the new master yet.
            Err(_) => {}
        }
        assert!(taken.elapsed() < 2 * PATIENCE, "the node does not vote");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let took = taken.elapsed();
    assert!(took >= max_ttl.get(), "granted again after {took:?}");
    assert!(quarantined > 0, "the server was not in quarantine");
}

/// Deletes keys on a replica, as if its connection to the master had ended earlier.
fn delete_on_replica(replica: &Server, keys: &[&str]) {
    replica
        .cmd::<()>(&["CONFIG", "SET", "replica-read-only", "no"])
        .unwrap();
    for key in keys {
        let since = Instant::now();
        while !exists(replica, key) {
            assert!(since.elapsed() < PATIENCE, "{key} was not replicated");
            std::thread::sleep(Duration::from_millis(5));
        }
        replica.cmd::<u64>(&["DEL", key]).unwrap();
    }
}

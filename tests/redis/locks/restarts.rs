//! Verifies the restart policies against real Redis servers that lose their data while a lock is
//! held.

use std::time::Duration;

use futures::future::join_all;
use redlocks::{
    Redlock, Renewal,
    node::{FailureKind, NodeError, Ttl},
    redis_rs::RedisNode,
    settings::RestartPolicy,
};
use redlocks_tests::server::{Server, Servers};

use super::{
    libraries::redis_node,
    support::{LONG, MS},
};

fn node(url: &str, policy: RestartPolicy) -> RedisNode {
    redis_node(url).restart_policy(policy).unwrap()
}

fn client(urls: [String; 3], policy: RestartPolicy, ttl: Duration) -> Redlock {
    let nodes = urls.map(|url| node(&url, policy));
    let builder = Redlock::builder().nodes(nodes);
    builder
        .ttl(ttl)
        .renewal(Renewal::off())
        .node_timeout(1000 * MS)
        .build()
        .unwrap()
}

/// Waits until every server is ready to vote.
async fn wait_until_ready(servers: &[Server], policy: RestartPolicy) {
    // A server's quarantine starts with its first request, so contact them all concurrently.
    let wait = async |server: &Server| {
        let node = node(&server.url(), policy);
        while let Err(error) = node.check().await {
            let kinds = [
                FailureKind::Quarantined,
                FailureKind::Unreachable,
                FailureKind::Closed,
            ];
            assert!(kinds.contains(&error.kind()), "{error}");
            tokio::time::sleep(error.quarantine().unwrap_or(20 * MS)).await;
        }
    };
    join_all(servers.iter().map(wait)).await;
}

/// What another client observed while a lock was held.
#[derive(Debug, Default)]
struct Observed {
    /// Whether both clients held the lock at the same time.
    overlap: bool,
    /// How many attempts failed with a server in quarantine.
    quarantines: u32,
}

/// Acquires a lock on two of three servers and restarts one of the two with data loss, then has
/// another client compete for the lock.
async fn restart_while_locked(policy: RestartPolicy, ttl: Duration) -> Observed {
    let mut servers = Servers::start(3).unwrap();
    let [first, second, third] = [0, 1, 2].map(|index: usize| servers[index].url());
    // The holder cannot reach the first server.
    let unreachable = "redis://127.0.0.1:1".to_owned();
    let holder = client([unreachable, second.clone(), third.clone()], policy, ttl);
    let other = client([first, second, third], policy, ttl);
    wait_until_ready(&servers, policy).await;
    let held = holder.lock("r").timeout(LONG).await.unwrap();
    servers[1].kill();
    tokio::task::block_in_place(|| servers[1].restart()).unwrap();
    let mut observed = Observed::default();
    // The first few attempts may fail on the closed connection.
    while held.is_valid() && !observed.overlap {
        // Use a zero timeout for a single attempt, because whether `try_acquire` returns a report
        // depends on the order of the responses.
        match other.lock("r").timeout(Duration::ZERO).await {
            Ok(second_guard) => {
                observed.overlap = held.is_valid() && second_guard.is_valid();
                second_guard.release().await;
            }
            Err(error) => {
                let restarted = error.report().unwrap().nodes()[1]
                    .error()
                    .map(NodeError::kind);
                observed.quarantines += u32::from(restarted == Some(FailureKind::Quarantined));
                tokio::time::sleep(20 * MS).await;
            }
        }
    }
    held.release().await;
    observed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trust_policy_breaks_mutual_exclusion_after_data_loss() {
    let observed = restart_while_locked(RestartPolicy::Trust, LONG).await;
    assert!(observed.overlap, "{observed:?}");
}

/// Quarantining a server that lost its data keeps a second client from acquiring a held lock. The
/// conformance suite also checks that a quarantined node grants nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn quarantine_preserves_mutual_exclusion_after_data_loss() {
    // On a loaded machine, a short TTL can expire before the other client reaches the restarted
    // server.
    for ttl in [3, 12, 48].map(Duration::from_secs) {
        let policy = RestartPolicy::Quarantine {
            max_ttl: Ttl::new(ttl).unwrap(),
        };
        let observed = restart_while_locked(policy, ttl).await;
        assert!(!observed.overlap, "{observed:?}");
        if observed.quarantines > 0 {
            return;
        }
    }
    panic!("no attempt saw a quarantined server");
}

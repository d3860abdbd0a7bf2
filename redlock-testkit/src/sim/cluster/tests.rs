//! Verifies how the simulated network delays, drops, duplicates and reorders requests to an in-
//! memory node.

use std::time::Duration;

use redlock_core::{
    Delivery, FailureKind, LockNode, NodeError, Resource, RestartPolicy, Token, Ttl, Vote,
};

use super::*;
use crate::NodeExt;

const MS: Duration = Duration::from_millis(1);

struct LinkTest {
    sim: SimRuntime,
    cluster: SimCluster,
    link: SimLink,
    resource: Resource,
}

fn fixture(network: Network) -> LinkTest {
    let sim = SimRuntime::new(5);
    let cluster = SimCluster::new(&sim, 1);
    cluster.network(network);
    let link = cluster.links().remove(0);
    let resource = Resource::new("r").unwrap();
    LinkTest {
        sim,
        cluster,
        link,
        resource,
    }
}

fn token(name: &str) -> Token {
    Token::from_bytes(name.as_bytes()).unwrap()
}

impl LinkTest {
    /// Sends an acquire request, returning `None` if there's no response within a second.
    fn acquire(&self, name: &str) -> Option<Result<Vote, NodeError>> {
        let token = token(name);
        let ttl = Ttl::new(10_000 * MS).unwrap();
        let call = std::pin::pin!(self.link.acquire(&self.resource, &token, ttl));
        let timeout = std::pin::pin!(self.sim.sleep(1000 * MS));
        match self.sim.block_on(futures::future::select(call, timeout)) {
            futures::future::Either::Left((result, _)) => Some(result),
            futures::future::Either::Right(_) => None,
        }
    }

    fn tokens(&self) -> Vec<Token> {
        self.cluster.nodes()[0]
            .keys()
            .into_iter()
            .map(|key| key.token)
            .collect()
    }
}

#[test]
fn latency_applies_to_requests_and_replies() {
    let fixture = fixture(Network {
        min_latency: 2 * MS,
        max_latency: 3 * MS,
        ..Network::default()
    });
    let start = fixture.sim.now();
    assert_eq!(fixture.acquire("a").unwrap().unwrap(), Vote::granted());
    let elapsed = fixture.sim.now().duration_since(start);
    assert!(
        elapsed >= 4 * MS && elapsed <= 6 * MS + Duration::from_micros(1),
        "{elapsed:?}"
    );
}

#[test]
fn dropped_request_is_not_executed_and_dropped_reply_leaves_a_key() {
    for (blackhole, name) in [(0.0, "closed"), (1.0, "blackholed")] {
        let drop_request = Network {
            drop_request: 1.0,
            blackhole,
            ..Network::default()
        };
        let drop_reply = Network {
            drop_reply: 1.0,
            blackhole,
            ..Network::default()
        };
        for (network, keys) in [(drop_request, 0), (drop_reply, 1)] {
            let fixture = fixture(network);
            match fixture.acquire(name) {
                Some(result) => {
                    let failure = result.unwrap_err();
                    assert_eq!(failure.kind(), FailureKind::Closed);
                    assert_eq!(failure.delivery(), Delivery::Unknown);
                }
                None => assert_eq!(name, "blackholed"),
            }
            assert_eq!(fixture.tokens().len(), keys, "{name}");
        }
    }
}

#[test]
fn cancelled_call_still_delivers_request() {
    let fixture = fixture(Network::default());
    let a = token("a");
    let ttl = Ttl::new(10_000 * MS).unwrap();
    let call = fixture.link.acquire(&fixture.resource, &a, ttl);
    assert!(futures::FutureExt::now_or_never(call).is_none());
    assert!(fixture.tokens().is_empty());
    fixture.sim.advance(MS);
    assert_eq!(fixture.tokens(), [a]);
}

#[test]
fn call_can_fail_before_its_request_arrives() {
    let fixture = fixture(Network {
        close_early: 1.0,
        min_latency: 5 * MS,
        max_latency: 10 * MS,
        ..Network::default()
    });
    fixture.acquire("a").unwrap().unwrap_err();
    assert!(fixture.tokens().is_empty());
    fixture.sim.advance(10 * MS);
    assert_eq!(fixture.tokens(), [token("a")]);
}

/// Returns whether a release ever overtakes the preceding acquire over many attempts.
fn overtakes(connections: usize) -> bool {
    (0..100).any(|_| {
        let fixture = fixture(Network {
            connections,
            ..Network::default()
        });
        let a = token("a");
        let ttl = Ttl::new(10_000 * MS).unwrap();
        for _ in 0..20 {
            let acquire = fixture.link.acquire(&fixture.resource, &a, ttl);
            let release = fixture.link.release(&fixture.resource, &a);
            fixture
                .sim
                .block_on(async { futures::join!(acquire, release) })
                .0
                .unwrap();
            if !fixture.tokens().is_empty() {
                return true;
            }
        }
        false
    })
}

#[test]
fn messages_are_reordered_only_across_connections() {
    assert!(!overtakes(1));
    assert!(overtakes(2));
}

#[test]
fn duplicated_request_is_delivered_twice() {
    let fixture = fixture(Network {
        duplicate: 1.0,
        ..Network::default()
    });
    fixture.acquire("a").unwrap().unwrap();
    fixture.sim.run_until_idle();
    assert_eq!(fixture.cluster.nodes()[0].calls().acquire, 2);
}

#[test]
fn crashed_node_refuses_or_closes_connections() {
    let fixture = fixture(Network::default());
    fixture.cluster.nodes()[0].crash();
    let mut found = [false, false];
    for _ in 0..50 {
        let error = fixture.acquire("a").unwrap().unwrap_err();
        match (error.kind(), error.delivery()) {
            (FailureKind::Unreachable, Delivery::NotSent) => found[0] = true,
            (FailureKind::Closed, Delivery::Unknown) => found[1] = true,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(found, [true, true]);
    fixture.cluster.heal();
    fixture.sim.advance(RestartPolicy::HEAD_START);
    fixture.acquire("a").unwrap().unwrap();
}

#[test]
fn partitioned_link_is_unresponsive_until_healed() {
    let fixture = fixture(Network::default());
    fixture.link.partition();
    assert!(fixture.acquire("a").is_none());
    assert!(fixture.tokens().is_empty());
    fixture.link.heal();
    fixture.acquire("a").unwrap().unwrap();
    assert_eq!(fixture.link.label(), "node-1");
    assert_eq!(
        fixture.link.info().server_id(),
        fixture.cluster.nodes()[0].info().server_id()
    );
}

//! Verifies subscriptions and notification delivery over the simulated network.

use std::time::Duration;

use futures::{FutureExt, StreamExt, stream::BoxStream};
use redlock_core::{
    Capability, FailureKind, LockNode, NodeError, Operation, Request, Ticket, Token, Ttl, Vote,
};

use super::*;
use crate::{MemoryNode, Network, NodeExt, SimCluster, SimLink, SimRuntime};

const MS: Duration = Duration::from_millis(1);

struct SubscriptionTest {
    sim: SimRuntime,
    cluster: SimCluster,
    link: SimLink,
    orders: Resource,
}

fn fixture(seed: u64) -> SubscriptionTest {
    let sim = SimRuntime::new(seed);
    let cluster = SimCluster::new(&sim, 1);
    let link = cluster.links().remove(0);
    SubscriptionTest {
        sim,
        cluster,
        link,
        orders: Resource::new("orders").unwrap(),
    }
}

impl SubscriptionTest {
    fn node(&self) -> &MemoryNode {
        &self.cluster.nodes()[0]
    }

    fn try_subscribe(&self, link: &SimLink) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.sim.block_on(link.subscribe_to(&self.orders, None))
    }

    fn subscribe(&self) -> BoxStream<'static, Notification> {
        self.try_subscribe(&self.link).unwrap()
    }

    /// Acquires and releases the lock directly on the node, bypassing the network. Returns the
    /// expected notification, which is unique to `token`.
    fn acquire_and_release(&self, token: &str) -> Notification {
        let token = Token::from_bytes(token.as_bytes()).unwrap();
        let ticket = Ticket::after(token.fingerprint().bits() >> 16, 0, MS);
        let ttl = Ttl::new(1_000 * MS).unwrap();
        for operation in [
            Operation::Acquire { ttl, fence: None },
            Operation::Release { notify: true },
        ] {
            let request = Request::new(&self.orders, token.clone(), operation);
            let request = request.with_ticket(ticket);
            let reply = self.node().call(&request).now_or_never().unwrap();
            assert_eq!(reply.unwrap().vote, Vote::granted());
        }
        self.node().clear_queue(&self.orders);
        Notification::new(Some(ticket))
    }

    /// Returns the notifications that arrive within a second and whether the stream has closed.
    fn read(&self, stream: &mut BoxStream<'static, Notification>) -> (Vec<Notification>, bool) {
        self.sim.advance(1_000 * MS);
        let mut notifications = Vec::new();
        loop {
            match stream.next().now_or_never() {
                Some(Some(notification)) => notifications.push(notification),
                Some(None) => return (notifications, true),
                None => return (notifications, false),
            }
        }
    }
}

#[test]
fn latency_applies_to_notifications() {
    let fixture = fixture(1);
    let slow = Network {
        min_latency: 5 * MS,
        max_latency: 9 * MS,
        ..Network::default()
    };
    fixture.cluster.network(slow);
    let mut stream = fixture.subscribe();
    let start = fixture.sim.now();
    let notification = fixture.acquire_and_release("t");
    assert_eq!(fixture.sim.block_on(stream.next()), Some(notification));
    let elapsed = fixture.sim.now().duration_since(start);
    assert!(elapsed >= 5 * MS && elapsed <= 9 * MS, "{elapsed:?}");
}

#[test]
fn subscribe_and_notify_go_through_network() {
    let fixture = fixture(2);
    let mut stream = fixture.subscribe();
    let token = Token::from_bytes(*b"t").unwrap();
    let ttl = Ttl::new(1_000 * MS).unwrap();
    fixture
        .sim
        .block_on(fixture.link.acquire(&fixture.orders, &token, ttl))
        .unwrap();
    let release = fixture.link.release_and_notify(&fixture.orders, &token);
    let reply = fixture.sim.block_on(release).unwrap();
    assert_eq!(reply, Vote::granted());
    assert_eq!(
        fixture.read(&mut stream),
        (vec![Notification::default()], false)
    );

    fixture.cluster.network(Network {
        drop_request: 1.0,
        ..Network::default()
    });
    assert_eq!(
        fixture.try_subscribe(&fixture.link).err().unwrap().kind(),
        FailureKind::Closed
    );
    fixture.cluster.network(Network::default());
    fixture.node().forbid_notifications();
    let forbidden = fixture.try_subscribe(&fixture.link).err().unwrap();
    assert_eq!(
        forbidden.kind(),
        FailureKind::Misconfigured,
        "should not be reported as a closed connection"
    );
    fixture.node().disable(Capability::Notifications);
    assert!(!fixture.link.info().supports(Capability::Notifications));
}

#[test]
fn notifications_are_dropped_and_duplicated_as_configured() {
    let fixture = fixture(3);
    let mut stream = fixture.subscribe();
    for (drop_notification, duplicate_notification, times) in
        [(1.0, 1.0, 0), (0.0, 1.0, 2), (0.0, 0.0, 1)]
    {
        let network = Network {
            drop_notification,
            duplicate_notification,
            ..Network::default()
        };
        fixture.cluster.network(network);
        let notification = fixture.acquire_and_release("t");
        assert_eq!(
            fixture.read(&mut stream),
            (vec![notification; times], false)
        );
    }
}

#[test]
fn notifications_are_reordered_only_across_connections() {
    let overtakes = |connections| {
        (0..50).any(|seed| {
            let fixture = fixture(seed);
            fixture.cluster.network(Network {
                connections,
                ..Network::default()
            });
            let mut stream = fixture.subscribe();
            let sent = [
                fixture.acquire_and_release("t"),
                fixture.acquire_and_release("u"),
                fixture.acquire_and_release("v"),
            ];
            let (mut read, _) = fixture.read(&mut stream);
            let in_order = read == sent;
            read.sort_by_key(|notification| sent.iter().position(|sent| sent == notification));
            assert_eq!(read, sent);
            !in_order
        })
    };
    assert!(!overtakes(1));
    assert!(overtakes(3));
}

#[test]
fn disconnect_closes_all_streams_on_link() {
    for by_network in [false, true] {
        let fixture = fixture(4);
        let other = fixture.cluster.links().remove(0);
        let mut streams = [fixture.subscribe(), fixture.subscribe()];
        let mut others = fixture.try_subscribe(&other).unwrap();
        if by_network {
            fixture.cluster.network(Network {
                close_subscriptions: 1.0,
                ..Network::default()
            });
            fixture.acquire_and_release("t");
            assert!(
                fixture.read(&mut others).1,
                "the other link was also notified, so its connection should close"
            );
            fixture.cluster.network(Network::default());
        } else {
            fixture.link.close_subscriptions();
            fixture.sim.advance(1_000 * MS);
            let notification = fixture.acquire_and_release("t");
            assert_eq!(fixture.read(&mut others), (vec![notification], false));
        }
        for stream in &mut streams {
            assert_eq!(fixture.read(stream), (vec![], true));
        }
        let left = usize::from(!by_network);
        assert_eq!(fixture.node().subscription_count(&fixture.orders), left);
        let mut again = fixture.subscribe();
        let notification = fixture.acquire_and_release("t");
        assert_eq!(fixture.read(&mut again), (vec![notification], false));
    }
}

#[test]
fn streams_end_when_the_node_crashes_or_notifications_are_forbidden() {
    let end: [fn(&MemoryNode); 3] = [
        MemoryNode::crash,
        MemoryNode::close_subscriptions,
        MemoryNode::forbid_notifications,
    ];
    for end in end {
        for partitioned in [false, true] {
            let fixture = fixture(5);
            let mut stream = fixture.subscribe();
            if partitioned {
                fixture.link.partition();
            }
            end(fixture.node());
            assert!(
                stream.next().now_or_never().is_none(),
                "the disconnect should take time to arrive"
            );
            assert_eq!(fixture.read(&mut stream), (vec![], true));
        }
    }
}

#[test]
fn partitioned_link_drops_notifications_until_healed() {
    let fixture = fixture(6);
    let mut stream = fixture.subscribe();
    fixture.link.partition();
    fixture.acquire_and_release("t");
    assert_eq!(fixture.read(&mut stream), (vec![], false));
    fixture.link.heal();
    let notification = fixture.acquire_and_release("t");
    assert_eq!(fixture.read(&mut stream), (vec![notification], false));
}

#[test]
fn cancelled_subscribe_leaves_no_subscription() {
    for seed in 0..200 {
        let fixture = fixture(seed);
        let unreliable = Network {
            duplicate: 0.5,
            drop_reply: 0.3,
            connections: 3,
            ..Network::default()
        };
        fixture.cluster.network(unreliable);
        let timeout = fixture.sim.random().between(Duration::ZERO, 3 * MS);
        let timeout = std::pin::pin!(fixture.sim.sleep(timeout));
        let subscribe = fixture.link.subscribe_to(&fixture.orders, None);
        drop(
            fixture
                .sim
                .block_on(futures::future::select(subscribe, timeout)),
        );
        fixture.sim.run_until_idle();
        assert_eq!(
            fixture.node().subscription_count(&fixture.orders),
            0,
            "seed {seed}"
        );
    }
}

#[test]
fn seed_determines_which_notifications_arrive() {
    let run = |seed| {
        let fixture = fixture(seed);
        let unreliable = Network {
            drop_notification: 0.3,
            duplicate_notification: 0.3,
            close_subscriptions: 0.05,
            connections: 2,
            ..Network::default()
        };
        fixture.cluster.network(unreliable);
        let mut stream = fixture.subscribe();
        for number in 0..30 {
            let _ = fixture.acquire_and_release(&format!("{number}"));
        }
        (fixture.read(&mut stream), fixture.sim.log_hash())
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

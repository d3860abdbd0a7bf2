//! Verifies `MemoryNode`'s subscriptions and release notifications, including injected faults.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, stream::BoxStream};
use redlock_core::{
    Capability, Delivery, FailureKind, NodeError, Notification, Resource, RestartPolicy, Token,
    Ttl, Vote,
};

use crate::{
    MemoryNode, NodeExt, SimRuntime,
    notifications::{NotificationBuffer, NotificationSink, SinkHandle},
};

struct NotificationTest {
    node: MemoryNode,
    orders: Resource,
    token: Token,
}

fn fixture() -> NotificationTest {
    NotificationTest {
        node: MemoryNode::new("a", SimRuntime::new(0).to_runtime()),
        orders: Resource::new("orders").unwrap(),
        token: Token::from_bytes(*b"t").unwrap(),
    }
}

/// Returns the buffered notifications and whether the stream has closed.
fn drain(stream: &mut BoxStream<'static, Notification>) -> (Vec<Notification>, bool) {
    let mut notifications = Vec::new();
    loop {
        match stream.next().now_or_never() {
            Some(Some(notification)) => notifications.push(notification),
            Some(None) => return (notifications, true),
            None => return (notifications, false),
        }
    }
}

impl NotificationTest {
    fn try_subscribe(&self) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.node
            .subscribe_to(&self.orders, None)
            .now_or_never()
            .unwrap()
    }

    fn subscribe(&self) -> BoxStream<'static, Notification> {
        self.try_subscribe().unwrap()
    }

    fn notify(&self) -> Result<(), NodeError> {
        self.node.notify(&self.orders).now_or_never().unwrap()
    }

    fn acquire(&self) {
        let ttl = Ttl::new(Duration::from_secs(10)).unwrap();
        let vote = self
            .node
            .acquire(&self.orders, &self.token, ttl)
            .now_or_never()
            .unwrap();
        assert_eq!(vote.unwrap(), Vote::granted());
    }

    fn release(&self) -> Vote {
        let release = self.node.release_and_notify(&self.orders, &self.token);
        release.now_or_never().unwrap().unwrap()
    }

    fn acquire_and_release(&self) -> Vote {
        self.acquire();
        self.release()
    }
}

/// The notification that a release sends when the queue is empty.
const FREE: Notification = Notification::new(None);

#[test]
fn only_granted_release_with_notify_sends_notification() {
    let fixture = fixture();
    let mut stream = fixture.subscribe();
    fixture.acquire();
    fixture
        .node
        .release(&fixture.orders, &fixture.token)
        .now_or_never()
        .unwrap()
        .unwrap();
    fixture.acquire();
    let other = Token::from_bytes(*b"u").unwrap();
    let refused = fixture
        .node
        .release_and_notify(&fixture.orders, &other)
        .now_or_never();
    let remaining = Some(Duration::from_secs(10));
    let vote = Vote::held_by(fixture.token.fingerprint(), remaining);
    assert_eq!(refused.unwrap().unwrap(), vote);
    fixture.node.evict(&fixture.orders);
    assert_eq!(drain(&mut stream), (vec![], false));
    fixture.notify().unwrap();
    let notification = FREE;
    assert_eq!(drain(&mut stream), (vec![notification], false));
    let calls = fixture.node.calls();
    assert_eq!((calls.subscribe, calls.release), (1, 3));
    assert_eq!(calls.total(), 7);
}

#[test]
fn crash_or_disconnect_ends_streams_after_unread_notifications() {
    let end: [fn(&MemoryNode); 2] = [MemoryNode::crash, MemoryNode::close_subscriptions];
    for end in end {
        let fixture = fixture();
        fixture.node.restart_policy(RestartPolicy::Trust);
        let mut stream = fixture.subscribe();
        fixture.acquire_and_release();
        end(&fixture.node);
        assert_eq!(fixture.node.subscription_count(&fixture.orders), 0);
        fixture.node.restart();
        let mut later = fixture.subscribe();
        assert_eq!(fixture.acquire_and_release(), Vote::granted());
        assert_eq!(drain(&mut stream), (vec![FREE], true));
        assert_eq!(drain(&mut later), (vec![FREE], false));
    }
}

#[test]
fn subscribing_to_a_crashed_node_fails() {
    let fixture = fixture();
    fixture.node.crash();
    let error = fixture.try_subscribe().err().unwrap();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Unreachable, Delivery::NotSent)
    );
}

#[test]
fn hung_node_subscribes_on_resume_unless_cancelled() {
    let fixture = fixture();
    fixture.node.hang();
    let mut waiting = fixture.node.subscribe_to(&fixture.orders, None);
    let mut dropped = fixture.node.subscribe_to(&fixture.orders, None);
    assert!((&mut waiting).now_or_never().is_none());
    assert!((&mut dropped).now_or_never().is_none());
    drop(dropped);
    fixture.node.resume();
    assert_eq!(
        fixture.node.calls().subscribe,
        2,
        "both requests should reach the node"
    );
    assert_eq!(fixture.node.subscription_count(&fixture.orders), 1);
    let mut stream = waiting.now_or_never().unwrap().unwrap();
    fixture.acquire();
    fixture.node.hang();
    let mut release = pin!(
        fixture
            .node
            .release_and_notify(&fixture.orders, &fixture.token)
    );
    assert!(release.as_mut().now_or_never().is_none());
    assert_eq!(drain(&mut stream), (vec![], false));
    fixture.node.resume();
    assert_eq!(drain(&mut stream), (vec![FREE], false));
}

#[test]
fn release_succeeds_when_notifications_are_forbidden() {
    let fixture = fixture();
    let mut stream = fixture.subscribe();
    fixture.node.forbid_notifications();
    assert_eq!(drain(&mut stream), (vec![], true));
    let refused = fixture.try_subscribe().err().unwrap();
    assert_eq!(
        (refused.kind(), refused.delivery()),
        (FailureKind::Misconfigured, Delivery::Refused)
    );
    assert_eq!(fixture.acquire_and_release(), Vote::granted());
    assert!(fixture.node.keys().is_empty());
    fixture.node.allow_notifications();
    let mut stream = fixture.subscribe();
    fixture.acquire_and_release();
    assert_eq!(drain(&mut stream), (vec![FREE], false));
}

#[test]
fn disabling_notifications_ends_all_streams() {
    let fixture = fixture();
    let streams = [fixture.subscribe(), fixture.subscribe()];
    drop(fixture.subscribe());
    assert_eq!(fixture.node.subscription_count(&fixture.orders), 2);
    fixture.node.disable(Capability::Notifications);
    for mut stream in streams {
        assert_eq!(drain(&mut stream), (vec![], true));
    }
}

#[test]
fn notifications_can_be_dropped_duplicated_and_held_back() {
    let fixture = fixture();
    let mut stream = fixture.subscribe();
    let notification = FREE;
    fixture.node.drop_notifications(2);
    fixture.node.duplicate_notifications(1);
    for expected in [0, 0, 2, 1] {
        assert_eq!(
            fixture.acquire_and_release(),
            Vote::granted(),
            "the reply should be unaffected"
        );
        assert_eq!(drain(&mut stream), (vec![notification; expected], false));
    }
    fixture.node.hold_notifications();
    fixture.acquire_and_release();
    fixture.notify().unwrap();
    fixture.node.hold_notifications();
    assert_eq!(drain(&mut stream), (vec![], false));
    fixture.node.deliver_notifications();
    let second = FREE;
    assert_eq!(drain(&mut stream), (vec![notification, second], false));
    fixture.acquire_and_release();
    assert_eq!(drain(&mut stream), (vec![notification], false));
    fixture.node.hold_notifications();
    fixture.acquire_and_release();
    fixture.node.close_subscriptions();
    fixture.node.deliver_notifications();
    assert_eq!(
        drain(&mut stream),
        (vec![], true),
        "held notifications should be lost on disconnect"
    );
}

#[test]
fn subscribe_is_idempotent_and_ignores_dropped_subscriber() {
    let fixture = fixture();
    let sink: Arc<dyn NotificationSink> = Arc::new(NotificationBuffer::default());
    let handle = SinkHandle::new(&sink);
    let subscribe = || {
        let call = fixture
            .node
            .add_subscriber(&fixture.orders, None, handle.clone());
        call.now_or_never().unwrap().unwrap();
        fixture.node.subscription_count(&fixture.orders)
    };
    assert_eq!([subscribe(), subscribe()], [1, 1]);
    fixture.node.unsubscribe(&fixture.orders, &handle);
    drop(sink);
    assert_eq!(subscribe(), 0);
}

/// A waker that calls back into the node, and deadlocks if woken while the node's mutex is held.
struct ReentrantWaker(MemoryNode, Resource);

impl std::task::Wake for ReentrantWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.subscription_count(&self.1);
        drop(self.0.subscribe_to(&self.1, None).now_or_never());
    }
}

#[test]
fn reentrant_waker_does_not_deadlock() {
    let fixture = fixture();
    fixture.node.restart_policy(RestartPolicy::Trust);
    let waker = Arc::new(ReentrantWaker(fixture.node.clone(), fixture.orders.clone())).into();
    let mut context = std::task::Context::from_waker(&waker);
    let mut stream = fixture.subscribe();
    let controls: [fn(&MemoryNode); 5] = [
        |_| {},
        MemoryNode::close_subscriptions,
        MemoryNode::crash,
        MemoryNode::forbid_notifications,
        |node| node.disable(Capability::Notifications),
    ];
    for control in controls {
        fixture.node.restart();
        fixture.node.allow_notifications();
        if !stream.poll_next_unpin(&mut context).is_pending() {
            stream = fixture.subscribe();
            assert!(stream.poll_next_unpin(&mut context).is_pending());
        }
        fixture.acquire_and_release();
        drop(drain(&mut stream));
        let _ = stream.poll_next_unpin(&mut context);
        control(&fixture.node);
    }
}

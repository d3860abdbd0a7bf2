//! Helpers for sending and receiving release notifications.

use std::time::Duration;

use futures::{StreamExt, stream::BoxStream};
use redlock_core::{LockNode, NodeError, Notification, Operation, Request, Ticket, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{adapter::TEST_TIMEOUT, server::Server};
use tokio::time::timeout;

use crate::support::{HOUR, resource, token, ttl};

pub(crate) type Notifications = BoxStream<'static, Notification>;

pub(crate) async fn subscribe(node: &dyn LockNode, name: &str) -> Result<Notifications, NodeError> {
    node.subscribe_to(&resource(name), None).await
}

pub(crate) async fn next(notifications: &mut Notifications) -> Option<Notification> {
    timeout(TEST_TIMEOUT, notifications.next()).await.unwrap()
}

/// Acquires and releases a lock using a ticket derived from `name`. The release notification
/// carries that ticket, which lets tests tell notifications apart.
pub(crate) async fn acquire_and_release(node: &dyn LockNode, name: &str) {
    let acquire = Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    };
    for operation in [acquire, Operation::Release { notify: true }] {
        let request = Request::new(resource(name), token(name), operation);
        let request = request.with_ticket(ticket_for(name));
        assert_eq!(node.call(&request).await.unwrap().vote, Vote::granted());
    }
}

fn ticket_for(name: &str) -> Ticket {
    Ticket::after(
        token(name).fingerprint().bits() >> 16,
        0,
        Duration::from_secs(60),
    )
}

/// Returns the notification that [`acquire_and_release`] publishes for `name`.
pub(crate) fn release_notification(name: &str) -> Option<Notification> {
    Some(Notification::new(Some(ticket_for(name))))
}

/// Returns the number of pub/sub connections.
pub(crate) fn subscribed_connections(server: &Server) -> usize {
    let clients: String = server.cmd(&["CLIENT", "LIST", "TYPE", "pubsub"]).unwrap();
    clients.lines().count()
}

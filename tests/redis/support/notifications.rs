//! Helpers for the tests of notifications.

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

/// Acquires a lock and releases it, both with a ticket that depends on the name. The notification
/// names that ticket.
pub(crate) async fn acquire_and_release(node: &dyn LockNode, name: &str) {
    let acquire = Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    };
    for operation in [acquire, Operation::Release { notify: true }] {
        let request = Request::new(resource(name), token(name), operation);
        let request = request.with_ticket(ticket_of(name));
        assert_eq!(node.call(&request).await.unwrap().vote, Vote::granted());
    }
}

fn ticket_of(name: &str) -> Ticket {
    Ticket::after(
        token(name).fingerprint().bits() >> 16,
        0,
        Duration::from_secs(60),
    )
}

/// The notification of this release.
pub(crate) fn release_notification(name: &str) -> Option<Notification> {
    Some(Notification::new(Some(ticket_of(name))))
}

/// The number of connections with subscriptions.
pub(crate) fn subscribed_connections(server: &Server) -> usize {
    let clients: String = server.cmd(&["CLIENT", "LIST", "TYPE", "pubsub"]).unwrap();
    clients.lines().count()
}

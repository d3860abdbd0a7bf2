//! The key by which a release in a cluster knows that a lock has subscribers.
//!
//! A cluster sends each published message to all of its servers. So a release there publishes only
//! if the lock has a queue or this sign, which its subscribers keep alive.

use std::time::Duration;

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use redlock_core::{NodeError, Notification, Resource};
use tokio::time::sleep;

use crate::{
    client::Connection,
    command::{Command, Value},
    node::Node,
    queue,
};

pub(crate) struct WatchSign<C> {
    node: Node<C>,
    key: String,
}

impl<C: Connection> WatchSign<C> {
    /// Sets the sign. All later releases of the resource publish.
    pub(crate) async fn set(node: &Node<C>, resource: &Resource) -> Result<Self, NodeError> {
        // The permissions for the queue cover this name. `release.lua` makes it in the same way.
        let key = queue::key(resource) + "#redlocks:watched";
        let set = Command::new("SET")
            .key(&key)
            .args(["", "PX"])
            .arg(LIFETIME_MILLIS);
        send(node, &set).await?;
        Ok(Self {
            node: node.clone(),
            key,
        })
    }

    /// Keeps the sign while the returned stream is polled, and ends that stream if it cannot. A last
    /// notification stands for the releases that may not have been published.
    pub(crate) fn keep_during(
        self,
        notifications: BoxStream<'static, Notification>,
    ) -> BoxStream<'static, Notification> {
        let notifications = notifications.take_until(Box::pin(self.refresh_until_lost()));
        let next = |mut notifications: stream::TakeUntil<_, _>| async move {
            let next = match notifications.next().await {
                Some(notification) => notification,
                None => notifications.take_result()?,
            };
            Some((next, notifications))
        };
        stream::unfold(notifications, next).fuse().boxed()
    }

    async fn refresh_until_lost(self) -> Notification {
        let refresh = Command::new("PEXPIRE").key(&self.key).arg(LIFETIME_MILLIS);
        loop {
            sleep(REFRESH_INTERVAL).await;
            if !matches!(send(&self.node, &refresh).await, Ok(Value::Int(1))) {
                return Notification::default();
            }
        }
    }
}

async fn send<C: Connection>(node: &Node<C>, command: &Command<'_>) -> Result<Value, NodeError> {
    let call = node.begin().await?;
    call.send(command).await.map_err(|error| call.error(error))
}

/// Releases still publish for this long after the last subscriber has left.
const LIFETIME_MILLIS: u64 = 10_000;
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

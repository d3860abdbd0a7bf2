//! Receives notifications on a connection of its own, which all waiters share.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use redlock_core::{FailureKind, NodeError, Notification, Resource};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio_postgres::types::Type;

use crate::{
    connector::Server,
    error, locked,
    session::Session,
    slot::Usable,
    table::{SUBSCRIBERS, Table},
};

pub(crate) struct Listener {
    session: Arc<Session>,
    subscribers: Arc<Mutex<Subscribers>>,
}

/// The senders for each lock, by the hexadecimal id of its row. `None` when the connection has
/// ended.
type Subscribers = Option<HashMap<String, broadcast::Sender<Notification>>>;

impl Listener {
    pub(crate) async fn open(
        server: &Server,
        label: Arc<str>,
        table: &Table,
        response_timeout: Duration,
    ) -> Result<Self, NodeError> {
        let subscribers = Arc::new(Mutex::new(Some(HashMap::new())));
        // Dropping the senders ends the streams.
        let receivers = scopeguard::guard(Arc::clone(&subscribers), |subscribers| {
            let senders = locked(&subscribers).take();
            drop(senders);
        });
        let connection = server
            .connect(&label, move |payload| deliver(&receivers, payload))
            .await?;
        let session = Session::new(label, connection, response_timeout);
        session
            .query(&format!("LISTEN \"{}\"", table.channel()), &[])
            .await?;
        Ok(Self {
            session,
            subscribers,
        })
    }

    pub(crate) async fn subscribe(
        self: Arc<Self>,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        // Created first, so that a cancelled call also ends its subscription.
        let mut subscription = Subscription {
            listener: Arc::clone(&self),
            resource: resource.clone(),
            receiver: None,
        };
        let id = self.mark("pg_advisory_lock_shared", resource).await?;
        let mut subscribers = locked(&self.subscribers);
        let Some(subscribers) = subscribers.as_mut() else {
            return Err(error::not_sent(
                &self.session.label,
                FailureKind::Closed,
                "the subscription has ended",
            ));
        };
        let sender = subscribers
            .entry(id.clone())
            .or_insert_with(|| broadcast::Sender::new(BUFFER));
        subscription.receiver = Some((id, sender.subscribe()));
        let notifications = stream::unfold(subscription, |mut subscription| async move {
            Some((subscription.next().await?, subscription))
        });
        Ok(notifications.boxed())
    }

    /// Takes or returns a share of the advisory lock that shows releases that there is a
    /// subscriber. Returns the id of the row.
    ///
    /// Resources share 64 such locks, which is what the server reserves for one connection.
    async fn mark(&self, function: &str, resource: &Resource) -> Result<String, NodeError> {
        let sql = format!(
            "SELECT encode(id, 'hex') FROM sha256($1) AS id, {function}({SUBSCRIBERS}, get_byte(id, 0) % 64)"
        );
        let name = resource.as_str().as_bytes();
        let rows = self.session.query(&sql, &[(&name, Type::BYTEA)]).await;
        // After an error, the number of shares is unknown.
        let rows = rows.inspect_err(|_| self.close())?;
        let id = rows.first().and_then(|row| row.try_get(0).ok());
        id.ok_or_else(|| self.session.invalid_answer())
    }

    /// Ends all streams. Their waiters subscribe again on a new connection.
    fn close(&self) {
        self.session.retire();
        let senders = locked(&self.subscribers).take();
        drop(senders);
    }
}

impl Usable for Listener {
    fn is_usable(&self) -> bool {
        self.session.is_usable()
    }
}

/// Passes on a notification: the id of a row, a space, and the next ticket if there is one.
fn deliver(subscribers: &Mutex<Subscribers>, payload: &str) {
    let Some((id, next)) = payload.split_once(' ') else {
        return;
    };
    let sender = locked(subscribers)
        .as_ref()
        .and_then(|senders| senders.get(id).cloned());
    if let Some(sender) = sender {
        // The last subscriber may just have left.
        let _ = sender.send(Notification {
            next: next.parse().ok(),
        });
    }
}

/// The interest of one waiter in one lock. Dropping it ends the subscription.
struct Subscription {
    listener: Arc<Listener>,
    resource: Resource,
    /// The id of the row and its notifications, once the server has answered.
    receiver: Option<(String, broadcast::Receiver<Notification>)>,
}

impl Subscription {
    async fn next(&mut self) -> Option<Notification> {
        let (_, receiver) = self.receiver.as_mut()?;
        loop {
            match receiver.recv().await {
                Ok(notification) => return Some(notification),
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return None,
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let id = self.receiver.take().map(|(id, _)| id);
        {
            let mut subscribers = locked(&self.listener.subscribers);
            let Some(senders) = subscribers.as_mut() else {
                return;
            };
            if let Some(id) = id
                && senders
                    .get(&id)
                    .is_some_and(|sender| sender.receiver_count() == 0)
            {
                senders.remove(&id);
            }
        }
        let listener = Arc::clone(&self.listener);
        let resource = self.resource.clone();
        self.listener.session.runtime.spawn(async move {
            // An error closes the connection, which returns the share too.
            let _ = listener.mark("pg_advisory_unlock_shared", &resource).await;
        });
    }
}

/// How many notifications are kept for a slow subscriber.
const BUFFER: usize = 64;

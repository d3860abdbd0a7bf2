//! Receives notifications on a connection of its own, which all waiters share.
//!
//! A release notifies only while its row has the *subscriber flag*, the column `watched_until`. The
//! flag expires, so the task renews it for as long as the lock has a subscriber in this process.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::join_all,
    select_biased,
    stream::{self, BoxStream},
};
use redlock_core::{FailureKind, NodeError, Notification, Resource, locked};
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        mpsc::UnboundedReceiver,
        oneshot,
    },
    time::{Instant, sleep, timeout},
};

use crate::{
    batcher::Batcher,
    client::{ClientError, Connector, ListeningConnection, within},
    config::{APPLICATION_NAME, Settings},
    messages::{Answer, FlaggedRow, Message},
    table::DATABASE_ID,
    task::{Task, has_ended},
};

pub(crate) struct Listener {
    batcher: Arc<Batcher>,
    pooler_noticed_at: Arc<Mutex<Option<Instant>>>,
    task: Task<Subscribe>,
}

struct Subscribe {
    resource: Resource,
    row: FlaggedRow,
    caller: oneshot::Sender<Result<broadcast::Receiver<Notification>, NodeError>>,
}

/// The subscribed locks, by the ids of their rows. Dropping a sender ends its streams.
type Subscribers = Mutex<HashMap<String, (Resource, broadcast::Sender<Notification>)>>;

impl Listener {
    pub(crate) fn new(connector: Arc<dyn Connector>, batcher: Arc<Batcher>) -> Self {
        let worker = Worker {
            connector,
            batcher: Arc::clone(&batcher),
            settings: batcher.database.settings.clone(),
            pooler_noticed_at: Arc::default(),
        };
        Self {
            batcher,
            pooler_noticed_at: Arc::clone(&worker.pooler_noticed_at),
            task: Task::new(move |requests| worker.clone().run(requests).boxed()),
        }
    }

    /// Whether a recent test could not show that the connection is direct.
    pub(crate) fn is_behind_pooler(&self) -> bool {
        locked(&self.pooler_noticed_at).is_some_and(|at| at.elapsed() < RETEST_AFTER)
    }

    pub(crate) async fn subscribe(
        self: Arc<Self>,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let label = &self.batcher.label;
        if self.is_behind_pooler() {
            return Err(behind_pooler().not_sent(label));
        }
        let row = self
            .batcher
            .send(Message::set_flag(resource), Answer::flagged_row)
            .await?;
        let (caller, receiver) = oneshot::channel();
        let sent = self.task.send(Subscribe {
            resource: resource.clone(),
            row,
            caller,
        });
        sent.map_err(|error| error.not_sent(label))?;
        let receiver = receiver.await.map_err(|_| has_ended().not_sent(label))??;
        // The stream keeps the task alive.
        let notifications = stream::unfold((self, receiver), |(listener, mut receiver)| async {
            loop {
                match receiver.recv().await {
                    Ok(notification) => return Some((notification, (listener, receiver))),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        });
        Ok(notifications.boxed())
    }
}

/// The task that owns the connection.
#[derive(Clone)]
struct Worker {
    connector: Arc<dyn Connector>,
    batcher: Arc<Batcher>,
    settings: Settings,
    pooler_noticed_at: Arc<Mutex<Option<Instant>>>,
}

impl Worker {
    /// Ends with the connection, when its pool demands that, or when there are no subscribers.
    async fn run(self, mut requests: UnboundedReceiver<Subscribe>) {
        let rules = self.connector.pool_rules();
        let (mut connection, database_id) = match self.listen().await {
            Ok(listening) => listening,
            Err(error) => {
                let reject = async {
                    while let Some(request) = requests.recv().await {
                        let error = error.not_sent(&self.batcher.label);
                        drop(request.caller.send(Err(error)));
                    }
                };
                // Each attempt to connect costs the server a process, so the next one must wait.
                let _ = timeout(RECONNECT_PAUSE, reject).await;
                return;
            }
        };
        let subscribers = Subscribers::default();
        let deliveries = async {
            while self.connector.pool_rules().options_id == rules.options_id {
                match timeout(LONGEST_SILENCE, connection.receive()).await {
                    Ok(Some(payload)) => deliver(&subscribers, &payload),
                    // The connection may have died unnoticed.
                    Err(_) if self.script(&mut *connection, "SELECT ''").await.is_ok() => {}
                    Ok(None) | Err(_) => return,
                }
            }
        };
        let interval = rules
            .idle_timeout
            .unwrap_or(FLAG_INTERVAL)
            .clamp(LONGEST_SILENCE, FLAG_INTERVAL);
        select_biased! {
            () = pin!(self.accept(&subscribers, &database_id, &mut requests).fuse()) => {}
            () = pin!(deliveries.fuse()) => {}
            () = pin!(self.renew_flags(&subscribers, &database_id, interval).fuse()) => {}
            () = pin!(sleep(rules.max_lifetime.unwrap_or(Duration::MAX)).fuse()) => {}
            () = self.connector.pool_closed().fuse() => {}
            () = self.batcher.database.connector.pool_closed().fuse() => {}
        }
        // Close before the streams end, so that a waiter that subscribes again starts a new task.
        requests.close();
    }

    /// Returns a connection that listens, and the id of its database.
    ///
    /// Behind a pooler, `LISTEN` would stay on a server process that other programs use. So the
    /// connection gets a unique name, and is direct only if its server process was *started* with
    /// that name. A pooler starts its processes itself, and passes a client's name on with `SET`,
    /// which `RESET` undoes.
    async fn listen(&self) -> Result<(Box<dyn ListeningConnection>, String), ClientError> {
        let name = format!(
            "{APPLICATION_NAME} listener {:016x}",
            RandomState::new().hash_one(())
        );
        let mut connection = self
            .connector
            .connect_listener(&name, self.settings.connect_timeout)
            .await?;
        let first_name = "RESET application_name; SHOW application_name";
        if !self.settings.trusts_listener
            && self.script(&mut *connection, first_name).await? != Some(name)
        {
            *locked(&self.pooler_noticed_at) = Some(Instant::now());
            return Err(behind_pooler());
        }
        let channel = self.settings.table.channel();
        let listen = format!("{SAFE_PATH}; LISTEN \"{channel}\"; SELECT {DATABASE_ID}");
        let database_id = self.script(&mut *connection, &listen).await?;
        Ok((
            connection,
            database_id.ok_or_else(ClientError::invalid_result)?,
        ))
    }

    async fn script(
        &self,
        connection: &mut dyn ListeningConnection,
        sql: &str,
    ) -> Result<Option<String>, ClientError> {
        within(self.settings.response_timeout, connection.script(sql)).await
    }

    /// Adds subscribers, until one has its row in another database.
    async fn accept(
        &self,
        subscribers: &Subscribers,
        database_id: &str,
        requests: &mut UnboundedReceiver<Subscribe>,
    ) {
        while let Some(request) = requests.recv().await {
            if request.row.database_id != database_id {
                // Without `subscribe_with`, a failover or a change of the pool is under way.
                let kind = if self.settings.trusts_listener {
                    FailureKind::Misconfigured
                } else {
                    FailureKind::Closed
                };
                let error = ClientError::new(
                    kind,
                    "the connection for notifications leads to another database",
                );
                let error = error.not_sent(&self.batcher.label);
                drop(request.caller.send(Err(error)));
                return;
            }
            let new = || (request.resource, broadcast::Sender::new(BUFFER));
            let receiver = locked(subscribers)
                .entry(request.row.id)
                .or_insert_with(new)
                .1
                .subscribe();
            drop(request.caller.send(Ok(receiver)));
        }
    }

    /// Renews the subscriber flags. Ends when no lock has a subscriber, or when the rows
    /// are in another database, as after a failover.
    async fn renew_flags(&self, subscribers: &Subscribers, database_id: &str, interval: Duration) {
        loop {
            sleep(interval).await;
            let renewals: Vec<_> = {
                let mut subscribers = locked(subscribers);
                subscribers.retain(|_, (_, sender)| sender.receiver_count() > 0);
                let renew = |(resource, _): &(Resource, _)| {
                    self.batcher
                        .send(Message::set_flag(resource), Answer::flagged_row)
                };
                subscribers.values().map(renew).collect()
            };
            let rows = join_all(renewals).await;
            // A flag lasts for more than two intervals, so one failure does no harm.
            let has_moved = rows
                .iter()
                .flatten()
                .any(|row| row.database_id != database_id);
            if rows.is_empty() || has_moved {
                return;
            }
        }
    }
}

fn behind_pooler() -> ClientError {
    let reason = "the connection may be shared because of a pooler: pass a direct one to \
                  `subscribe_with`, or poll with `?pgbouncer=true` or `without_notifications`";
    ClientError::new(FailureKind::Unsupported, reason)
}

/// Passes on a notification: the id of a row, a space, and the next ticket if there is one.
fn deliver(subscribers: &Subscribers, payload: &str) {
    if let Some((row_id, next)) = payload.split_once(' ')
        && let Some((_, sender)) = locked(subscribers).get(row_id)
    {
        // The last subscriber may have left.
        let _ = sender.send(Notification::new(next.parse().ok()));
    }
}

const SAFE_PATH: &str = "SET LOCAL search_path = pg_catalog, pg_temp";

const FLAG_INTERVAL: Duration = Duration::from_secs(15);
const LONGEST_SILENCE: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// The address can later lead to the server itself.
const RETEST_AFTER: Duration = Duration::from_secs(300);

/// How many notifications are kept for a slow subscriber.
const BUFFER: usize = 64;

//! Receives notifications on a connection of its own, which all waiters share.
//!
//! A release notifies only while its row is *watched*. That mark expires, so the task renews it for
//! as long as the lock has a subscriber in this process.

use std::{
    collections::HashMap,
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
use redlock_core::{FailureKind, NodeError, Notification, Resource};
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
    client::{ClientError, Connector},
    config::Settings,
    locked,
    messages::{Answer, Message},
    task::{Task, has_ended},
};

pub(crate) struct Listener {
    batcher: Arc<Batcher>,
    pooler_noticed_at: Arc<Mutex<Option<Instant>>>,
    task: Task<Subscribe>,
}

struct Subscribe {
    resource: Resource,
    row_id: String,
    caller: oneshot::Sender<Result<broadcast::Receiver<Notification>, NodeError>>,
}

/// The subscribed locks, by the ids of their rows. Dropping a sender ends its streams.
type Subscribers = Mutex<HashMap<String, (Resource, broadcast::Sender<Notification>)>>;

impl Listener {
    pub(crate) fn new(
        connector: Arc<dyn Connector>,
        batcher: Arc<Batcher>,
        settings: Settings,
    ) -> Self {
        let worker = Worker {
            connector,
            batcher: Arc::clone(&batcher),
            settings,
            pooler_noticed_at: Arc::default(),
        };
        Self {
            batcher,
            pooler_noticed_at: Arc::clone(&worker.pooler_noticed_at),
            task: Task::new(move |calls| worker.clone().run(calls).boxed()),
        }
    }

    /// Whether a recent test has shown that notifications do not arrive.
    pub(crate) fn is_behind_pooler(&self) -> bool {
        locked(&self.pooler_noticed_at).is_some_and(|at| at.elapsed() < RETEST_AFTER)
    }

    pub(crate) async fn subscribe(
        self: Arc<Self>,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let label = &self.batcher.label;
        if self.is_behind_pooler() {
            return Err(behind_pooler(label));
        }
        let row_id = self
            .batcher
            .send(Message::watch(resource), Answer::row_id)
            .await?;
        let (caller, receiver) = oneshot::channel();
        let sent = self.task.send(Subscribe {
            resource: resource.clone(),
            row_id,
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
    /// Ends with the connection, or when there are no subscribers.
    async fn run(self, mut calls: UnboundedReceiver<Subscribe>) {
        let mut payloads = match self.listen().await {
            Ok(payloads) => payloads,
            Err(error) => {
                let reject = async {
                    while let Some(call) = calls.recv().await {
                        drop(call.caller.send(Err(error.clone())));
                    }
                };
                // Each attempt to connect costs the server a process, so the next one must wait.
                let _ = timeout(RECONNECT_PAUSE, reject).await;
                return;
            }
        };
        let subscribers = Subscribers::default();
        let deliveries = async {
            while let Some(payload) = self.next(&mut payloads).await {
                deliver(&subscribers, &payload);
            }
        };
        select_biased! {
            () = pin!(deliveries.fuse()) => {}
            () = pin!(accept(&subscribers, &mut calls).fuse()) => {}
            () = pin!(keep_watching(&subscribers, &self.batcher).fuse()) => {}
        }
        // Close before the streams end, so that a waiter that subscribes again starts a new task.
        calls.close();
    }

    /// Listens, and checks that this works. Behind a pooler, `LISTEN` succeeds without any effect.
    async fn listen(&self) -> Result<BoxStream<'static, String>, NodeError> {
        let label = &self.batcher.label;
        let channel = self.settings.table.channel();
        let payloads = self
            .connector
            .listen(&channel, self.settings.connect_timeout)
            .await;
        let mut payloads = payloads.map_err(|error| error.not_sent(label))?;
        self.batcher.send(Message::echo(), |_| Some(())).await?;
        match timeout(self.settings.response_timeout, payloads.next()).await {
            Ok(Some(_)) => Ok(payloads),
            Ok(None) => Err(has_ended().not_sent(label)),
            Err(_) => {
                *locked(&self.pooler_noticed_at) = Some(Instant::now());
                Err(behind_pooler(label))
            }
        }
    }

    /// Returns the next notification. After a long silence, it sends one as a test: the connection
    /// may have died unnoticed, or lead to a former primary.
    async fn next(&self, payloads: &mut BoxStream<'static, String>) -> Option<String> {
        if let Ok(payload) = timeout(LONGEST_SILENCE, payloads.next()).await {
            return payload;
        }
        self.batcher
            .send(Message::echo(), |_| Some(()))
            .await
            .ok()?;
        timeout(self.settings.response_timeout, payloads.next())
            .await
            .ok()?
    }
}

fn behind_pooler(label: &str) -> NodeError {
    let reason = "notifications do not arrive, probably because of a pooler: pass a direct connection \
                  to `subscribe_with`, or poll with `?pgbouncer=true` or `without_notifications`";
    ClientError::new(FailureKind::Unsupported, reason).not_sent(label)
}

async fn accept(subscribers: &Subscribers, calls: &mut UnboundedReceiver<Subscribe>) {
    while let Some(call) = calls.recv().await {
        let new = || (call.resource, broadcast::Sender::new(BUFFER));
        let receiver = locked(subscribers)
            .entry(call.row_id)
            .or_insert_with(new)
            .1
            .subscribe();
        drop(call.caller.send(Ok(receiver)));
    }
}

/// Passes on a notification: the id of a row, a space, and the next ticket if there is one.
fn deliver(subscribers: &Subscribers, payload: &str) {
    if let Some((row_id, next)) = payload.split_once(' ')
        && let Some((_, sender)) = locked(subscribers).get(row_id)
    {
        // The last subscriber may have left.
        let _ = sender.send(Notification {
            next: next.parse().ok(),
        });
    }
}

/// Renews the marks of the watched rows, until no lock has a subscriber.
async fn keep_watching(subscribers: &Subscribers, batcher: &Batcher) {
    loop {
        sleep(WATCH_INTERVAL).await;
        let watched: Vec<_> = {
            let mut subscribers = locked(subscribers);
            subscribers.retain(|_, (_, sender)| sender.receiver_count() > 0);
            let watch = |(resource, _): &(Resource, _)| Message::watch(resource);
            subscribers.values().map(watch).collect()
        };
        if watched.is_empty() {
            return;
        }
        // A mark lasts for more than two intervals, so one failure does no harm.
        join_all(
            watched
                .into_iter()
                .map(|watch| batcher.send(watch, Answer::row_id)),
        )
        .await;
    }
}

const WATCH_INTERVAL: Duration = Duration::from_secs(15);
const LONGEST_SILENCE: Duration = Duration::from_secs(15);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A server that was only slow must not make waiters poll forever.
const RETEST_AFTER: Duration = Duration::from_secs(300);

/// How many notifications are kept for a slow subscriber.
const BUFFER: usize = 64;

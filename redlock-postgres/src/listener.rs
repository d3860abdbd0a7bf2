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
    future::{join_all, ready},
    select_biased,
    stream::{self, BoxStream},
};
use redlock_core::{NodeError, Notification, Resource};
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        mpsc::UnboundedReceiver,
        oneshot,
    },
    time::{sleep, timeout},
};

use crate::{
    batcher::Batcher,
    client::{Connector, within},
    config::Settings,
    locked,
    messages::{Answer, Message},
    task::{Task, has_ended},
};

pub(crate) struct Listener {
    batcher: Arc<Batcher>,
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
        Self {
            batcher: Arc::clone(&batcher),
            task: Task::new(move |calls| {
                let connector = Arc::clone(&connector);
                run(connector, Arc::clone(&batcher), settings.clone(), calls).boxed()
            }),
        }
    }

    pub(crate) async fn subscribe(
        self: Arc<Self>,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let label = &self.batcher.label;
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

/// The task. It ends with its connection, or when it has no subscribers.
async fn run(
    connector: Arc<dyn Connector>,
    batcher: Arc<Batcher>,
    settings: Settings,
    mut calls: UnboundedReceiver<Subscribe>,
) {
    let channel = settings.table.channel();
    let payloads = match within(settings.connect_timeout, connector.listen(&channel)).await {
        Ok(payloads) => payloads,
        Err(error) => {
            let reject = async {
                while let Some(call) = calls.recv().await {
                    drop(call.caller.send(Err(error.not_sent(&batcher.label))));
                }
            };
            // Each attempt to connect costs the server a process, so the next one must wait.
            let _ = timeout(RECONNECT_PAUSE, reject).await;
            return;
        }
    };
    let subscribers = Subscribers::default();
    let deliveries = payloads.for_each(|payload| {
        deliver(&subscribers, &payload);
        ready(())
    });
    select_biased! {
        () = pin!(deliveries.fuse()) => {}
        () = pin!(accept(&subscribers, &mut calls).fuse()) => {}
        () = pin!(keep_watching(&subscribers, &batcher).fuse()) => {}
    }
    // A waiter whose stream ends must find that this task has ended too.
    calls.close();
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
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// How many notifications are kept for a slow subscriber.
const BUFFER: usize = 64;

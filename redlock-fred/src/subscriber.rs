//! The [`Subscriber`] implementation for `fred`.

use std::time::Duration;

use fred::{
    interfaces::{ClientLike, EventInterface, PubsubInterface},
    types::{Message, config::Config},
};
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use redlock_core::async_trait;
use redlock_redis::{
    ClientError, Command, Connection, Opened, ServerError, Subscriber, SubscriberEvent, Value,
};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use crate::{
    connection::FredConnection,
    credentials::without_refresh,
    link::{Link, Traffic},
    reply::client_error,
};

/// A pub/sub connection.
///
/// `fred` discards a successful reply to `SUBSCRIBE`, but assigns an error reply to the next
/// pending command, which would shift all later replies. This type therefore always keeps one
/// command pending to receive such an error.
pub(crate) struct FredSubscriber {
    connection: FredConnection,
    messages: Receiver<Message>,
    /// The pending command. `None` before the first subscription and after an error.
    pending: Option<ReplyFuture>,
    /// Set once replies can no longer be matched to commands. The connection is then treated as
    /// closed.
    is_out_of_sync: bool,
}

type ReplyFuture = BoxFuture<'static, Result<Value, ClientError>>;

/// A change to the subscriptions of a connection.
#[derive(Clone, Copy)]
enum Change {
    Subscribe,
    Unsubscribe,
}

impl FredSubscriber {
    pub(crate) async fn open(
        config: Config,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        let link = Link::open(without_refresh(config), Traffic::Notifications, timeout).await?;
        let messages = link.client().message_rx();
        let connection = FredConnection::new(link);
        // The connection name is only a diagnostic aid, so ignore failures.
        let _ = connection.send(&Command::set_name()).await;
        let subscriber = Self {
            connection,
            messages,
            pending: None,
            is_out_of_sync: false,
        };
        Ok(Opened::new(Box::new(subscriber)))
    }

    /// Sends `SUBSCRIBE` or `UNSUBSCRIBE`. The inner error is the server's rejection, if any.
    async fn change(
        &mut self,
        change: Change,
        channels: &[String],
    ) -> Result<Result<(), ServerError>, ClientError> {
        if self.is_out_of_sync {
            return Err(ClientError::closed(
                "replies can no longer be matched to commands",
            ));
        }
        if self.pending.is_some() {
            let link = &self.connection.link;
            let sent = match change {
                Change::Subscribe => link.client().subscribe(channels.to_vec()).boxed(),
                Change::Unsubscribe => link.client().unsubscribe(channels.to_vec()).boxed(),
            };
            link.while_open(sent.map_err(|error| client_error(&error)))
                .await?;
        } else {
            let name = match change {
                Change::Subscribe => "SUBSCRIBE",
                Change::Unsubscribe => "UNSUBSCRIBE",
            };
            self.pending = Some(self.send(name, channels.to_vec()));
        }
        let Err(rejection) = self.next_reply().await? else {
            return Ok(Ok(()));
        };
        if rejection.code() != "NOPERM" {
            // A server that is loading its dataset accepts subscriptions but rejects `PING`, so we
            // can't tell which command failed.
            self.is_out_of_sync = true;
            return Ok(Err(rejection));
        }
        // The error may belong to the subscription or to the `PING` after it. Another `PING` shows
        // which.
        match self.next_reply().await? {
            Ok(_) => {
                if let Some(last) = self.pending.take() {
                    last.await?;
                }
            }
            // The ACL denies `PING`, so we can't tell how many replies will follow.
            Err(_) => self.is_out_of_sync = true,
        }
        Ok(Err(rejection))
    }

    /// Sends a `PING` and returns the server's next reply, which may be an error.
    async fn next_reply(&mut self) -> Result<Result<Value, ServerError>, ClientError> {
        let mut ping = self.send("PING", Vec::new());
        let result = match self.pending.take() {
            None => ping.await,
            Some(earlier) => tokio::select! {
                biased;
                result = earlier => {
                    self.pending = Some(ping);
                    result
                }
                // Replies arrive in order, so the `PING` only finishes first if the connection
                // closed.
                result = &mut ping => result,
            },
        };
        match result {
            Err(ClientError::Server(error)) => Ok(Err(error)),
            result => result.map(Ok),
        }
    }

    /// Sends a command to the server that holds the subscriptions. In a cluster, `fred` chooses
    /// that server by hashing the client's ID.
    fn send(&self, name: &'static str, arguments: Vec<String>) -> ReplyFuture {
        let connection = self.connection.clone();
        Box::pin(async move {
            let mut command = Command::new(name).route_by_key(connection.link.client().id());
            for argument in arguments {
                command = command.arg(argument);
            }
            connection.send(&command).await
        })
    }
}

#[async_trait]
impl Subscriber for FredSubscriber {
    async fn subscribe(
        &mut self,
        channels: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        let result = self.change(Change::Subscribe, channels).await?;
        if result.is_ok() || channels.len() == 1 || self.is_out_of_sync {
            return Ok(channels
                .iter()
                .map(|_| result.clone().map_err(ClientError::Server))
                .collect());
        }
        // One forbidden channel makes the whole command fail, so retry each channel separately.
        let mut results = Vec::with_capacity(channels.len());
        for channel in channels.chunks(1) {
            let result = self.change(Change::Subscribe, channel).await?;
            results.push(result.map_err(ClientError::Server));
        }
        Ok(results)
    }

    async fn unsubscribe(&mut self, channels: &[String]) -> Result<(), ClientError> {
        // A rejected `UNSUBSCRIBE` is harmless: messages on channels without waiters are ignored.
        self.change(Change::Unsubscribe, channels).await.map(drop)
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        self.next_reply().await.map(drop)
    }

    async fn next(&mut self) -> SubscriberEvent {
        if self.is_out_of_sync {
            return SubscriberEvent::Closed;
        }
        let message = tokio::select! {
            biased;
            message = self.messages.recv() => message,
            () = self.connection.link.closed() => Err(RecvError::Closed),
        };
        match message {
            Ok(message) => SubscriberEvent::Message {
                channel: message.channel.to_string(),
                payload: message.value.as_bytes().unwrap_or_default().to_vec(),
            },
            Err(RecvError::Lagged(_)) => SubscriberEvent::Missed,
            Err(RecvError::Closed) => SubscriberEvent::Closed,
        }
    }
}

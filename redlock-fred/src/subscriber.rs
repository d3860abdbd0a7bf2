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
    unanswered: Option<Answer>,
    /// Set once replies can no longer be matched to commands. The connection is then treated as
    /// closed.
    is_out_of_step: bool,
}

type Answer = BoxFuture<'static, Result<Value, ClientError>>;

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
            unanswered: None,
            is_out_of_step: false,
        };
        Ok(Opened::new(Box::new(subscriber)))
    }

    /// Sends `SUBSCRIBE` or `UNSUBSCRIBE`. The inner error is the server's rejection, if any.
    async fn change(
        &mut self,
        change: Change,
        channels: &[String],
    ) -> Result<Result<(), ServerError>, ClientError> {
        if self.is_out_of_step {
            return Err(ClientError::closed(
                "replies can no longer be matched to commands",
            ));
        }
        if self.unanswered.is_some() {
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
            self.unanswered = Some(self.send(name, channels.to_vec()));
        }
        let Err(refusal) = self.next_answer().await? else {
            return Ok(Ok(()));
        };
        if refusal.code() != "NOPERM" {
            // A server that is loading its dataset accepts subscriptions but rejects `PING`, so we
            // can't tell which command failed.
            self.is_out_of_step = true;
            return Ok(Err(refusal));
        }
        // The error may belong to the subscription or to the `PING` after it. Another `PING` shows
        // which.
        match self.next_answer().await? {
            Ok(_) => {
                if let Some(last) = self.unanswered.take() {
                    last.await?;
                }
            }
            // The ACL denies `PING`, so we can't tell how many replies will follow.
            Err(_) => self.is_out_of_step = true,
        }
        Ok(Err(refusal))
    }

    /// Sends a `PING` and returns the server's next reply, which may be an error.
    async fn next_answer(&mut self) -> Result<Result<Value, ServerError>, ClientError> {
        let mut ping = self.send("PING", Vec::new());
        let answer = match self.unanswered.take() {
            None => ping.await,
            Some(earlier) => tokio::select! {
                biased;
                answer = earlier => {
                    self.unanswered = Some(ping);
                    answer
                }
                // Replies arrive in order, so the `PING` only finishes first if the connection
                // closed.
                answer = &mut ping => answer,
            },
        };
        match answer {
            Err(ClientError::Server(error)) => Ok(Err(error)),
            answer => answer.map(Ok),
        }
    }

    /// Sends a command to the server that holds the subscriptions. In a cluster, `fred` chooses
    /// that server by hashing the client's ID.
    fn send(&self, name: &'static str, arguments: Vec<String>) -> Answer {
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
        let answer = self.change(Change::Subscribe, channels).await?;
        if answer.is_ok() || channels.len() == 1 || self.is_out_of_step {
            return Ok(channels
                .iter()
                .map(|_| answer.clone().map_err(ClientError::Server))
                .collect());
        }
        // One forbidden channel makes the whole command fail, so retry each channel separately.
        let mut answers = Vec::with_capacity(channels.len());
        for channel in channels.chunks(1) {
            let answer = self.change(Change::Subscribe, channel).await?;
            answers.push(answer.map_err(ClientError::Server));
        }
        Ok(answers)
    }

    async fn unsubscribe(&mut self, channels: &[String]) -> Result<(), ClientError> {
        // A rejected `UNSUBSCRIBE` is harmless: messages on channels without waiters are ignored.
        self.change(Change::Unsubscribe, channels).await.map(drop)
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        self.next_answer().await.map(drop)
    }

    async fn next(&mut self) -> SubscriberEvent {
        if self.is_out_of_step {
            return SubscriberEvent::Closed;
        }
        let message = tokio::select! {
            biased;
            message = self.messages.recv() => message,
            () = self.connection.link.ended() => Err(RecvError::Closed),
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

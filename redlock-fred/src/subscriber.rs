//! Published messages: [`FredSubscriber`].

use std::time::Duration;

use fred::{
    interfaces::{ClientLike, EventInterface, PubsubInterface},
    types::{Message, config::Config},
};
use futures::{
    FutureExt, TryFutureExt,
    future::{self, BoxFuture, Either},
};
use redlock_core::async_trait;
use redlock_redis::{
    ClientError, Command, Connection, Opened, ServerError, Subscriber, SubscriberEvent, Value,
};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use crate::{FredConnection, connection::client_error, credentials::without_refresh};

/// A connection that receives published messages.
///
/// `fred` discards a successful reply to `SUBSCRIBE`, but assigns an error reply to the next
/// pending command, which would shift all later replies. This type therefore always keeps one
/// command pending to receive such an error.
pub(crate) struct FredSubscriber {
    connection: FredConnection,
    messages: Receiver<Message>,
    /// The unanswered command. `None` before the first subscription, and after an error.
    unanswered: Option<Answer>,
    /// Set when it is unknown which command the next reply belongs to. The connection then counts
    /// as closed.
    is_out_of_step: bool,
}

type Answer = BoxFuture<'static, Result<Value, ClientError>>;

impl FredSubscriber {
    pub(crate) async fn open(
        config: Config,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        let connection = FredConnection::open(without_refresh(config), timeout).await?;
        let messages = connection.client().message_rx();
        let subscriber = Self {
            connection,
            messages,
            unanswered: None,
            is_out_of_step: false,
        };
        Ok(Opened::new(Box::new(subscriber)))
    }

    /// Sends SUBSCRIBE or UNSUBSCRIBE. Returns the error of the server if it refuses.
    async fn change(
        &mut self,
        name: &'static str,
        channels: &[String],
    ) -> Result<Result<(), ServerError>, ClientError> {
        if self.is_out_of_step {
            return Err(ClientError::closed(
                "replies can no longer be matched to commands",
            ));
        }
        if self.unanswered.is_some() {
            let (client, channels) = (self.connection.client(), channels.to_vec());
            let sent = match name {
                "SUBSCRIBE" => client.subscribe(channels).boxed(),
                _ => client.unsubscribe(channels).boxed(),
            };
            self.connection
                .while_open(sent.map_err(|error| client_error(&error)))
                .await?;
        } else {
            self.unanswered = Some(self.send(name, channels.to_vec()));
        }
        let Err(refusal) = self.next_answer().await? else {
            return Ok(Ok(()));
        };
        if refusal.code() != "NOPERM" {
            // A server that is loading accepts subscriptions, but no `PING`. So it is unknown which
            // command was rejected.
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
            // The user has no permission for `PING`, so it is unknown how many answers will follow.
            Err(_) => self.is_out_of_step = true,
        }
        Ok(Err(refusal))
    }

    /// Sends a `PING`, and returns the next answer of the server, which can be an error.
    async fn next_answer(&mut self) -> Result<Result<Value, ServerError>, ClientError> {
        let ping = self.send("PING", Vec::new());
        let answer = match self.unanswered.take() {
            None => ping.await,
            Some(first) => match future::select(first, ping).await {
                Either::Left((answer, ping)) => {
                    self.unanswered = Some(ping);
                    answer
                }
                // Replies arrive in order, so the `PING` only finishes first if the connection
                // closed.
                Either::Right((answer, _)) => answer,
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
            let command = Command::new(name).to_server_of(connection.client().id());
            connection
                .send(&arguments.into_iter().fold(command, Command::arg))
                .await
        })
    }
}

#[async_trait]
impl Subscriber for FredSubscriber {
    async fn subscribe(
        &mut self,
        channels: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        let answer = self.change("SUBSCRIBE", channels).await?;
        if answer.is_ok() || channels.len() == 1 || self.is_out_of_step {
            return Ok(channels
                .iter()
                .map(|_| answer.clone().map_err(ClientError::Server))
                .collect());
        }
        // One forbidden channel makes the whole command fail, so retry each channel separately.
        let mut answers = Vec::with_capacity(channels.len());
        for channel in channels.chunks(1) {
            let answer = self.change("SUBSCRIBE", channel).await?;
            answers.push(answer.map_err(ClientError::Server));
        }
        Ok(answers)
    }

    async fn unsubscribe(&mut self, channels: &[String]) -> Result<(), ClientError> {
        // A rejected `UNSUBSCRIBE` is harmless: messages on channels without waiters are ignored.
        self.change("UNSUBSCRIBE", channels).await.map(drop)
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
            () = self.connection.ended() => Err(RecvError::Closed),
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

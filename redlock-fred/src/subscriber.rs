//! Published messages: [`FredSubscriber`].

use std::{pin::pin, time::Duration};

use fred::{
    interfaces::{ClientLike, EventInterface, PubsubInterface},
    types::{Message, config::PerformanceConfig},
};
use futures::future::{self, BoxFuture, Either};
use redlock_redis::{ClientError, Command, ServerError, Subscriber, SubscriberEvent, Value};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use crate::{
    client::FredClient,
    connection::{FredConnection, TaskGuard},
};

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
    /// Setting this to `None` ends the connection.
    guard: Option<TaskGuard>,
}

type Answer = BoxFuture<'static, Result<Value, ClientError>>;

impl FredSubscriber {
    pub(crate) async fn open(client: &FredClient, timeout: Duration) -> Result<Self, ClientError> {
        let performance = PerformanceConfig {
            broadcast_channel_capacity: CAPACITY,
            ..PerformanceConfig::default()
        };
        let (connection, guard) = client.open_for_messages(timeout, performance).await?;
        let messages = connection.client.message_rx();
        Ok(Self { connection, messages, unanswered: None, guard: Some(guard) })
    }

    /// Sends SUBSCRIBE or UNSUBSCRIBE. Returns the error of the server if it refuses.
    async fn change(
        &mut self,
        name: &'static str,
        channels: &[String],
    ) -> Result<Result<(), ServerError>, ClientError> {
        if self.unanswered.is_some() {
            let (client, channels) = (&self.connection.client, channels.to_vec());
            match name {
                "SUBSCRIBE" => self.connection.wait_for(client.subscribe(channels)).await?,
                _ => self.connection.wait_for(client.unsubscribe(channels)).await?,
            }
        } else {
            let channels = channels.iter().map(String::as_str);
            let answer = self.connection.send(&channels.fold(self.command(name), Command::arg));
            self.unanswered = Some(answer);
        }
        let Err(refusal) = self.next_answer().await? else { return Ok(Ok(())) };
        if refusal.code() != "NOPERM" {
            // A server that is loading accepts subscriptions, but no `PING`. So it is unknown which command was rejected.
            self.guard = None;
            return Ok(Err(refusal));
        }
        // The error may belong to the subscription or to the `PING` after it. Another `PING` shows which.
        match self.next_answer().await? {
            Ok(_) => {
                if let Some(last) = self.unanswered.take() {
                    last.await?;
                }
            }
            // The user has no permission for `PING`, so it is unknown how many answers will follow.
            Err(_) => self.guard = None,
        }
        Ok(Err(refusal))
    }

    /// Sends a `PING`, and returns the next answer of the server, which can be an error.
    async fn next_answer(&mut self) -> Result<Result<Value, ServerError>, ClientError> {
        let ping = self.connection.send(&self.command("PING"));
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

    /// Creates a command for the server that holds the subscriptions. In a cluster, `fred` chooses
    /// that server by hashing the client's ID.
    fn command(&self, name: &'static str) -> Command<'_> {
        Command::new(name).to_server_of(self.connection.client.id())
    }
}

impl Subscriber for FredSubscriber {
    async fn subscribe(
        &mut self,
        channels: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        let answer = self.change("SUBSCRIBE", channels).await?;
        if answer.is_ok() || channels.len() == 1 || self.guard.is_none() {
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
        match future::select(pin!(self.messages.recv()), self.connection.ended.clone()).await {
            Either::Left((Ok(message), _)) => SubscriberEvent::Message {
                channel: message.channel.to_string(),
                payload: message.value.as_bytes().unwrap_or_default().to_vec(),
            },
            Either::Left((Err(RecvError::Lagged(_)), _)) => SubscriberEvent::Missed,
            Either::Left((Err(RecvError::Closed), _)) | Either::Right(_) => SubscriberEvent::Closed,
        }
    }
}

/// How many messages `fred` keeps while they are not read.
const CAPACITY: usize = 256;

#[cfg(test)]
mod tests {
    use redlock_redis::{Client, ServerUrl};
    use redlock_testkit::server::Server;

    use super::*;

    #[tokio::test]
    async fn lost_messages_are_reported_before_the_others() {
        let server = Server::start().unwrap();
        let client = FredClient::from_url(&ServerUrl::parse(&server.url()).unwrap()).unwrap();
        let mut subscriber = client.subscriber(Duration::from_secs(60)).await.unwrap();
        subscriber.subscribe(&["a".to_owned()]).await.unwrap()[0].as_ref().unwrap();
        let script = "for i = 1, 1000 do redis.call('PUBLISH', 'a', i) end";
        server.cmd::<()>(&["EVAL", script, "0"]).unwrap();
        // Once the `PING` is answered, all earlier messages have arrived.
        subscriber.ping().await.unwrap();
        assert_eq!(subscriber.next().await, SubscriberEvent::Missed);
        let oldest = (1001 - CAPACITY).to_string().into_bytes();
        let message = SubscriberEvent::Message { channel: "a".to_owned(), payload: oldest };
        assert_eq!(subscriber.next().await, message);
        drop(server);
        for _ in 1..CAPACITY {
            assert!(matches!(subscriber.next().await, SubscriberEvent::Message { .. }));
        }
        assert_eq!(subscriber.next().await, SubscriberEvent::Closed);
        assert_eq!(subscriber.next().await, SubscriberEvent::Closed);
    }
}

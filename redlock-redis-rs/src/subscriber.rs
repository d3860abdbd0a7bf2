//! Published messages: [`RedisSubscriber`].

use std::{collections::VecDeque, io};

use futures::{
    StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use redis::{
    ConnectionInfo, Msg, RedisResult,
    aio::{PubSubSink, PubSubStream},
};
use redlock_redis::{ClientError, Limited, Purpose, Subscriber, SubscriberEvent};
use tokio::io::{AsyncWriteExt, WriteHalf, split};

use crate::{
    client::{client_error, log_in},
    socket::open_stream,
};

/// A connection for published messages.
pub enum RedisSubscriber {
    /// A connection with limits.
    Limited(LimitedSubscriber),
    /// A connection whose socket belongs to the `redis` crate.
    Unlimited(PubSubSink, PubSubStream),
}

/// Reads from the socket only while a caller waits.
///
/// The subscriber of the `redis` crate would store all unread messages, and the name of each channel that the server
/// confirms, even without a request.
pub struct LimitedSubscriber {
    commands: WriteHalf<Limited>,
    replies: BoxStream<'static, redis::Value>,
    /// The messages that arrived while a command was waiting for its answer.
    unread: VecDeque<SubscriberEvent>,
}

/// Whether the server has accepted a command.
type Confirmation = Result<(), ClientError>;

impl RedisSubscriber {
    pub(crate) async fn open(server: &ConnectionInfo) -> Result<Self, ClientError> {
        let stream = open_stream(server, Purpose::Subscriptions).await;
        let Some(mut stream) = stream.map_err(|error| client_error(error.into()))? else {
            let client = redis::Client::open(server.clone()).map_err(client_error)?;
            let (sink, messages) = client.get_async_pubsub().await.map_err(client_error)?.split();
            return Ok(Self::Unlimited(sink, messages));
        };
        log_in(server.redis_settings(), &mut stream).await?;
        let (reader, commands) = split(stream);
        // The stream keeps an unfinished read, so that dropping a caller loses nothing.
        let replies =
            stream::unfold((reader, Default::default()), async |(mut reader, mut parser)| {
                let reply = redis::parse_redis_value_async(&mut parser, &mut reader).await.ok()?;
                Some((reply, (reader, parser)))
            });
        let (replies, unread) = (replies.fuse().boxed(), VecDeque::new());
        Ok(Self::Limited(LimitedSubscriber { commands, replies, unread }))
    }
}

impl Subscriber for RedisSubscriber {
    /// Sends one command for each channel, because permissions may allow only some of them.
    async fn subscribe(&mut self, channels: &[String]) -> Result<Vec<Confirmation>, ClientError> {
        match self {
            Self::Limited(limited) => limited.send_for_each("SUBSCRIBE", channels).await,
            Self::Unlimited(sink, _) => {
                let subscribed = join_all(channels.iter().map(|channel| {
                    let mut sink = sink.clone();
                    async move { answered(sink.subscribe(channel).await) }
                }));
                subscribed.await.into_iter().collect()
            }
        }
    }

    /// A rejected `UNSUBSCRIBE` is harmless: messages on channels without waiters are ignored.
    async fn unsubscribe(&mut self, channels: &[String]) -> Result<(), ClientError> {
        match self {
            Self::Limited(limited) => {
                limited.send_for_each("UNSUBSCRIBE", channels).await.map(drop)
            }
            Self::Unlimited(sink, _) => answered(sink.unsubscribe(channels).await).map(drop),
        }
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        match self {
            Self::Limited(limited) => limited.send(&[redis::cmd("PING")]).await.map(drop),
            Self::Unlimited(sink, _) => answered(sink.ping::<redis::Value>().await).map(drop),
        }
    }

    async fn next(&mut self) -> SubscriberEvent {
        let message = match self {
            Self::Limited(limited) => match limited.unread.pop_front() {
                Some(event) => return event,
                // Any other reply has no request, and ends the connection.
                None => limited.replies.next().await.and_then(Msg::from_owned_value),
            },
            Self::Unlimited(_, messages) => messages.next().await,
        };
        message.as_ref().map_or(SubscriberEvent::Closed, event)
    }
}

impl LimitedSubscriber {
    async fn send_for_each(
        &mut self,
        name: &str,
        channels: &[String],
    ) -> Result<Vec<Confirmation>, ClientError> {
        let commands = channels.iter().map(|channel| redis::cmd(name).arg(channel).take());
        self.send(&commands.collect::<Vec<_>>()).await
    }

    /// Returns the answer to each command. Fails if the connection ends.
    async fn send(&mut self, commands: &[redis::Cmd]) -> Result<Vec<Confirmation>, ClientError> {
        let bytes: Vec<_> = commands.iter().flat_map(redis::Cmd::get_packed_command).collect();
        self.commands.write_all(&bytes).await.map_err(ClientError::closed)?;
        self.commands.flush().await.map_err(ClientError::closed)?;
        let mut answers = Vec::with_capacity(commands.len());
        while answers.len() < commands.len() {
            let closed = || ClientError::closed(io::Error::from(io::ErrorKind::BrokenPipe));
            let reply = self.replies.next().await.ok_or_else(closed)?;
            match Msg::from_value(&reply) {
                Some(message) if self.unread.len() < MOST_UNREAD => {
                    self.unread.push_back(event(&message));
                }
                Some(_) => self.unread[0] = SubscriberEvent::Missed,
                None => answers.push(answered(reply.extract_error().map(drop))?),
            }
        }
        Ok(answers)
    }
}

fn event(message: &Msg) -> SubscriberEvent {
    SubscriberEvent::Message {
        channel: message.get_channel_name().to_owned(),
        payload: message.get_payload_bytes().to_vec(),
    }
}

/// Returns the answer of the server, which can be an error. Fails if there was no answer.
fn answered<T>(result: RedisResult<T>) -> Result<Result<T, ClientError>, ClientError> {
    match result.map_err(client_error) {
        answer @ (Ok(_) | Err(ClientError::Server(_))) => Ok(answer),
        Err(error) => Err(error),
    }
}

/// How many unread messages are kept. Further ones are reported as [missed](SubscriberEvent::Missed).
const MOST_UNREAD: usize = 256;

#[cfg(test)]
mod tests {
    use redis::IntoConnectionInfo;
    use redlock_testkit::server::Server;

    use super::*;

    #[tokio::test]
    async fn only_a_limited_number_of_unread_messages_is_kept() {
        let server = Server::start().unwrap();
        let info = server.url().into_connection_info().unwrap();
        let mut subscriber = RedisSubscriber::open(&info).await.unwrap();
        subscriber.subscribe(&["a".to_owned()]).await.unwrap()[0].as_ref().unwrap();
        let script = "for i = 1, 1000 do redis.call('PUBLISH', 'a', i) end";
        server.cmd::<()>(&["EVAL", script, "0"]).unwrap();
        // Once the `PING` is answered, all earlier messages have arrived.
        subscriber.ping().await.unwrap();
        drop(server);
        assert_eq!(subscriber.next().await, SubscriberEvent::Missed);
        for number in 2..=MOST_UNREAD {
            let (channel, payload) = ("a".to_owned(), number.to_string().into_bytes());
            assert_eq!(subscriber.next().await, SubscriberEvent::Message { channel, payload });
        }
        assert_eq!(subscriber.next().await, SubscriberEvent::Closed);
        assert_eq!(subscriber.next().await, SubscriberEvent::Closed);
    }
}

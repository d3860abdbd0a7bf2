//! A Redis node without a network. A function chooses the answers.

use std::{
    future::{pending, ready},
    sync::{Arc, Mutex},
    time::Duration,
    vec,
};

use redlock_redis::{
    Client, ClientError, Command, Config, Connection, Opened, ServerUrl, Subscriber,
    SubscriberEvent, UrlError, UrlProblem, Value, define_node,
};

define_node!(FakeNode, FakeClient);

pub type Answer = Result<Value, ClientError>;
type AnswerFn = dyn FnMut(&Command<'_>) -> Answer + Send;

impl FakeNode {
    /// Subscribers receive one of the messages each millisecond.
    pub fn new(
        messages: Vec<Vec<u8>>,
        answer: impl FnMut(&Command<'_>) -> Answer + Send + 'static,
    ) -> Self {
        Self::with_config(Config::new(FakeClient {
            answer: Arc::new(Mutex::new(answer)),
            messages,
        }))
    }
}

#[derive(Clone)]
pub struct FakeClient {
    answer: Arc<Mutex<AnswerFn>>,
    messages: Vec<Vec<u8>>,
}

impl Client for FakeClient {
    type Connection = Self;
    type Subscriber = FakeSubscriber;

    fn from_url(_: &ServerUrl) -> Result<Self, UrlError> {
        Err(UrlProblem::Scheme.into())
    }

    fn label(&self) -> String {
        "fake".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened { connection: self.clone(), task: Box::pin(pending()) })
    }

    async fn subscriber(&self, _: Duration) -> Result<FakeSubscriber, ClientError> {
        Ok(FakeSubscriber { channel: String::new(), messages: self.messages.clone().into_iter() })
    }

    fn with_address(&self, _: &str, _: u16) -> Self {
        self.clone()
    }
}

impl Connection for FakeClient {
    fn send(&self, command: Command<'_>) -> impl Future<Output = Answer> + Send + use<> {
        let loads_script = command.name() == "SCRIPT" || command.routing_key() == "redlocks:check";
        ready(if loads_script { Ok(Value::Nil) } else { self.answer.lock().unwrap()(&command) })
    }
}

pub struct FakeSubscriber {
    channel: String,
    messages: vec::IntoIter<Vec<u8>>,
}

impl Subscriber for FakeSubscriber {
    async fn subscribe(
        &mut self,
        channels: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        self.channel.clone_from(&channels[0]);
        Ok(vec![Ok(())])
    }

    async fn unsubscribe(&mut self, _: &[String]) -> Result<(), ClientError> {
        Ok(())
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        Ok(())
    }

    async fn next(&mut self) -> SubscriberEvent {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let Some(payload) = self.messages.next() else { return pending().await };
        SubscriberEvent::Message { channel: self.channel.clone(), payload }
    }
}

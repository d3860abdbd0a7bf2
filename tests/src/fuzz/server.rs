//! An in-process fake Redis node whose replies come from a closure.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
    vec,
};

use redlock_core::async_trait;
use redlock_redis::{
    ClientError, Command, Connection, Connector, Node, Opened, SharedConnector, Subscriber,
    SubscriberEvent, Value,
};

pub(super) type FakeNode = Node<FakeClient>;
pub(super) type Reply = Result<Value, ClientError>;
type ReplyFn = dyn FnMut(&Command<'_>) -> Reply + Send;

/// Creates a fake node that delivers `messages` to subscribers, one per millisecond.
pub(super) fn fake_node(
    messages: Vec<Vec<u8>>,
    reply: impl FnMut(&Command<'_>) -> Reply + Send + 'static,
) -> FakeNode {
    let client = FakeClient {
        reply: Arc::new(Mutex::new(reply)),
        messages,
    };
    let connector: SharedConnector<FakeClient> = Arc::new(client);
    // The replies to `INFO` rarely name an eviction policy, which would stop every acquire early.
    Node::new(connector).unwrap().allow_eviction()
}

#[derive(Clone)]
pub(super) struct FakeClient {
    reply: Arc<Mutex<ReplyFn>>,
    messages: Vec<Vec<u8>>,
}

#[async_trait]
impl Connector<Self> for FakeClient {
    fn label(&self) -> String {
        "fake".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened::new(self.clone()))
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    async fn open_subscriber(
        &self,
        _: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        let messages = self.messages.clone().into_iter();
        Ok(Opened::new(Box::new(FakeSubscriber {
            channel: String::new(),
            messages,
        })))
    }

    fn can_subscribe(&self) -> bool {
        true
    }
}

impl Connection for FakeClient {
    async fn send(&self, command: &Command<'_>) -> Reply {
        let loads_script = command.name() == "SCRIPT" || command.routing_key() == "redlocks:check";
        if loads_script {
            return Ok(Value::Nil);
        }
        self.reply.lock().unwrap()(command)
    }
}

/// Adds the request ID to a script's result, as the server does. Other replies are unchanged.
pub(super) fn with_request_id(command: &Command<'_>, result: Value) -> Value {
    if !command.name().starts_with("EVAL") {
        return result;
    }
    let arguments: Vec<_> = command.arguments().collect();
    let keys: usize = str::from_utf8(arguments[1]).unwrap().parse().unwrap();
    let id = Value::Bytes(arguments[2 + keys].to_vec());
    if result == Value::ok() {
        id
    } else {
        Value::Array(vec![id, result])
    }
}

struct FakeSubscriber {
    channel: String,
    messages: vec::IntoIter<Vec<u8>>,
}

#[async_trait]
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
        let Some(payload) = self.messages.next() else {
            return pending().await;
        };
        SubscriberEvent::Message {
            channel: self.channel.clone(),
            payload,
        }
    }
}

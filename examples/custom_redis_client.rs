//! Adapts a Redis client that has no built-in support, in this case `redis` 0.32.
//!
//! `cargo run --example custom_redis_client --features other-client -- redis://127.0.0.1:6379`

use std::{error::Error, sync::Arc, time::Duration};

use redis_0_32::{
    self as redis, Client, RedisError,
    aio::{ConnectionLike, MultiplexedConnection},
};
use redlocks::{
    Redlock,
    adapter::{
        ClientError, Command, Connection, Connector, Node, Opened, ServerError, SharedConnector,
        Value,
    },
    node::{FailureKind, async_trait},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args()
        .nth(1)
        .unwrap_or("redis://127.0.0.1:6379".into());
    let client = Client::open(url)?;

    let redlock = Redlock::builder().node(node(client)?).build()?;
    redlock
        .lock("newsletter")
        .run(async |_| println!("sending the newsletter"))
        .await?;
    Ok(())
}

/// Creates a node that opens its own connection using `client`.
pub fn node(client: Client) -> Result<Node<Adapter<MultiplexedConnection>>, redlocks::Error> {
    let connector: SharedConnector<_> = Arc::new(ClientConnector(client));
    Node::new(connector)
}

/// Opens a connection whenever the node asks for one. It doesn't support pub/sub, so waiters fall
/// back to polling.
struct ClientConnector(Client);

#[async_trait]
impl Connector<Adapter<MultiplexedConnection>> for ClientConnector {
    fn label(&self) -> String {
        self.0.get_connection_info().addr.to_string()
    }

    // Don't retry here. After a restart, holders only have a second to find out whether they have
    // lost their locks, so the node reconnects on its own schedule and applies the timeout itself.
    async fn connect(
        &self,
        _timeout: Duration,
    ) -> Result<Opened<Adapter<MultiplexedConnection>>, ClientError> {
        let connection = self.0.get_multiplexed_async_connection().await;
        Ok(Opened::new(Adapter(connection.map_err(client_error)?)))
    }

    fn is_borrowed(&self) -> bool {
        false
    }
}

/// Sends the node's commands on one of the library's async connections.
#[derive(Clone, Debug)]
pub struct Adapter<C>(pub C);

impl<C: ConnectionLike + Clone + Send + Sync + 'static> Connection for Adapter<C> {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let mut request = redis::cmd(command.name());
        for argument in command.arguments() {
            request.arg(argument);
        }
        request
            .query_async(&mut self.0.clone())
            .await
            .map(convert_reply)
            .map_err(client_error)
    }
}

fn convert_reply(reply: redis::Value) -> Value {
    match reply {
        redis::Value::Nil => Value::Nil,
        redis::Value::Okay => Value::ok(),
        redis::Value::Int(number) => Value::Int(number),
        redis::Value::BulkString(bytes) => Value::Bytes(bytes),
        redis::Value::SimpleString(text) | redis::Value::VerbatimString { text, .. } => {
            Value::Bytes(text.into_bytes())
        }
        redis::Value::Array(values) => {
            Value::Array(values.into_iter().map(convert_reply).collect())
        }
        _ => Value::Other,
    }
}

fn client_error(error: RedisError) -> ClientError {
    match error.code() {
        // Preserve the error code. The node needs it to reload a script after `NOSCRIPT`, for
        // example.
        Some(code) => {
            let detail = error.detail().unwrap_or_default();
            ClientError::Server(ServerError::new(&format!("{code} {detail}")))
        }
        None if error.is_timeout() => ClientError::new(FailureKind::TimedOut, error),
        None => ClientError::closed(error),
    }
}

//! Adapts a Redis client that has no built-in support, in this case the `ConnectionManager` from
//! `redis` 0.32.
//!
//! `cargo run --example custom_redis_client --features other-client -- redis://127.0.0.1:6379`

use std::error::Error;

use redis_0_32::{
    self as redis, RedisError,
    aio::{ConnectionManager, ConnectionManagerConfig},
};
use redlocks::{
    Redlock,
    adapter::{ClientError, Command, Connection, Node, ServerError, Value},
    node::FailureKind,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args()
        .nth(1)
        .unwrap_or("redis://127.0.0.1:6379".into());
    let manager = connect(&url).await?;

    let node = Node::new(ManagerAdapter(manager.clone()))?;
    let redlock = Redlock::builder().node(node).build()?;
    redlock
        .lock("newsletter")
        .run(async |_| println!("sending the newsletter"))
        .await?;
    Ok(())
}

/// Stands in for your application's existing connection.
pub async fn connect(url: &str) -> Result<ConnectionManager, RedisError> {
    // A restart can lose locks, and holders only have a second to find out before the next one
    // starts. The default backoff waits up to a minute between attempts to reconnect.
    let config = ConnectionManagerConfig::new().set_max_delay(200); // milliseconds
    ConnectionManager::new_with_config(redis::Client::open(url)?, config).await
}

/// An adapter for `ConnectionManager`. It doesn't support pub/sub, so waiters fall back to polling.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "the manager has no `Debug`")]
pub struct ManagerAdapter(pub ConnectionManager);

impl Connection for ManagerAdapter {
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

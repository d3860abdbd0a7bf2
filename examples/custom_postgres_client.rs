//! Adapts a PostgreSQL client that has no built-in support, in this case a `deadpool-postgres`
//! pool.
//!
//! `cargo run --example custom_postgres_client --features other-postgres-client -- postgres://…`

use std::{error::Error, time::Duration};

use deadpool_postgres::{
    ClientWrapper, Manager, Object, Pool, PoolError,
    tokio_postgres::{self, NoTls, SimpleQueryMessage, types::Type},
};
use redlocks::{
    Redlock,
    node::{FailureKind, async_trait},
    postgres::{
        PostgresConfig, PostgresNode,
        client::{ClientError, Connection, Connector, with_timeout},
    },
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args()
        .nth(1)
        .ok_or("usage: custom_postgres_client URL")?;
    // This stands in for your application's existing pool.
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).build()?;

    let node = PostgresNode::new(PostgresConfig::with_connector(Deadpool(pool)))?;
    let redlock = Redlock::builder().node(node).build()?;
    println!("{}", redlock.lock("report").await?.release().await);
    Ok(())
}

/// A connector that permanently detaches one connection from the pool, so that renewals never queue
/// behind the application's queries.
#[derive(Debug)]
pub struct Deadpool(pub Pool);

#[async_trait]
impl Connector for Deadpool {
    fn label(&self) -> String {
        "deadpool".to_owned()
    }

    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Connection>, ClientError> {
        let connect = async {
            let client = self.0.get().await.map_err(|error| match error {
                PoolError::Backend(error) => client_error(error),
                other => ClientError::new(FailureKind::Unreachable, other.to_string()),
            })?;
            // If the previous user left a transaction open, our locks would never be committed.
            client
                .batch_execute("ROLLBACK")
                .await
                .map_err(client_error)?;
            Ok(Object::take(client))
        };
        Ok(Box::new(DetachedClient(
            with_timeout(timeout, connect).await?,
        )))
    }
}

struct DetachedClient(ClientWrapper);

#[async_trait]
impl Connection for DetachedClient {
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError> {
        let row = self
            .0
            .query_typed_one(sql, &[(&parameter, Type::TEXT)])
            .await;
        row.and_then(|row| row.try_get(0)).map_err(client_error)
    }

    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        let messages = self.0.simple_query(sql).await.map_err(client_error)?;
        Ok(messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }
}

fn client_error(error: tokio_postgres::Error) -> ClientError {
    match error.as_db_error() {
        Some(error) => ClientError::from_sqlstate(error.code().code(), error.message()),
        None => ClientError::new(FailureKind::Closed, error.to_string()),
    }
}

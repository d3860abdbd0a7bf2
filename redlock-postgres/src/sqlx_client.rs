//! Connects with the settings of a `sqlx::PgPool`. The parent module selects the version of sqlx.

use std::{io, time::Duration};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use redlock_core::{FailureKind, async_trait};
use tokio::time;

use super::{
    sqlx::{self, ConnectOptions, Executor, PgConnection, PgPool, Row, postgres::PgListener},
    statement,
};
use crate::{
    client::{ClientError, Connection, Connector, within},
    config::{APPLICATION_NAME, PostgresConfig},
};

/// The node opens connections of its own with the pool's TLS settings, hooks and current
/// credentials. So it keeps working while the pool is exhausted.
impl From<PgPool> for PostgresConfig {
    fn from(pool: PgPool) -> Self {
        Self::with_connector(SqlxConnector(pool))
    }
}

struct SqlxConnector(PgPool);

impl SqlxConnector {
    /// A pool for one connection. It is made anew each time, because programs rotate passwords.
    fn own_pool(&self) -> PgPool {
        let options = self
            .0
            .options()
            .clone()
            .min_connections(0)
            .max_connections(1);
        let options = options.idle_timeout(None).max_lifetime(None);
        let mut server = (*self.0.connect_options()).clone();
        if server.get_application_name().is_none() {
            server = server.application_name(APPLICATION_NAME);
        }
        options.connect_lazy_with(server)
    }
}

#[async_trait]
impl Connector for SqlxConnector {
    fn label(&self) -> String {
        let options = self.0.connect_options();
        let address = format!("{}:{}", options.get_host(), options.get_port());
        match options.get_database() {
            Some(database) => format!("{address}/{database}"),
            None => address,
        }
    }

    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Connection>, ClientError> {
        if let Ok(connected) = time::timeout(timeout - timeout / 3, self.own_pool().acquire()).await
        {
            let connection = connected.map_err(of_connecting)?.detach();
            return Ok(Box::new(SqlxConnection(connection)));
        }
        // A pool keeps trying after most errors, and does not report them.
        let options = self.0.connect_options();
        within(timeout / 3, async {
            options.connect().await.map_err(of_connecting)
        })
        .await?;
        Err(ClientError::new(
            FailureKind::TimedOut,
            "connecting is slow, or a hook of the pool fails",
        ))
    }

    fn can_listen(&self) -> bool {
        true
    }

    async fn listen(
        &self,
        channel: &str,
        timeout: Duration,
    ) -> Result<BoxStream<'static, String>, ClientError> {
        let listen = async {
            let mut listener = PgListener::connect_with(&self.own_pool())
                .await
                .map_err(of_connecting)?;
            // Waiters must learn that they may have missed a notification.
            listener.eager_reconnect(false);
            listener.listen(channel).await.map_err(of_statement)?;
            Ok(listener)
        };
        let payloads = stream::unfold(within(timeout, listen).await?, |mut listener| async {
            let notification = listener.try_recv().await.ok()??;
            Some((notification.payload().to_owned(), listener))
        });
        Ok(payloads.boxed())
    }
}

struct SqlxConnection(PgConnection);

#[async_trait]
impl Connection for SqlxConnection {
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError> {
        // sqlx prepares and runs a statement in two round trips. Without a transaction, a pooler
        // could run the statement that another client has prepared in between.
        self.script(BEGIN).await?;
        let query = sqlx::query_scalar(statement(sql))
            .bind(parameter)
            .persistent(false);
        let result = query.fetch_one(&mut self.0).await.map_err(of_statement);
        // After an error, this rolls back.
        let committed = self.script("COMMIT").await;
        result.and_then(|answers| committed.map(|_| answers))
    }

    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        let rows = self.0.fetch_all(sqlx::raw_sql(statement(sql))).await;
        let rows = rows.map_err(of_statement)?;
        Ok(rows.last().and_then(|row| row.try_get(0).ok()))
    }
}

/// If this process freezes before its commit, the server ends the transaction and its row locks.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL idle_in_transaction_session_timeout = '3s'";

fn of_connecting(error: sqlx::Error) -> ClientError {
    let kind = match &error {
        // rustls reports a rejected certificate as invalid data.
        sqlx::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
            FailureKind::Misconfigured
        }
        sqlx::Error::Tls(_) | sqlx::Error::Configuration(_) => FailureKind::Misconfigured,
        _ => FailureKind::Unreachable,
    };
    translate(&error, kind)
}

fn of_statement(error: sqlx::Error) -> ClientError {
    let kind = match error {
        sqlx::Error::Io(_) => FailureKind::Closed,
        _ => FailureKind::Protocol,
    };
    translate(&error, kind)
}

/// `kind` applies unless the server has sent the error.
fn translate(error: &sqlx::Error, kind: FailureKind) -> ClientError {
    match error.as_database_error() {
        Some(error) => ClientError::of_server(&error.code().unwrap_or_default(), error.message()),
        None => ClientError::new(kind, error.to_string()),
    }
}

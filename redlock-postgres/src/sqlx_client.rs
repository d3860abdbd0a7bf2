//! Connects with the settings of a `sqlx::PgPool`. The parent module selects the version of sqlx.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io, mem,
    sync::Arc,
    time::Duration,
};

use redlock_core::{
    ConfigError, Error, FailureKind, Lease, LossReason, Redlock, Resource, async_trait,
};
use tokio::time;

use super::{
    sqlx::{
        self, ConnectOptions, Executor, PgConnection, PgPool, Postgres, Row, Transaction,
        postgres::{PgListener, PgRow},
    },
    statement,
};
use crate::{
    client::{ClientError, Connection, Connector, ListeningConnection, PoolRules, within},
    config::PostgresConfig,
    fence::FenceTransaction,
    node::PostgresNode,
    table::APPLICATION_NAME,
};

/// The node opens connections of its own with the pool's TLS settings, hooks and current
/// credentials. So it keeps working while the pool is exhausted. They follow the pool's
/// `max_lifetime`, `idle_timeout`, `set_connect_options` and `close`.
impl From<PgPool> for PostgresConfig {
    fn from(pool: PgPool) -> Self {
        Self::with_connector(SqlxConnector(pool))
    }
}

impl<'c> FenceTransaction<Transaction<'c, Postgres>> for Redlock {
    async fn fence(
        &self,
        transaction: &mut Transaction<'c, Postgres>,
        lease: &(impl AsRef<Lease> + Sync),
    ) -> Result<(), Error> {
        let lease = lease.as_ref();
        let node = self.only_node::<PostgresNode>().ok_or_else(|| {
            ConfigError::new(
                "a transaction can only check a lock in its own database: pass one \
                 `PostgresNode` to the builder, without a wrapper, or use fencing tokens",
            )
        })?;
        let key = |name: &Resource| [self.key_prefix(), name.as_str()].concat().into_bytes();
        let keys: Vec<_> = lease.resources().into_iter().map(key).collect();
        let sql = node
            .table()
            .fence_sql("ANY (ARRAY(SELECT pg_catalog.sha256(pg_catalog.unnest($1))))");
        let query = sqlx::query(statement(&sql))
            .bind(&keys)
            .bind(lease.token().as_bytes())
            .persistent(false);
        let pinned = query.fetch_all(&mut **transaction).await;
        let pinned = pinned.map_err(|error| Error::Transaction(Arc::new(error)))?;
        let missing = (pinned.len() < keys.len()).then_some(LossReason::QuorumLost);
        match lease.earlier_loss().or(missing) {
            Some(reason) => Err(Error::lost(lease.resources(), reason, None)),
            None => Ok(()),
        }
    }
}

struct SqlxConnector(PgPool);

impl SqlxConnector {
    /// A pool for one connection. It is made anew each time, because programs rotate passwords.
    fn own_pool(&self, application_name: Option<&str>) -> PgPool {
        let options = self
            .0
            .options()
            .clone()
            .min_connections(0)
            .max_connections(1);
        let options = options.idle_timeout(None).max_lifetime(None);
        let server = self.0.connect_options();
        let name = application_name.or(server.get_application_name());
        options.connect_lazy_with(
            (*server)
                .clone()
                .application_name(name.unwrap_or(APPLICATION_NAME)),
        )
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
        let pool = self.own_pool(None);
        if let Ok(connected) = time::timeout(timeout - timeout / 3, pool.acquire()).await {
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

    async fn connect_listener(
        &self,
        application_name: &str,
        timeout: Duration,
    ) -> Result<Box<dyn ListeningConnection>, ClientError> {
        let pool = self.own_pool(Some(application_name));
        let connect = async { PgListener::connect_with(&pool).await.map_err(of_connecting) };
        let mut listener = within(timeout, connect).await?;
        // Waiters must learn that they may have missed a notification.
        listener.eager_reconnect(false);
        Ok(Box::new(SqlxListener(listener)))
    }

    fn pool_rules(&self) -> PoolRules {
        // A new password or certificate does not concern a connection that has already logged in.
        let server = self.0.connect_options();
        let mut id = DefaultHasher::new();
        (server.get_host(), server.get_port(), server.get_socket()).hash(&mut id);
        (server.get_database(), server.get_username()).hash(&mut id);
        (server.get_options(), server.get_application_name()).hash(&mut id);
        mem::discriminant(&server.get_ssl_mode()).hash(&mut id);
        PoolRules {
            max_lifetime: self.0.options().get_max_lifetime(),
            idle_timeout: self.0.options().get_idle_timeout(),
            options_id: id.finish(),
            is_closed: self.0.is_closed(),
        }
    }

    async fn pool_closed(&self) {
        self.0.close_event().await;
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
        last_value(self.0.fetch_all(sqlx::raw_sql(statement(sql))).await)
    }
}

struct SqlxListener(PgListener);

#[async_trait]
impl ListeningConnection for SqlxListener {
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        last_value(self.0.fetch_all(sqlx::raw_sql(statement(sql))).await)
    }

    async fn receive(&mut self) -> Option<String> {
        Some(self.0.try_recv().await.ok()??.payload().to_owned())
    }
}

fn last_value(rows: sqlx::Result<Vec<PgRow>>) -> Result<Option<String>, ClientError> {
    let rows = rows.map_err(of_statement)?;
    Ok(rows.last().and_then(|row| row.try_get(0).ok()))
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

//! Executes statements on SQLx connections. The parent module selects the SQLx version.

use redlock_core::{FailureKind, async_trait};

use super::{
    sqlx::{
        self, Executor, PgConnection, Row,
        postgres::{PgListener, PgRow},
    },
    statement,
};
use crate::client::{ClientError, Connection, ListeningConnection};

pub(super) struct SqlxConnection(pub(super) PgConnection);

#[async_trait]
impl Connection for SqlxConnection {
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError> {
        // SQLx prepares and executes in separate round trips. Without a transaction, a pooler could
        // end up executing a statement that another client prepared in between.
        self.script(BEGIN).await?;
        let query = sqlx::query_scalar(statement(sql))
            .bind(parameter)
            .persistent(false);
        let result = query.fetch_one(&mut self.0).await.map_err(into_query_error);
        // If the statement failed, `COMMIT` rolls back.
        let committed = self.script("COMMIT").await;
        result.and_then(|responses| committed.map(|_| responses))
    }

    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        last_value(self.0.fetch_all(sqlx::raw_sql(statement(sql))).await)
    }
}

pub(super) struct SqlxListener(pub(super) PgListener);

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
    let rows = rows.map_err(into_query_error)?;
    Ok(rows.last().and_then(|row| row.try_get(0).ok()))
}

/// If this process freezes before committing, the server aborts the transaction and releases its
/// row locks.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL idle_in_transaction_session_timeout = '3s'";

fn into_query_error(error: sqlx::Error) -> ClientError {
    let kind = match error {
        sqlx::Error::Io(_) => FailureKind::Closed,
        _ => FailureKind::Protocol,
    };
    convert_error(&error, kind)
}

/// Converts an SQLx error. `kind` is only used for client-side errors.
pub(super) fn convert_error(error: &sqlx::Error, kind: FailureKind) -> ClientError {
    match error.as_database_error() {
        Some(error) => {
            ClientError::from_sqlstate(&error.code().unwrap_or_default(), error.message())
        }
        None => ClientError::new(kind, error.to_string()),
    }
}

//! Executes statements on SQLx connections. The parent module selects the SQLx version.

use std::mem;

use redlock_core::{FailureKind, async_trait};

use super::{
    sqlx::{
        self, Connection as _, Executor, PgConnection, Postgres, Row, Type,
        postgres::{PgListener, PgRow},
    },
    statement,
};
use crate::{
    client::{ClientError, Connection, ListeningConnection},
    pooler::PoolerCheck,
};

/// A connection for requests.
///
/// SQLx prepares and executes a statement in separate round trips. On a direct connection, the
/// statement stays prepared, so a call takes one round trip. Behind a pooler, it takes four.
pub(super) struct SqlxConnection {
    connection: PgConnection,
    state: State,
    /// Whether the prepared statement has failed, and must be replaced before it's used again.
    has_failed: bool,
}

enum State {
    /// The connection still has the check's name, which is to be replaced by `application_name`.
    Unchecked {
        check: PoolerCheck,
        application_name: String,
    },
    /// No other client uses the server process.
    Direct,
    /// Each transaction may run on a different server process.
    Shared,
}

impl SqlxConnection {
    /// Wraps a connection that must never keep a statement prepared.
    pub(super) const fn shared(connection: PgConnection) -> Self {
        Self {
            connection,
            state: State::Shared,
            has_failed: false,
        }
    }

    /// Wraps a connection that was opened with `check`'s name. The check is sent along with the
    /// first script, which is the node's handshake, so it takes no round trip of its own.
    pub(super) const fn unchecked(
        connection: PgConnection,
        check: PoolerCheck,
        application_name: String,
    ) -> Self {
        Self {
            connection,
            state: State::Unchecked {
                check,
                application_name,
            },
            has_failed: false,
        }
    }

    /// Executes the statement, preparing it if it isn't cached.
    async fn call_prepared(&mut self, sql: &str, parameter: &str) -> sqlx::Result<Vec<String>> {
        if mem::take(&mut self.has_failed) {
            self.connection.clear_cached_statements().await?;
        }
        // SQLx caches statements by their text. The comment keeps `call_in_transaction` from
        // finding this one, which we can't close once its name may belong to another client.
        let sql = format!("{sql} /* prepared */");
        let types = [<str as Type<Postgres>>::type_info()];
        self.connection
            .prepare_with(statement(&sql), &types)
            .await?;
        // SQLx 0.9.1 doesn't report a missing statement, but evicts it and retries. A query that
        // isn't persistent still uses the cache but never adds to it, so the eviction shows.
        let cached = self.connection.cached_statements_size();
        let query = sqlx::query_scalar(statement(&sql))
            .bind(parameter)
            .persistent(false);
        // The row arrives before the commit, and only `fetch_all` is sure to wait for both.
        let rows = query.fetch_all(&mut self.connection).await;
        if self.connection.cached_statements_size() < cached {
            self.state = State::Shared;
        }
        rows
    }
}

#[async_trait]
impl Connection for SqlxConnection {
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError> {
        if matches!(self.state, State::Direct) {
            let error = match self.call_prepared(sql, parameter).await {
                Ok(mut rows) => return rows.pop().ok_or_else(ClientError::invalid_result),
                Err(error) => into_query_error(error),
            };
            self.has_failed = true;
            // After these errors, the routine hasn't started, so the request can't run twice.
            if is_missing_or_duplicate(&error) {
                self.state = State::Shared;
            } else if !is_stale(&error) {
                return Err(error);
            }
        }
        self.call_in_transaction(sql, parameter).await
    }

    /// Without the transaction, a pooler could end up executing a statement that another client
    /// prepared between our two round trips.
    async fn call_in_transaction(
        &mut self,
        sql: &str,
        parameter: &str,
    ) -> Result<String, ClientError> {
        self.script(BEGIN).await?;
        let query = sqlx::query_scalar(statement(sql))
            .bind(parameter)
            .persistent(false);
        let result = query
            .fetch_one(&mut self.connection)
            .await
            .map_err(into_query_error);
        // If the statement failed, `COMMIT` rolls back.
        let committed = self.script("COMMIT").await;
        result.and_then(|responses| committed.map(|_| responses))
    }

    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        let State::Unchecked {
            check,
            application_name,
        } = &self.state
        else {
            return Ok(last_value(&fetch_all(&mut self.connection, sql).await?));
        };
        let sql = check_and_rename_sql(check, application_name) + sql;
        let rows = fetch_all(&mut self.connection, &sql).await?;
        let [_saved, startup_name, _renamed, rows @ ..] = &rows[..] else {
            return Err(ClientError::invalid_result());
        };
        self.state = if check.is_direct(startup_name.try_get(0).ok()) {
            State::Direct
        } else {
            State::Shared
        };
        Ok(last_value(rows))
    }
}

pub(super) struct SqlxListener(pub(super) PgListener);

#[async_trait]
impl ListeningConnection for SqlxListener {
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        Ok(last_value(&fetch_all(&mut self.0, sql).await?))
    }

    async fn receive(&mut self) -> Option<String> {
        Some(self.0.try_recv().await.ok()??.payload().to_owned())
    }
}

/// Returns statements that run the check and then restore the connection's name, including any
/// change that the pool's hook has made to it. They yield three rows.
///
/// They're sent together so that a pooler runs all of them on the same server process. The `COMMIT`
/// keeps a later error from undoing them, and completes any transaction that a hook left open.
fn check_and_rename_sql(check: &PoolerCheck, application_name: &str) -> String {
    let to_hex = |byte| format!("{byte:02x}");
    let hex: String = application_name.bytes().map(to_hex).collect();
    // Other encodings may lack the name's characters. The server only keeps ASCII anyway.
    let name = format!(
        "CASE getdatabaseencoding() WHEN 'UTF8' THEN convert_from(decode('{hex}', 'hex'), 'UTF8') \
         ELSE encode(decode('{hex}', 'hex'), 'escape') END"
    );
    format!(
        "BEGIN; SET LOCAL search_path = pg_catalog, pg_temp;
        SELECT set_config('redlocks.name',
            replace(current_setting('application_name'), '{unique_name}', {name}), true);
        {check_sql};
        SELECT set_config('application_name', current_setting('redlocks.name'), false);
        COMMIT;",
        unique_name = check.name(),
        check_sql = PoolerCheck::SQL,
    )
}

/// Returns `true` for `invalid_sql_statement_name` and `duplicate_prepared_statement`, which show
/// that the server process is shared even though it passed the check.
fn is_missing_or_duplicate(error: &ClientError) -> bool {
    matches!(error.code(), Some("26000" | "42P05"))
}

/// Returns `true` if the prepared `CALL` refers to a procedure that has been dropped, as in a
/// restore. Older servers, such as 15.4, don't look it up again. The message is never localized.
fn is_stale(error: &ClientError) -> bool {
    error.code() == Some("XX000")
        && error
            .to_string()
            .starts_with("cache lookup failed for procedure")
}

async fn fetch_all(
    connection: impl Executor<'_, Database = Postgres>,
    sql: &str,
) -> Result<Vec<PgRow>, ClientError> {
    let rows = connection.fetch_all(sqlx::raw_sql(statement(sql))).await;
    rows.map_err(into_query_error)
}

fn last_value(rows: &[PgRow]) -> Option<String> {
    rows.last().and_then(|row| row.try_get(0).ok())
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

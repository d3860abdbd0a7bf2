//! Sends statements on one connection, and notices when it has become useless.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::{FailureKind, NodeError};
use tokio::time::{Instant, timeout};
use tokio_postgres::{
    Row,
    error::SqlState,
    types::{ToSql, Type},
};

use crate::{connector::Connection, error, locked};

/// The values of a statement, each with its type.
pub(crate) type Parameters<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// A connection that many tasks share. The server carries out their statements in order.
pub(crate) struct Session {
    pub(crate) label: Arc<str>,
    connection: Connection,
    response_timeout: Duration,
    /// When the first statement after the last answer was sent.
    silent_since: Mutex<Option<Instant>>,
    is_retired: AtomicBool,
}

impl Session {
    pub(crate) fn new(label: Arc<str>, connection: Connection, response_timeout: Duration) -> Self {
        Self {
            label,
            connection,
            response_timeout,
            silent_since: Mutex::default(),
            is_retired: AtomicBool::default(),
        }
    }

    /// One timeout does not make a connection useless: on a new one, a release could overtake its
    /// acquire.
    pub(crate) fn is_usable(&self) -> bool {
        let longest = LONGEST_SILENCE.max(self.response_timeout);
        let is_silent = locked(&self.silent_since).is_some_and(|since| since.elapsed() > longest);
        !is_silent && !self.connection.is_closed() && !self.is_retired.load(Ordering::Relaxed)
    }

    /// Makes later requests use a new connection.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Runs one statement in one round trip. It prepares nothing, so it works behind a pooler.
    ///
    /// # Cancel safety
    ///
    /// The first poll sends the statement. If the future is dropped later, only the answer is lost.
    pub(crate) async fn query(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
    ) -> Result<Vec<Row>, NodeError> {
        locked(&self.silent_since).get_or_insert_with(Instant::now);
        let query = self.connection.query_typed(sql, parameters);
        let Ok(answer) = timeout(self.response_timeout, query).await else {
            return Err(NodeError::timed_out(
                Arc::clone(&self.label),
                self.response_timeout,
            ));
        };
        *locked(&self.silent_since) = None;
        answer.map_err(|error| {
            if error.code().is_some_and(needs_new_connection) {
                self.retire();
            }
            error::of_request(&self.label, &error)
        })
    }

    /// Like [`query`](Self::query), for a statement that returns one row.
    pub(crate) async fn query_one(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
    ) -> Result<Row, NodeError> {
        let row = self.query(sql, parameters).await?.pop();
        row.ok_or_else(|| self.invalid_answer())
    }

    pub(crate) fn invalid_answer(&self) -> NodeError {
        NodeError::new(Arc::clone(&self.label), FailureKind::Protocol)
    }
}

/// After a failover, the address may lead to the new primary. A new connection also creates a table
/// that was dropped.
fn needs_new_connection(code: &SqlState) -> bool {
    [
        SqlState::READ_ONLY_SQL_TRANSACTION,
        SqlState::UNDEFINED_TABLE,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::UNDEFINED_OBJECT,
    ]
    .contains(code)
}

const LONGEST_SILENCE: Duration = Duration::from_secs(3);

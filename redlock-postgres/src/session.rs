//! Sends statements on one connection, and notices when it has become useless.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::{FailureKind, NodeError};
use scopeguard::ScopeGuard;
use tokio::{runtime::Handle, time::timeout};
use tokio_postgres::{
    Row,
    error::SqlState,
    types::{ToSql, Type},
};

use crate::{connector::Connection, error};

/// The values of a statement, each with its type.
pub(crate) type Parameters<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// A connection that many tasks share. The server carries out their statements in order.
pub(crate) struct Session {
    pub(crate) label: Arc<str>,
    /// The runtime that drives the connection.
    pub(crate) runtime: Handle,
    connection: Connection,
    response_timeout: Duration,
    is_probing: AtomicBool,
    is_retired: AtomicBool,
}

impl Session {
    pub(crate) fn new(
        label: Arc<str>,
        connection: Connection,
        response_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            label,
            runtime: Handle::current(),
            connection,
            response_timeout,
            is_probing: AtomicBool::default(),
            is_retired: AtomicBool::default(),
        })
    }

    pub(crate) fn is_usable(&self) -> bool {
        !self.connection.is_closed() && !self.is_retired.load(Ordering::Relaxed)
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
        self: &Arc<Self>,
        sql: &str,
        parameters: Parameters<'_>,
    ) -> Result<Vec<Row>, NodeError> {
        let unanswered = scopeguard::guard(self, Self::probe);
        let query = self.connection.query_typed(sql, parameters);
        let Ok(answer) = timeout(self.response_timeout, query).await else {
            return Err(NodeError::timed_out(
                Arc::clone(&self.label),
                self.response_timeout,
            ));
        };
        ScopeGuard::into_inner(unanswered);
        answer.map_err(|error| {
            if error.code().is_some_and(needs_new_connection) {
                self.retire();
            }
            error::of_request(&self.label, &error)
        })
    }

    pub(crate) fn invalid_answer(&self) -> NodeError {
        NodeError::new(Arc::clone(&self.label), FailureKind::Protocol)
    }

    /// Finds out in the background whether the server still answers, after a caller has given up.
    ///
    /// One timeout is no reason for a new connection, on which a release could overtake its
    /// acquire.
    fn probe(self: &Arc<Self>) {
        if self.is_probing.swap(true, Ordering::Relaxed) {
            return;
        }
        let session = Arc::clone(self);
        self.runtime.spawn(async move {
            let longest = LONGEST_SILENCE.max(session.response_timeout);
            let answer = session.connection.simple_query("SELECT 1");
            if timeout(longest, answer).await.is_err() {
                session.retire();
            }
            session.is_probing.store(false, Ordering::Relaxed);
        });
    }
}

fn needs_new_connection(code: &SqlState) -> bool {
    [
        // After a failover, the address may lead to the new primary.
        SqlState::READ_ONLY_SQL_TRANSACTION,
        // A new connection creates a table that was dropped.
        SqlState::UNDEFINED_TABLE,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::UNDEFINED_OBJECT,
    ]
    .contains(code)
}

const LONGEST_SILENCE: Duration = Duration::from_secs(3);

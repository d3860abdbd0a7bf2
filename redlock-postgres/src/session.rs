//! One connection: checks its server, creates the table, and runs batches.

use std::time::Duration;

use redlock_core::{FailureKind, ServerId};
use serde_json::{Value, json};

use crate::{
    client::{ClientError, Connection, Connector, within},
    config::Settings,
    messages::{Answer, Kind},
    table::Table,
};

/// A connection to a server that may vote.
pub(crate) struct Session {
    connection: Box<dyn Connection>,
    table: Table,
    longest_silence: Duration,
    is_strict: bool,
    pub(crate) facts: ServerFacts,
    /// Whether later requests need a new connection.
    pub(crate) is_broken: bool,
}

/// What `handshake.sql` has found out.
#[derive(Clone, Copy)]
pub(crate) struct ServerFacts {
    pub(crate) id: ServerId,
    /// Whether a crash can undo a commit.
    pub(crate) delays_writes: bool,
    may_create: bool,
    has_table: bool,
    has_routines: bool,
    /// Whether an earlier commit on the table has been waiting for seconds.
    is_stalled: bool,
}

impl Session {
    pub(crate) async fn open(
        connector: &dyn Connector,
        settings: &Settings,
    ) -> Result<Self, ClientError> {
        let table = settings.table.clone();
        let mut connection = connector.connect(settings.connect_timeout).await?;
        let facts = within(
            settings.connect_timeout,
            handshake(&mut *connection, &table),
        )
        .await?;
        if settings.is_strict && facts.delays_writes {
            return Err(misconfigured(
                "it can lose locks in a crash: turn on synchronous_commit and fsync, and keep the \
                 table logged",
            ));
        }
        Ok(Self {
            connection,
            table,
            longest_silence: LONGEST_SILENCE.max(settings.response_timeout),
            is_strict: settings.is_strict,
            facts,
            is_broken: false,
        })
    }

    /// Prepares for requests of this kind. The first write creates the table, but reading does not.
    pub(crate) async fn prepare(&mut self, kind: Kind) -> Result<(), ClientError> {
        if self.is_installed() && !self.facts.is_stalled {
            return Ok(());
        }
        self.read_facts().await?;
        let table = &self.table;
        if self.facts.is_stalled && kind != Kind::Read {
            // A waiting server process does not notice that its client has left. So each new
            // connection that wrote would add one, until the server accepts no more.
            let reason = "earlier commits are still waiting for the disk or a synchronous standby";
            Err(ClientError::new(FailureKind::Rejected, reason))
        } else if self.is_installed() {
            Ok(())
        } else if !self.facts.may_create {
            Err(self.not_created("this role may not create them"))
        } else if kind != Kind::Read {
            self.install().await
        } else if self.facts.has_table {
            Err(misconfigured(format!(
                "the table {table} lacks the routines of this version: {RUN_THE_SQL}"
            )))
        } else {
            Ok(())
        }
    }

    /// Carries out requests in one statement, and returns an answer for each.
    pub(crate) async fn run(&mut self, mut batch: Vec<Value>) -> Result<Vec<Answer>, ClientError> {
        if !self.facts.has_table {
            return Ok(vec![Answer::default(); batch.len()]);
        }
        if self.is_strict {
            for request in &mut batch {
                request["is_strict"] = true.into();
            }
        }
        let mut result = self.call_and_confirm(&batch).await;
        // Another program's `NOTIFY` can block ours. A release matters more than its notification.
        let may_notify = |request: &Value| request["may_notify"] == true;
        if result.as_ref().is_err_and(is_lock_timeout) && batch.iter().any(may_notify) {
            for request in &mut batch {
                request["may_notify"] = false.into();
            }
            result = self.call(&batch).await;
        }
        match result {
            Err(error) if is_lock_timeout(&error) => Ok(vec![Answer::table_is_busy(); batch.len()]),
            Err(error) if error.code() == Some(INSUFFICIENT_PRIVILEGE) => Err(misconfigured(
                format!("{error}: `redlock sql` prints the privileges to grant"),
            )),
            result => result,
        }
    }

    /// Removes some unused rows. Returns whether more are due.
    pub(crate) async fn sweep(&mut self) -> bool {
        let answers = self.call(&[json!({"op": "sweep"})]).await;
        answers.is_ok_and(|answers| answers.iter().any(|answer| answer.0["more"] == true))
    }

    /// Checks that an idle connection still works. A firewall may have dropped it.
    pub(crate) async fn ping(&mut self, timeout: Duration) {
        self.is_broken |= within(timeout, self.connection.script("SELECT ''"))
            .await
            .is_err();
    }

    /// Completes when the connection has ended.
    pub(crate) async fn closed(&mut self) {
        self.connection.closed().await;
        self.is_broken = true;
    }

    const fn is_installed(&self) -> bool {
        self.facts.has_table && self.facts.has_routines
    }

    async fn install(&mut self) -> Result<(), ClientError> {
        let sql = format!(
            "SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL lock_timeout = '1s';\n{}",
            self.table.setup_sql()
        );
        let created = within(self.longest_silence, self.connection.script(&sql)).await;
        let created = self.check(created);
        if !self.is_broken {
            self.read_facts().await?;
        }
        match created {
            // The script fails if another process has been faster.
            _ if self.is_installed() => Ok(()),
            Err(error) if !error.kind().is_permanent() => Err(error),
            Err(error) => Err(self.not_created(&error.to_string())),
            Ok(_) => Err(self.not_created("they were removed at once")),
        }
    }

    fn not_created(&self, reason: &str) -> ClientError {
        misconfigured(format!(
            "the table {} or its routines are missing, and {reason}: {RUN_THE_SQL}, or choose a \
             schema of this role with {CHOOSE_A_SCHEMA}",
            self.table
        ))
    }

    async fn read_facts(&mut self) -> Result<(), ClientError> {
        let facts = handshake(&mut *self.connection, &self.table);
        let facts = within(self.longest_silence, facts).await;
        self.is_broken = facts.is_err();
        self.facts = facts?;
        Ok(())
    }

    /// If the wait for a synchronous standby is cancelled, the server reports success and a warning.
    /// A client that cannot see the warning repeats what was granted. That changes nothing, but the
    /// second commit waits until the standby has the first one too.
    async fn call_and_confirm(&mut self, batch: &[Value]) -> Result<Vec<Answer>, ClientError> {
        let mut answers = self.call(batch).await?;
        let (granted, repeated): (Vec<_>, Vec<_>) = answers
            .iter_mut()
            .zip(batch.iter().cloned())
            .filter(|(answer, _)| answer.0["needs_standby"] == true)
            .unzip();
        if !repeated.is_empty() && !self.connection.sees_warnings() {
            for (answer, confirmed) in granted.into_iter().zip(self.call(&repeated).await?) {
                *answer = confirmed;
            }
        }
        Ok(answers)
    }

    async fn call(&mut self, batch: &[Value]) -> Result<Vec<Answer>, ClientError> {
        let sql = self.table.call_sql();
        let parameter = json!(batch).to_string();
        let text = within(self.longest_silence, self.connection.call(&sql, &parameter)).await;
        let answers: Vec<Value> =
            serde_json::from_str(&self.check(text)?).map_err(|_| invalid())?;
        if answers.len() != batch.len() || !answers.iter().all(Value::is_object) {
            return Err(invalid());
        }
        Ok(answers.into_iter().map(Answer).collect())
    }

    /// Notes whether an error calls for a new connection.
    fn check<T>(&mut self, result: Result<T, ClientError>) -> Result<T, ClientError> {
        if let Err(error) = &result {
            self.is_broken |= match error.code() {
                Some(code) => NEED_A_NEW_CONNECTION
                    .iter()
                    .any(|known| code.starts_with(known)),
                None => error.kind() != FailureKind::Rejected,
            };
        }
        result
    }
}

async fn handshake(
    connection: &mut dyn Connection,
    table: &Table,
) -> Result<ServerFacts, ClientError> {
    let text = connection.script(&table.handshake_sql()).await?;
    let found: Value = serde_json::from_str(&text.ok_or_else(invalid)?).map_err(|_| invalid())?;
    let flag = |name: &str| found[name].as_bool().ok_or_else(invalid);
    if flag("is_standby")? {
        let reason = "the server is a standby: connect to the primary";
        return Err(ClientError::new(FailureKind::Rejected, reason));
    }
    if flag("is_read_only")? {
        let reason = "the database is read-only: turn off default_transaction_read_only";
        return Err(ClientError::new(FailureKind::Rejected, reason));
    }
    if flag("has_table")? && !flag("has_format")? {
        return Err(misconfigured(format!(
            "the table {table} belongs to an incompatible version of redlocks, or to another \
             program: update redlocks, or choose another schema with {CHOOSE_A_SCHEMA}"
        )));
    }
    let routines = found["routines"].as_array().ok_or_else(invalid)?;
    if !routines.is_empty() && !table.has_bodies(routines.iter().filter_map(Value::as_str)) {
        return Err(misconfigured(format!(
            "the routines of the table {table} have been changed: {RUN_THE_SQL}"
        )));
    }
    // Copies of one disk have the same system identifier, so the start time identifies the server.
    let started = found["started"].as_u64().ok_or_else(invalid)?;
    Ok(ServerFacts {
        id: ServerId::new(started.into()),
        delays_writes: flag("delays_writes")?,
        may_create: flag("may_create")?,
        has_table: flag("has_table")?,
        has_routines: !routines.is_empty(),
        is_stalled: flag("is_stalled")?,
    })
}

fn is_lock_timeout(error: &ClientError) -> bool {
    error.code() == Some(LOCK_NOT_AVAILABLE)
}

fn misconfigured(reason: impl Into<String>) -> ClientError {
    ClientError::new(FailureKind::Misconfigured, reason)
}

fn invalid() -> ClientError {
    ClientError::new(FailureKind::Protocol, "the result has an unknown form")
}

const RUN_THE_SQL: &str = "have an administrator run the SQL that `redlock sql` prints";

const CHOOSE_A_SCHEMA: &str = "`?schema=NAME` (for a pool: `PostgresConfig::schema`)";

/// One timeout is no reason for a new connection, on which a release could overtake its acquire.
const LONGEST_SILENCE: Duration = Duration::from_secs(3);

const LOCK_NOT_AVAILABLE: &str = "55P03";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// SQLSTATEs, or their beginnings.
#[rustfmt::skip]
const NEED_A_NEW_CONNECTION: [&str; 7] = [
    // The connection has failed, or the server is ending it.
    "08", "57P",
    // A transaction of the client library has failed, or has timed out.
    "25P",
    // The server is read-only. After a failover, the address may lead to the new primary.
    "25006",
    // The schema, the table or a routine was dropped. A new connection creates it again.
    "3F000", "42P01", "42883",
];

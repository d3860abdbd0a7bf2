//! PostgreSQL support for the outage tests.

use std::{fs, mem};

use redlock_core::{LockNode, Operation};

use super::{
    BoxError, Outage, Route,
    harness::{ACQUIRE, EXTEND, Execution, Harness, InstrumentedServer, PASSWORD},
};
use crate::{
    backend::BackendServer,
    postgres::{self, PgBouncer, Postgres, PostgresOptions},
};

/// A server with an optional pooler, which keeps running when the server fails.
pub(super) struct Database {
    pooler: Option<PgBouncer>,
    process: Postgres,
    route: Route,
}

pub(super) fn prepare(outage: Outage, route: Route) -> Result<Harness<Database>, BoxError> {
    let database = Database::start(route)?;
    let proxy = match &database.pooler {
        Some(pooler) => pooler.proxy()?,
        None => database.process.proxy()?,
    };
    let mut url = proxy.url();
    if outage == Outage::WrongPassword {
        let role = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'another'";
        database.process.sql(role)?;
        url = postgres::url(&format!("app:{PASSWORD}"), proxy.port());
    }
    if route == Route::ThroughPgBouncer {
        url += "?pgbouncer=true";
    }
    Ok(Harness::new(outage, database, proxy, url))
}

impl Database {
    fn start(route: Route) -> Result<Self, BoxError> {
        // Log every statement that completes successfully.
        let options = PostgresOptions::new().set("log_min_duration_statement", "0");
        let process = options.start()?;
        let pooler = match route {
            Route::Direct => None,
            Route::ThroughPgBouncer => Some(PgBouncer::start(&process)?),
        };
        Ok(Self {
            pooler,
            process,
            route,
        })
    }

    fn port(&self) -> u16 {
        let pooler = self.pooler.as_ref();
        pooler.map_or(self.process.port(), PgBouncer::port)
    }
}

impl InstrumentedServer for Database {
    fn process(&mut self) -> &mut dyn BackendServer {
        &mut self.process
    }

    fn executions(&self, operation: Operation) -> Result<u64, BoxError> {
        let name = match operation {
            ACQUIRE => "acquire",
            EXTEND => "extend",
            _ => "release",
        };
        let request = format!(r#""op":"{name}""#);
        // A statement's parameter is logged on the following line.
        let log = self.process.log();
        let statements = log.split(" execute ").skip(1);
        let parameters = statements.filter_map(|rest| rest.lines().nth(1));
        let count: usize = parameters
            .map(|batch| batch.matches(&request).count())
            .sum();
        Ok(count.try_into()?)
    }

    fn keys(&self) -> Result<Vec<String>, BoxError> {
        // Requests are logged before they commit, so take a table lock to wait for the commit.
        if self
            .process
            .sql("SELECT to_regclass('redlocks.locks')")?
            .is_empty()
        {
            return Ok(Vec::new());
        }
        let sql = "LOCK redlocks.locks IN SHARE MODE;
            SELECT name FROM redlocks.locks WHERE expires_at > now()";
        Ok(self.process.sql(sql)?.lines().map(str::to_owned).collect())
    }

    fn connections(&self) -> Result<usize, BoxError> {
        Ok(match &self.pooler {
            Some(pooler) => pooler.connections()?,
            None => self.process.connections()?,
        })
    }

    async fn run_backend_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), BoxError> {
        match outage {
            Outage::WrongPassword => wrong_password(harness, node).await,
            Outage::Replica => standby(harness, node).await,
            Outage::Failover => failover(harness, node).await,
            _ => Err("this outage is not defined for PostgreSQL".into()),
        }
    }
}

async fn wrong_password(
    harness: &mut Harness<Database>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    let correction = format!("ALTER ROLE app PASSWORD '{PASSWORD}'");
    harness.server.process.sql(&correction)?;
    harness.check_recovery(node).await
}

async fn standby(harness: &mut Harness<Database>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.server.process.make_standby()?;
    // Send several requests, since the first may fail just because the restart closed the
    // connection.
    for operation in [ACQUIRE, EXTEND, ACQUIRE] {
        harness
            .check_request_fails(node, operation, Execution::NotExecuted)
            .await?;
    }
    harness.server.process.promote()?;
    harness.check_recovery(node).await
}

/// Fails over to a new server. The old primary becomes read-only but keeps its connections open.
async fn failover(harness: &mut Harness<Database>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    let mut other = Database::start(harness.server.route)?;
    // Copy the schema, which a real standby would have replicated.
    let dump = harness
        .server
        .process
        .program("pg_dump")?
        .arg("--schema-only")
        .output()?;
    let file = other.process.dir().join("objects.sql");
    fs::write(&file, dump.stdout)?;
    other
        .process
        .program("psql")?
        .arg("--file")
        .arg(file)
        .output()?;
    harness.proxy.redirect_to_port(other.port());
    let old = &harness.server.process;
    old.set("default_transaction_read_only", "on")?;
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    mem::swap(&mut harness.server, &mut other);
    harness.check_recovery(node).await
}

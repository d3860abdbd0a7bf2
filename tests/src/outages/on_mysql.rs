//! MySQL support for the outage tests.

use std::mem;

use redlock_core::{LockNode, Operation};
use redlocks::mysql::MySqlStore;

use super::{
    BoxError, Outage,
    harness::{ACQUIRE, EXTEND, Execution, Harness, InstrumentedServer, PASSWORD, ensure},
};
use crate::{backend::BackendServer, mysql::MySql};

pub(super) fn prepare(outage: Outage) -> Result<Harness<MySql>, BoxError> {
    let server = start()?;
    let proxy = server.proxy()?;
    let mut url = proxy.url();
    if outage == Outage::WrongPassword {
        server.sql("CREATE USER app IDENTIFIED BY 'another'; GRANT ALL ON shop.* TO app")?;
        url = url.replace("root@", &format!("app:{PASSWORD}@"));
    }
    Ok(Harness::new(outage, server, proxy, url))
}

/// Starts a server with triggers that record whether the lock was held before and after each
/// compare-and-swap.
fn start() -> Result<MySql, BoxError> {
    let server = MySql::start()?;
    server.sql(&MySqlStore::open(server.url())?.setup_sql())?;
    server.sql(
        "CREATE TABLE swaps (was_held BOOL, is_held BOOL);
        CREATE TRIGGER inserted AFTER INSERT ON redlocks FOR EACH ROW
            INSERT INTO swaps VALUES (FALSE, NEW.data LIKE '% held,%');
        CREATE TRIGGER updated AFTER UPDATE ON redlocks FOR EACH ROW
            INSERT INTO swaps VALUES (OLD.data LIKE '% held,%', NEW.data LIKE '% held,%')",
    )?;
    // Protect rows from the sweep. If it deleted one between a read and the following
    // compare-and-swap, the swap wouldn't be recorded.
    for change in ["INSERT", "UPDATE"] {
        server.sql(&format!(
            "CREATE TRIGGER keep_at_{change} BEFORE {change} ON redlocks FOR EACH ROW
                SET NEW.keep_until = {}",
            i64::MAX
        ))?;
    }
    Ok(server)
}

impl InstrumentedServer for MySql {
    fn process(&mut self) -> &mut dyn BackendServer {
        self
    }

    fn executions(&self, operation: Operation) -> Result<u64, BoxError> {
        let change = match operation {
            ACQUIRE => "NOT was_held AND is_held",
            EXTEND => "was_held AND is_held",
            _ => "was_held AND NOT is_held",
        };
        let count = self.sql(&format!("SELECT COUNT(*) FROM swaps WHERE {change}"))?;
        Ok(count.parse()?)
    }

    fn keys(&self) -> Result<Vec<String>, BoxError> {
        let held = self.sql("SELECT data FROM redlocks WHERE data LIKE '% held,%'")?;
        let names = held.lines().filter_map(|record| record.split(' ').nth(1));
        Ok(names.map(str::to_owned).collect())
    }

    fn connections(&self) -> Result<usize, BoxError> {
        Ok(self.connections()?.len())
    }

    async fn run_backend_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), BoxError> {
        match outage {
            Outage::WrongPassword => wrong_password(harness, node).await,
            Outage::Replica => replica(harness, node).await,
            Outage::Failover => failover(harness, node).await,
            _ => Err("this outage is not defined for MySQL".into()),
        }
    }
}

async fn wrong_password(harness: &mut Harness<MySql>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    let correction = format!("ALTER USER app IDENTIFIED BY '{PASSWORD}'");
    harness.server.sql(&correction)?;
    harness.check_recovery(node).await
}

async fn replica(harness: &mut Harness<MySql>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.server.sql("SET GLOBAL read_only = 1")?;
    for operation in [ACQUIRE, EXTEND] {
        harness
            .check_request_fails(node, operation, Execution::NotExecuted)
            .await?;
    }
    harness.server.sql("SET GLOBAL read_only = 0")?;
    harness.check_recovery(node).await
}

/// Fails over to a new server. The old primary becomes read-only but keeps its connections open.
async fn failover(harness: &mut Harness<MySql>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    let mut old = start()?;
    mem::swap(&mut harness.server, &mut old);
    harness.proxy.redirect_to_port(harness.server.port());
    old.sql("SET GLOBAL read_only = 1")?;
    let before = old.executions(ACQUIRE)?;
    // The read fails and is retried on a new connection.
    harness.check_recovery(node).await?;
    let has_written = old.executions(ACQUIRE)? > before;
    ensure(!has_written, || "the old primary granted a lock".to_owned())
}

//! Kubernetes in the outage tests.

use std::{collections::HashMap, time::Duration};

use redlock_core::{LockNode, Operation};
use serde_json::Value;

use super::{
    Failed, Outage,
    harness::{ACQUIRE, EXTEND, Execution, Harness, Watched},
};
use crate::{
    backend::BackendServer,
    kubernetes::{Admin, Kubernetes},
};

pub(super) struct Leases {
    server: Kubernetes,
    /// The version from which on changes are counted.
    start: String,
}

/// Without `list` and `delete`, no sweep can come between a read and the swap that a test counts.
const VERBS: &[&str] = &["get", "create", "update"];

pub(super) fn prepare(outage: Outage) -> Result<Harness<Leases>, Failed> {
    let server = match outage {
        Outage::AbsentAtStart | Outage::Killed | Outage::Hung => Kubernetes::start()?,
        _ => Kubernetes::shared()?,
    };
    let verbs = match outage {
        Outage::WrongPassword => &["watch"],
        _ => VERBS,
    };
    server.allow_only(verbs)?;
    let list = server
        .admin()
        .send("GET", &Admin::leases(server.namespace()), "")?;
    let start = list["metadata"]["resourceVersion"].as_str();
    let start = start.ok_or("the list has no version")?.to_owned();
    let proxy = server.proxy()?;
    let url = proxy.url();
    Ok(Harness::new(outage, Leases { server, start }, proxy, url))
}

impl Watched for Leases {
    /// The swap of a release does not contain the token.
    const IN_EACH_WRITE: &str = "PUT /";
    const CLOCK_RESOLUTION: Duration = Duration::from_secs(1);

    fn process(&mut self) -> &mut dyn BackendServer {
        &mut self.server
    }

    fn executions(&self, operation: Operation) -> Result<u64, Failed> {
        let wanted = match operation {
            ACQUIRE => (false, true),
            EXTEND => (true, true),
            _ => (true, false),
        };
        let mut held = HashMap::new();
        let mut count = 0;
        for lease in self
            .server
            .admin()
            .history(self.server.namespace(), &self.start)?
        {
            let is_held = held_name(&lease).is_some();
            let was_held = held.insert(lease["metadata"]["name"].to_string(), is_held);
            count += u64::from((was_held == Some(true), is_held) == wanted);
        }
        Ok(count)
    }

    fn keys(&self) -> Result<Vec<String>, Failed> {
        let leases = self.server.admin().list(self.server.namespace())?;
        Ok(leases.iter().filter_map(held_name).collect())
    }

    fn connections(&self) -> Result<usize, Failed> {
        Ok(self.server.connections()?)
    }

    async fn run_own_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), Failed> {
        if outage != Outage::WrongPassword {
            return Err("this outage is not defined for Kubernetes".into());
        }
        // An account has no password, but it can lack its Role.
        harness
            .expect_error(node, ACQUIRE, Execution::NotExecuted)
            .await?;
        harness.server.server.allow_only(VERBS)?;
        harness.expect_recovery(node).await
    }
}

/// The name of the lock, if this Lease is that of a held one.
fn held_name(lease: &Value) -> Option<String> {
    let record = lease["metadata"]["annotations"]["redlocks/record"].as_str()?;
    let name = record.split(' ').nth(1)?;
    record.contains(" held,").then(|| name.to_owned())
}

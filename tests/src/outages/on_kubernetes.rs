//! Kubernetes support for the outage tests.

use std::{collections::HashMap, time::Duration};

use redlock_core::{LockNode, Operation};
use serde_json::Value;

use super::{
    BoxError, Outage,
    harness::{ACQUIRE, EXTEND, Execution, Harness, InstrumentedServer},
};
use crate::{
    backend::BackendServer,
    kubernetes::{Admin, Kubernetes},
};

pub(super) struct Leases {
    server: Kubernetes,
    /// The resource version from which changes are counted.
    start: String,
}

/// Omits `list` and `delete`, so that a sweep can't run between a read and the compare-and-swap
/// being counted.
const VERBS: &[&str] = &["get", "create", "update"];

pub(super) fn prepare(outage: Outage) -> Result<Harness<Leases>, BoxError> {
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

impl InstrumentedServer for Leases {
    /// Matches the HTTP method, because the record written by a release doesn't contain the token.
    const WRITE_MARKER: &str = "PUT /";
    const CLOCK_RESOLUTION: Duration = Duration::from_secs(1);

    fn process(&mut self) -> &mut dyn BackendServer {
        &mut self.server
    }

    fn executions(&self, operation: Operation) -> Result<u64, BoxError> {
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

    fn keys(&self) -> Result<Vec<String>, BoxError> {
        let leases = self.server.admin().list(self.server.namespace())?;
        Ok(leases.iter().filter_map(held_name).collect())
    }

    fn connections(&self) -> Result<usize, BoxError> {
        Ok(self.server.connections()?)
    }

    async fn run_backend_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), BoxError> {
        if outage != Outage::WrongPassword {
            return Err("this outage is not defined for Kubernetes".into());
        }
        // Service accounts have no password, so missing permissions stand in for a wrong one.
        harness
            .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
            .await?;
        harness.server.server.allow_only(VERBS)?;
        harness.check_recovery(node).await
    }
}

/// Returns the lock's name if `lease` represents a held lock.
fn held_name(lease: &Value) -> Option<String> {
    let record = lease["metadata"]["annotations"]["redlocks/record"].as_str()?;
    let name = record.split(' ').nth(1)?;
    record.contains(" held,").then(|| name.to_owned())
}

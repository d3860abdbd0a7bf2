//! Helpers for the Redis Cluster tests.

use redlock_core::{LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Cluster, Options, Server};

use crate::support::{HOUR, resource, token, ttl};

/// Starts a cluster that keeps serving its remaining slots when a master is down.
pub(crate) fn partial_coverage_cluster() -> Cluster {
    let options = Options::new().args(["--cluster-require-full-coverage", "no"]);
    Cluster::with(3, &options).unwrap()
}

/// Returns a resource name that hashes to the master at `index`.
pub(crate) fn name_on(cluster: &Cluster, index: usize) -> String {
    let names = (0..).map(|n| format!("name-{n}"));
    let mut matching =
        names.filter(|name| cluster.owner(cluster.slot(name).unwrap()).unwrap() == index);
    matching.next().unwrap()
}

pub(crate) async fn grants_lock_on(node: &dyn LockNode, name: &str) -> bool {
    let name = resource(name);
    let mine = token("probe");
    let granted = matches!(
        node.acquire(&name, &mine, ttl(HOUR)).await,
        Ok(Vote::Granted { .. })
    );
    granted && node.release(&name, &mine).await.is_ok()
}

/// Closes all command connections, as the servers do when their idle `timeout` elapses.
pub(crate) fn disconnect_clients(servers: &[Server]) {
    for server in servers {
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
    }
}

//! Verifies against a real Sentinel deployment that a node avoids a master that `SENTINEL FAILOVER`
//! is replacing.

use std::{collections::HashMap, time::Duration};

use futures::future::join_all;
use redlock_core::LockNode;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT, sentinel_url},
    each_adapter,
    server::{Sentinel, Server},
};
use tokio::task::spawn_blocking;

use crate::support::{RECOVERY_TIMEOUT, assert_eventually, grants_lock, resource};

/// The client user from the Sentinel manual, which may not subscribe.
const MANUAL_RULES: &str = "-@all +auth +client|getname +client|id +client|setname +command +hello \
    +ping +role +sentinel|get-master-addr-by-name +sentinel|master +sentinel|myid \
    +sentinel|replicas +sentinel|sentinels";

/// The permissions that `docs/managed-redis.md` lists.
const DOCUMENTED_RULES: &str = "-@all +sentinel|get-master-addr-by-name +sentinel|master \
    +subscribe +ping &+switch-master &+try-failover";

each_adapter!(outgoing_master_grants_no_locks_until_failover_has_stalled);
async fn outgoing_master_grants_no_locks_until_failover_has_stalled(adapter: Adapter) {
    let deployment = spawn_blocking(|| Sentinel::start(1, 3).unwrap());
    let mut deployment = deployment.await.unwrap();
    let one_channel = format!("{MANUAL_RULES} +subscribe &+switch-master");
    let nodes = [
        adapter.sentinel(&deployment),
        open_as(adapter, &mut deployment, "documented", DOCUMENTED_RULES),
        open_as(adapter, &mut deployment, "manual", MANUAL_RULES),
        open_as(adapter, &mut deployment, "one_channel", &one_channel),
    ];
    let granting = async || join_all(nodes.iter().map(|node| grants_lock(node))).await;
    assert_eventually(TEST_TIMEOUT, async || granting().await == [true; 4]).await;

    start_endless_failover(&deployment.sentinels()[2]).await;
    // The deadline is short because a subscribed node also polls, every ten seconds.
    let is_refused = &async |node: &AnyNode| {
        let error = node.inspect(&resource("r")).await.err();
        error.is_some_and(|error| {
            !error.kind().is_permanent() && error.to_string().contains("failover is in progress")
        })
    };
    let refusal = |node| assert_eventually(Duration::from_secs(5), move || is_refused(node));
    join_all(nodes.iter().map(refusal)).await;

    assert_eventually(RECOVERY_TIMEOUT, async || granting().await == [true; 4]).await;
}

/// Opens a node that authenticates to the sentinels as a new user with these ACL rules.
fn open_as(adapter: Adapter, deployment: &mut Sentinel, user: &str, rules: &str) -> AnyNode {
    let command = format!("ACL SETUSER {user} on >secret resetchannels {rules}");
    let command: Vec<_> = command.split(' ').collect();
    for sentinel in deployment.sentinels().iter() {
        sentinel.cmd::<()>(&command).unwrap();
    }
    let url = sentinel_url(Sentinel::NAME, &deployment.urls());
    adapter.open(&format!(
        "{url}&sentinelUsername={user}&sentinelPassword=secret"
    ))
}

/// Starts a failover that never promotes the replica, so the other sentinels don't hear of it.
async fn start_endless_failover(leader: &Server) {
    set(leader, &["rename-command", "SLAVEOF", "UNKNOWN"]);
    set(leader, &["failover-timeout", "3600000"]);
    assert_eventually(TEST_TIMEOUT, async || {
        // Keep retrying, since the sentinel rejects or aborts the failover if the replica is slow.
        let _ = leader.cmd::<()>(&["SENTINEL", "FAILOVER", Sentinel::NAME]);
        let fields: HashMap<String, String> =
            leader.cmd(&["SENTINEL", "MASTER", Sentinel::NAME]).unwrap();
        fields.get("failover-state").map(String::as_str) == Some("wait_promotion")
    })
    .await;
}

fn set(sentinel: &Server, setting: &[&str]) {
    let command = [&["SENTINEL", "SET", Sentinel::NAME], setting].concat();
    sentinel.cmd::<()>(&command).unwrap();
}

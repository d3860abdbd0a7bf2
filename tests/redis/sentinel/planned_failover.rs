//! Verifies against a real Sentinel deployment that a node avoids a master that `SENTINEL FAILOVER`
//! is replacing.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use futures::future::join_all;
use redlock_core::LockNode;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT, sentinel_url},
    each_adapter,
    server::Sentinel,
};
use tokio::task::spawn_blocking;

use crate::support::{RECOVERY_TIMEOUT, assert_eventually, grants_lock, resource};

/// The client user from the Sentinel manual, which may not subscribe.
const MANUAL_RULES: &str = "-@all +auth +client|getname +client|id +client|setname +command +hello \
    +ping +role +sentinel|get-master-addr-by-name +sentinel|master +sentinel|myid \
    +sentinel|replicas +sentinel|sentinels";

/// The permissions that `docs/redis-cluster.md` lists.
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
    // With a longer timeout, a request would wait for the failover instead of reporting it.
    let nodes = nodes.map(|node| node.connect_timeout(Duration::from_millis(500)));
    let granting = async || join_all(nodes.iter().map(|node| grants_lock(node))).await;
    assert_eventually(TEST_TIMEOUT, async || granting().await == [true; 4]).await;

    let deployment = spawn_blocking(|| deployment.start_endless_failover().map(|()| deployment));
    let _deployment = deployment.await.unwrap().unwrap();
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

each_adapter!(first_request_waits_until_failover_has_stalled);
async fn first_request_waits_until_failover_has_stalled(adapter: Adapter) {
    let mut deployment = Sentinel::start(1, 1).unwrap();
    let node = open_as(adapter, &mut deployment, "documented", DOCUMENTED_RULES);
    deployment.start_endless_failover().unwrap();
    let start = Instant::now();
    assert!(grants_lock(&node).await);
    assert!(start.elapsed() >= Duration::from_secs(2));
}

each_adapter!(former_master_is_avoided_for_a_while_if_only_the_leader_has_switched);
async fn former_master_is_avoided_for_a_while_if_only_the_leader_has_switched(adapter: Adapter) {
    let mut deployment = Sentinel::start(1, 5).unwrap();
    let node = open_as(adapter, &mut deployment, "documented", DOCUMENTED_RULES);
    // No three sentinels will agree, so the node waits for the leader however slow it is.
    deployment.sentinels()[3].kill();
    deployment.sentinels()[4].kill();
    // The leader can neither announce the new master nor demote the former one.
    let mute = ["rename-command", "PUBLISH", "UNKNOWN"];
    let mute = [["SENTINEL", "SET", Sentinel::NAME], mute].concat();
    deployment.sentinels()[0].cmd::<()>(&mute).unwrap();
    let keep_role = ["ACL", "SETUSER", "default", "-multi", "-slaveof"];
    deployment.servers()[0].cmd::<()>(&keep_role).unwrap();

    let start = Instant::now();
    deployment.planned_failover().unwrap();
    let leader = &deployment.sentinels()[0];
    assert_eventually(TEST_TIMEOUT, async || {
        let fields: HashMap<String, String> =
            leader.cmd(&["SENTINEL", "MASTER", Sentinel::NAME]).unwrap();
        !fields.contains_key("failover-state")
    })
    .await;

    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let elapsed = start.elapsed();
    assert!(
        elapsed >= Duration::from_secs(3),
        "granted after {elapsed:?}"
    );
    assert!(deployment.servers()[0].calls("set").unwrap() > 0);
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

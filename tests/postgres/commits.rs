//! Slow disks and synchronous standbys.

use std::collections::HashSet;

use futures::{StreamExt, future::join_all, stream};
use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    node::{Delivery, Fence, LockNode, NodeError, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::{Postgres, PostgresOptions};
use tokio::{join, time::sleep};

use crate::support::{
    LONG, MS, acquire, config, connect, hour, open, resource, token, wait_until, with_test_timeouts,
};

/// A server on which each durable commit takes 5 ms, and which has the table.
fn slow_disk() -> Postgres {
    let options = PostgresOptions::new()
        .set("commit_delay", "5000")
        .set("commit_siblings", "0");
    let server = options.start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    server
}

/// Makes all durable commits wait for a standby that does not exist.
pub(crate) async fn lose_the_standby(server: &Postgres) {
    server.set("synchronous_standby_names", "absent").unwrap();
    // The setting takes effect a moment after it is shown.
    let client = connect(server).await;
    let writer = tokio::spawn(async move {
        let write = "SELECT pg_logical_emit_message(true, '', '')";
        while client.batch_execute(write).await.is_ok() {}
    });
    wait_until("commits wait", async || waiting(server) == 1).await;
    server
        .sql(&format!("SELECT pg_terminate_backend(pid) {WAITING}"))
        .unwrap();
    writer.await.unwrap();
    wait_until("no commit waits", async || waiting(server) == 0).await;
}

pub(crate) const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// How many server processes wait for a standby.
pub(crate) fn waiting(server: &Postgres) -> usize {
    server
        .sql(&format!("SELECT pid {WAITING}"))
        .unwrap()
        .lines()
        .count()
}

#[tokio::test]
async fn requests_that_wait_together_share_a_commit() {
    let server = slow_disk();
    let node = open(&server.url());
    let mine = token("mine");
    for number in 0..63 {
        node.notify(&resource(&number.to_string())).await.unwrap();
    }
    let grant = async |number: u32| acquire(&node, &number.to_string(), "mine").await;
    let renew = async |number: u32| {
        node.extend(resource(&number.to_string()), &mine, hour())
            .await
            .unwrap()
    };
    let commits = || {
        let ids = server.sql("SELECT xmin FROM redlocks.locks").unwrap();
        ids.lines().collect::<HashSet<_>>().len()
    };
    assert_eq!(join_all((0..63).map(grant)).await, [Vote::granted(); 63]);
    assert_eq!(commits(), 1);
    assert_eq!(join_all((0..63).map(renew)).await, [Vote::granted(); 63]);
    assert_eq!(commits(), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn five_thousand_locks_are_held_on_a_slow_disk() {
    let server = slow_disk();
    let ttl = 40_000 * MS;
    let builder = Redlock::builder().node(open(&server.url()));
    let redlock = builder.ttl(ttl).timeout(LONG).build().unwrap();
    let lock = async |number: u32| redlock.lock(number.to_string()).await.unwrap();
    let guards: Vec<_> = stream::iter(0..5_000)
        .map(lock)
        .buffer_unordered(500)
        .collect()
        .await;
    sleep(ttl).await;
    assert!(guards.iter().all(|guard| guard.is_valid()));
    let held = server.sql("SELECT count(*) FROM redlocks.locks_held");
    assert_eq!(held.unwrap(), "5000");
}

/// Checks that a request waits for the standby, and does not count if that wait is cancelled.
async fn assert_waits_and_fails(
    server: &Postgres,
    request: impl Future<Output = Result<Vote, NodeError>>,
) {
    let (vote, ()) = join!(request, async {
        wait_until("the commit waits", async || waiting(server) == 1).await;
        server
            .sql(&format!("SELECT pg_cancel_backend(pid) {WAITING}"))
            .unwrap();
    });
    let error = vote.unwrap_err();
    assert!(error.to_string().contains("synchronous standby"), "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown);
}

#[tokio::test]
async fn grants_renewals_and_fences_wait_for_the_standby_and_a_cancelled_wait_does_not_count() {
    let server = PostgresOptions::new()
        .set("client_min_messages", "error")
        .start()
        .unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(acquire(&node, "released", "mine").await, Vote::granted());
    lose_the_standby(&server).await;

    let vote = node.release_and_notify(resource("released"), &mine).await;
    assert_eq!(vote.unwrap(), Vote::granted());
    assert_waits_and_fails(&server, node.acquire(&name, &mine, hour())).await;
    // The primary has the row now, but the standby may not.
    assert_waits_and_fails(&server, node.acquire(&name, &mine, hour())).await;
    assert_waits_and_fails(&server, node.extend(&name, &mine, hour())).await;
    assert_waits_and_fails(&server, node.raise_fence(&name, &mine, Fence::new(1))).await;
}

#[tokio::test]
async fn a_strict_node_stays_durable_if_the_setting_changes() {
    let server = Postgres::start().unwrap();
    let node = with_test_timeouts(config(&server.url()).strict());
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    lose_the_standby(&server).await;
    server.set("synchronous_commit", "off").unwrap();
    assert_waits_and_fails(&server, node.acquire(resource("r"), &token("mine"), hour())).await;
}

#[tokio::test]
async fn a_release_in_the_same_statement_does_not_make_a_grant_less_durable() {
    let server = Postgres::start().unwrap();
    assert_eq!(
        acquire(&open(&server.url()), "released", "mine").await,
        Vote::granted()
    );
    lose_the_standby(&server).await;
    let client = connect(&server).await;
    let sql = r#"CALL redlocks.locks_v1_run('[
        {"op": "acquire", "names": ["r"], "token": "mine", "millis": 1000},
        {"op": "release", "names": ["released"], "token": "mine"}]', NULL)"#;
    tokio::spawn(async move { client.batch_execute(sql).await });
    wait_until("the commit waits", async || waiting(&server) == 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_do_not_pile_up_server_processes_while_the_standby_is_down() {
    let server = Postgres::start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    let roles = "CREATE ROLE programs; CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE programs;
        ALTER ROLE app SET role = programs;
        GRANT USAGE ON SCHEMA redlocks TO programs; GRANT ALL ON redlocks.locks TO programs";
    server.sql(roles).unwrap();
    lose_the_standby(&server).await;
    // Such a role cannot see the activity of its own sessions, unless it resets its role.
    let url = server.url_for("app", "secret");
    let nodes = [(); 10].map(|()| PostgresNode::open(&url).unwrap());
    let mine = token("mine");
    // Each client gives up its first connection, and then keeps trying.
    let client = async |(index, node): (usize, &PostgresNode)| {
        let mut refusals = 0;
        let mut number = 0;
        let is_refused_often = async || {
            number += 1;
            let error = node
                .acquire(resource(&format!("{index}:{number}")), &mine, hour())
                .await
                .unwrap_err();
            refusals += u32::from(error.to_string().contains("still waiting"));
            refusals == 20
        };
        wait_until("the node refuses to write", is_refused_often).await;
    };
    join_all(nodes.iter().enumerate().map(client)).await;
    assert!((1..=10).contains(&waiting(&server)), "{}", waiting(&server));
    assert!(server.connections().unwrap() <= 20);
    nodes[0].inspect(&resource("r")).await.unwrap();

    server.set("synchronous_standby_names", "").unwrap();
    let votes = async || nodes[0].acquire(resource("r"), &mine, hour()).await.is_ok();
    wait_until("the node votes", votes).await;
}

//! Verifies commit batching and durability against a real PostgreSQL server with a slow disk or an
//! unavailable synchronous standby.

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

/// Starts a server on which each durable commit takes 5 ms, and creates the lock table.
fn start_with_slow_disk() -> Postgres {
    let options = PostgresOptions::new()
        .set("commit_delay", "5000")
        .set("commit_siblings", "0");
    let server = options.start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    server
}

/// Makes every durable commit wait for a standby that doesn't exist.
pub(crate) async fn require_missing_standby(server: &Postgres) {
    server.set("synchronous_standby_names", "absent").unwrap();
    // The server reports the new setting slightly before it takes effect.
    let client = connect(server).await;
    let writer = tokio::spawn(async move {
        let write = "SELECT pg_logical_emit_message(true, '', '')";
        while client.batch_execute(write).await.is_ok() {}
    });
    wait_until("commits block", async || blocked_commits(server) == 1).await;
    server
        .sql(&format!(
            "SELECT pg_terminate_backend(pid) {BLOCKED_COMMITS}"
        ))
        .unwrap();
    writer.await.unwrap();
    wait_until("no commit is blocked", async || {
        blocked_commits(server) == 0
    })
    .await;
}

pub(crate) const BLOCKED_COMMITS: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Returns the number of server processes waiting for a standby.
pub(crate) fn blocked_commits(server: &Postgres) -> usize {
    server
        .sql(&format!("SELECT pid {BLOCKED_COMMITS}"))
        .unwrap()
        .lines()
        .count()
}

#[tokio::test]
async fn concurrent_requests_share_a_commit() {
    let server = start_with_slow_disk();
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
    let server = start_with_slow_disk();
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

/// Asserts that `request` waits for the standby, and fails if that wait is cancelled.
async fn assert_waits_and_fails(
    server: &Postgres,
    request: impl Future<Output = Result<Vote, NodeError>>,
) {
    let (vote, ()) = join!(request, async {
        wait_until("the commit is blocked", async || {
            blocked_commits(server) == 1
        })
        .await;
        server
            .sql(&format!("SELECT pg_cancel_backend(pid) {BLOCKED_COMMITS}"))
            .unwrap();
    });
    let error = vote.unwrap_err();
    assert!(error.to_string().contains("synchronous standby"), "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown);
}

#[tokio::test]
async fn acquire_extend_and_fencing_wait_for_standby_and_fail_if_cancelled() {
    let server = PostgresOptions::new()
        .set("client_min_messages", "error")
        .start()
        .unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(acquire(&node, "released", "mine").await, Vote::granted());
    require_missing_standby(&server).await;

    let vote = node.release_and_notify(resource("released"), &mine).await;
    assert_eq!(vote.unwrap(), Vote::granted());
    assert_waits_and_fails(&server, node.acquire(&name, &mine, hour())).await;
    // The primary has the row now, but the standby may not.
    assert_waits_and_fails(&server, node.acquire(&name, &mine, hour())).await;
    assert_waits_and_fails(&server, node.extend(&name, &mine, hour())).await;
    assert_waits_and_fails(&server, node.raise_fence(&name, &mine, Fence::new(1))).await;
}

#[tokio::test]
async fn grants_stay_durable_if_synchronous_commit_is_turned_off() {
    let server = Postgres::start().unwrap();
    let strict = with_test_timeouts(config(&server.url()).strict());
    let nodes = [open(&server.url()), strict];
    for node in &nodes {
        assert_eq!(acquire(node, "other", "mine").await, Vote::granted());
    }
    require_missing_standby(&server).await;
    server.set("synchronous_commit", "off").unwrap();
    let mine = token("mine");
    for node in &nodes {
        assert_waits_and_fails(&server, node.acquire(resource("r"), &mine, hour())).await;
    }
}

#[tokio::test]
async fn acquire_batched_with_release_stays_durable() {
    let server = Postgres::start().unwrap();
    assert_eq!(
        acquire(&open(&server.url()), "released", "mine").await,
        Vote::granted()
    );
    require_missing_standby(&server).await;
    let client = connect(&server).await;
    let sql = r#"CALL redlocks.locks_v1_run('[
        {"op": "acquire", "names": ["r"], "token": "mine", "millis": 1000},
        {"op": "release", "names": ["released"], "token": "mine"}]', NULL)"#;
    tokio::spawn(async move { client.batch_execute(sql).await });
    wait_until("the commit is blocked", async || {
        blocked_commits(&server) == 1
    })
    .await;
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
    require_missing_standby(&server).await;
    // This user can't see its own sessions' activity unless it resets its role.
    let url = server.url_for("app", "secret");
    let nodes = [(); 10].map(|()| PostgresNode::open(&url).unwrap());
    let mine = token("mine");
    // Each client abandons its first connection and then keeps retrying.
    let client = async |(index, node): (usize, &PostgresNode)| {
        let mut refusals = 0;
        let mut number = 0;
        let has_enough_refusals = async || {
            number += 1;
            let error = node
                .acquire(resource(&format!("{index}:{number}")), &mine, hour())
                .await
                .unwrap_err();
            refusals += u32::from(error.to_string().contains("still waiting"));
            refusals == 20
        };
        wait_until("the node refuses to write", has_enough_refusals).await;
    };
    join_all(nodes.iter().enumerate().map(client)).await;
    assert!(
        (1..=10).contains(&blocked_commits(&server)),
        "{}",
        blocked_commits(&server)
    );
    assert!(server.connections().unwrap() <= 20);
    nodes[0].inspect(&resource("r")).await.unwrap();

    server.set("synchronous_standby_names", "").unwrap();
    let votes = async || nodes[0].acquire(resource("r"), &mine, hour()).await.is_ok();
    wait_until("the node recovers", votes).await;
}

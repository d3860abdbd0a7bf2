//! Connections that have ended, or no longer answer.

use std::{
    thread,
    time::{Duration, Instant},
};

use redlock_core::{Delivery, FailureKind, LockNode};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Options, Proxy, Server},
};
use tokio::runtime::Builder;

use crate::support::{HOUR, RECOVERY_TIMEOUT, exists, grants_lock, resource, token, ttl, until};

const SHORT: Duration = Duration::from_millis(100);

/// A server without TLS, and one with TLS.
fn servers(options: &Options) -> [Server; 2] {
    [options.clone(), options.clone().tls()].map(|options| options.start().unwrap())
}

each_adapter!(
    #[ignore = "slow"]
    a_connection_that_the_server_closes_while_idle_costs_no_request
);
async fn a_connection_that_the_server_closes_while_idle_costs_no_request(adapter: Adapter) {
    for server in servers(&Options::new().args(["--timeout", "1"])) {
        let node = adapter.node(&server);
        for _ in 0..3 {
            assert!(grants_lock(&node).await, "{}", server.url());
            until(TEST_TIMEOUT, async || {
                server.connections().unwrap().is_empty()
            })
            .await;
        }
    }
}

each_adapter!(sync a_connection_that_ends_while_the_runtime_is_not_running_costs_no_request);
/// A synchronous program may run its runtime only while it uses a lock.
fn a_connection_that_ends_while_the_runtime_is_not_running_costs_no_request(adapter: Adapter) {
    for server in servers(&Options::new()) {
        let node = adapter.node(&server);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(grants_lock(&node)));
        // Connections are checked after a tenth of a second without requests.
        thread::sleep(2 * SHORT);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        assert!(runtime.block_on(grants_lock(&node)), "{}", server.url());
    }
}

each_adapter!(a_dead_connection_is_replaced_if_new_ones_work);
async fn a_dead_connection_is_replaced_if_new_ones_work(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url()).response_timeout(SHORT);
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    proxy.freeze();
    let start = Instant::now();
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    // The node must not reconnect too soon, or a new command could overtake one on the old
    // connection.
    assert!(
        start.elapsed() > Duration::from_secs(2),
        "{:?}",
        start.elapsed()
    );
    proxy.deliver();
    until(TEST_TIMEOUT, async || {
        server.connections().unwrap().len() == 1
    })
    .await;
}

each_adapter!(requests_to_a_silent_server_fail_at_once);
async fn requests_to_a_silent_server_fail_at_once(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(SHORT)
        .connect_timeout(SHORT);
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    server.stop();
    let name = resource("r");
    let mine = token("mine");
    until(TEST_TIMEOUT, async || {
        let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        (error.kind(), error.delivery()) == (FailureKind::Unreachable, Delivery::NotSent)
    })
    .await;
    server.resume();
    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
}

each_adapter!(after_a_hang_requests_are_executed_once_and_in_order);
async fn after_a_hang_requests_are_executed_once_and_in_order(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(Duration::from_millis(100));
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    let connection = server.connections().unwrap();
    let scripts = server.calls("evalsha").unwrap();
    let name = resource("r");
    let mine = token("t");

    server.stop();
    let late = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut);
    assert_eq!(late.delivery(), Delivery::Unknown);
    assert!(
        late.to_string().ends_with("timed out after 100 ms"),
        "{late}"
    );
    // The release times out too, but is executed after the acquire.
    let late = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut);
    server.resume();

    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert!(
        !exists(&server, "r"),
        "the release was executed before its acquire"
    );
    assert_eq!(server.calls("evalsha").unwrap(), scripts + 1);
    // One `SET` for each key, and one for the released lock.
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys + 1,
        "a command was sent twice"
    );
    assert_eq!(
        server.connections().unwrap(),
        connection,
        "the node has reconnected"
    );
}

each_adapter!(a_connection_survives_when_the_server_hangs_for_seconds);
/// The node must not reconnect: commands on a new connection could overtake those on the old one.
async fn a_connection_survives_when_the_server_hangs_for_seconds(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(Duration::from_millis(100));
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    let connections = server.connections().unwrap();
    server.stop();
    let is_silent =
        async || node.inspect(&resource("r")).await.unwrap_err().kind() == FailureKind::Unreachable;
    until(TEST_TIMEOUT, is_silent).await;
    server.resume();
    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    until(TEST_TIMEOUT, async || {
        server.connections().unwrap() == connections
    })
    .await;
}

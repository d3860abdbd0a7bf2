//! Verifies how a node handles closed and unresponsive connections to a real Redis server.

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

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, exists, grants_lock, resource, token, ttl,
};

const SHORT: Duration = Duration::from_millis(100);

/// Starts a plaintext server and a TLS server.
fn plain_and_tls_servers(options: &Options) -> [Server; 2] {
    [options.clone(), options.clone().tls()].map(|options| options.start().unwrap())
}

each_adapter!(
    #[ignore = "slow"]
    request_succeeds_after_server_idle_timeout
);
async fn request_succeeds_after_server_idle_timeout(adapter: Adapter) {
    for server in plain_and_tls_servers(&Options::new().args(["--timeout", "1"])) {
        let node = adapter.node(&server);
        for _ in 0..3 {
            assert!(grants_lock(&node).await, "{}", server.url());
            assert_eventually(TEST_TIMEOUT, async || {
                server.connections().unwrap().is_empty()
            })
            .await;
        }
    }
}

each_adapter!(sync request_succeeds_after_disconnect_while_runtime_is_not_running);
/// The next request succeeds even if the connection closed while the runtime wasn't running. A
/// synchronous application might only drive its runtime while it's using a lock.
fn request_succeeds_after_disconnect_while_runtime_is_not_running(adapter: Adapter) {
    for server in plain_and_tls_servers(&Options::new()) {
        let node = adapter.node(&server);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(grants_lock(&node)));
        // The node checks a connection once it has been idle for 100 ms.
        thread::sleep(2 * SHORT);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        assert!(runtime.block_on(grants_lock(&node)), "{}", server.url());
    }
}

each_adapter!(dead_connection_is_replaced_if_reconnect_succeeds);
async fn dead_connection_is_replaced_if_reconnect_succeeds(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url()).response_timeout(SHORT);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    proxy.freeze();
    let start = Instant::now();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    // The node must not reconnect too soon, or a new command could overtake one on the old
    // connection.
    assert!(
        start.elapsed() > Duration::from_secs(2),
        "reconnected after only {:?}",
        start.elapsed()
    );
    proxy.deliver();
    assert_eventually(TEST_TIMEOUT, async || {
        server.connections().unwrap().len() == 1
    })
    .await;
}

each_adapter!(requests_to_unresponsive_server_fail_fast);
async fn requests_to_unresponsive_server_fail_fast(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(SHORT)
        .connect_timeout(SHORT);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    server.suspend();
    let name = resource("r");
    let mine = token("mine");
    assert_eventually(TEST_TIMEOUT, async || {
        let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        (error.kind(), error.delivery()) == (FailureKind::Unreachable, Delivery::NotSent)
    })
    .await;
    server.resume();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
}

each_adapter!(release_is_sent_to_an_unresponsive_server);
/// A process may exit before the server resumes, and then has no chance to retry.
async fn release_is_sent_to_an_unresponsive_server(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server).response_timeout(SHORT);
    let name = resource("r");
    let mine = token("mine");
    let is_granted = async || node.acquire(&name, &mine, ttl(HOUR)).await.is_ok();
    assert_eventually(TEST_TIMEOUT, is_granted).await;
    server.suspend();
    let is_unresponsive =
        async || node.inspect(&name).await.unwrap_err().kind() == FailureKind::Unreachable;
    assert_eventually(TEST_TIMEOUT, is_unresponsive).await;
    node.release(&name, &mine).await.unwrap_err();
    server.resume();
    assert_eventually(TEST_TIMEOUT, async || !exists(&server, "r")).await;
}

each_adapter!(timed_out_requests_execute_once_and_in_order);
async fn timed_out_requests_execute_once_and_in_order(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(Duration::from_millis(100));
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let connection = server.connections().unwrap();
    let scripts = server.calls("evalsha").unwrap();
    let name = resource("r");
    let mine = token("t");

    server.suspend();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut);
    assert_eq!(error.delivery(), Delivery::Unknown);
    assert!(
        error.to_string().ends_with("timed out after 100 ms"),
        "{error}"
    );
    // The release times out too, but is executed after the acquire.
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut);
    server.resume();

    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert!(
        !exists(&server, "r"),
        "the release was executed before its acquire"
    );
    assert_eq!(server.calls("evalsha").unwrap(), scripts + 1);
    // Expect one `SET` per remaining key, plus one for the released lock.
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys + 1,
        "a command was sent twice"
    );
    assert_eq!(
        server.connections().unwrap(),
        connection,
        "the node should not have reconnected"
    );
}

each_adapter!(connection_survives_long_server_hang);
/// The node keeps its connection while the server hangs, because commands on a new connection could
/// overtake those on the old one.
async fn connection_survives_long_server_hang(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter
        .node(&server)
        .response_timeout(Duration::from_millis(100));
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let connections = server.connections().unwrap();
    server.suspend();
    let is_unresponsive =
        async || node.inspect(&resource("r")).await.unwrap_err().kind() == FailureKind::Unreachable;
    assert_eventually(TEST_TIMEOUT, is_unresponsive).await;
    server.resume();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert_eventually(TEST_TIMEOUT, async || {
        server.connections().unwrap() == connections
    })
    .await;
}

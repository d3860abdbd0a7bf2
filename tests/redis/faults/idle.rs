//! Verifies the health check that a node runs on a long-idle connection, using real Redis servers
//! behind a proxy.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_core::{Guard, LockNode, Redlock, ReleaseOutcome, Renewal};
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Direction, Flow, Proxy, Server},
    timeouts::builder,
};
use tokio::time;

use crate::{
    connections::kind::{Kind, Timeouts},
    support::{HOUR, assert_eventually, exists, grants_lock, has_ttl, resource},
};

each_adapter!(try_acquire_survives_unresponsive_idle_connection);
async fn try_acquire_survives_unresponsive_idle_connection(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    assert_try_acquire_succeeds(adapter.open(&proxy.url()), || proxy.freeze()).await;
}

each_adapter!(try_acquire_survives_idle_connection_reset);
async fn try_acquire_survives_idle_connection_reset(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    assert_try_acquire_succeeds(adapter.open(&proxy.url()), || reset_at_next_use(&proxy)).await;
}

#[tokio::test]
async fn try_acquire_survives_stale_pool_connection() {
    for fault in [Proxy::freeze, reset_at_next_use] {
        let server = Server::start().unwrap();
        let proxy = Proxy::start(&server).unwrap();
        let url = proxy.url();
        let node = Kind::Deadpool.open(&url, Timeouts::Long, Default::default());
        assert_try_acquire_succeeds(node.await.unwrap(), || fault(&proxy)).await;
    }
}

each_adapter!(try_acquire_survives_failover_while_idle);
async fn try_acquire_survives_failover_while_idle(adapter: Adapter) {
    for rules in [["~*", "+info"], ["~*", "-info"], ["~*job*", "+info"]] {
        let [old, new] = [(); 2].map(|()| server_with_user(&rules));
        let proxy = Proxy::start(&old).unwrap();
        let failover = || {
            old.make_read_only().unwrap();
            proxy.redirect_to(&new);
        };
        let mut node = adapter.open(&url_with_credentials(&proxy));
        if rules.contains(&"-info") {
            node = node.allow_eviction();
        }
        assert_try_acquire_succeeds(node, failover).await;
    }
}

each_adapter!(concurrent_requests_share_one_health_check_without_reconnecting);
async fn concurrent_requests_share_one_health_check_without_reconnecting(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    assert!(grants_lock(&node).await);
    proxy.refuse();
    let before = server.calls("del").unwrap();
    let traffic = proxy.traffic();
    stay_idle().await;
    assert_eq!(proxy.traffic().requests.arrived, traffic.requests.arrived);

    let request = async |_| {
        try_join_all(node.connect()).await.unwrap();
        node.inspect(&resource("r")).await.unwrap();
    };
    join_all((0..1000).map(request)).await;
    assert_eq!(server.calls("del").unwrap(), before + 1);
}

each_adapter!(idle_connection_survives_password_rotation_despite_slow_health_check);
async fn idle_connection_survives_password_rotation_despite_slow_health_check(adapter: Adapter) {
    for flow in [Flow::Pass, Flow::Delay(SLOW_REPLY_DELAY)] {
        let server = server_with_user(&["~*"]);
        let proxy = Proxy::start(&server).unwrap();
        let rotate_password = || {
            let command = ["ACL", "SETUSER", "app", "resetpass", ">new"];
            server.cmd::<()>(&command).unwrap();
            proxy.on_request_containing("*", Direction::Replies, flow);
        };
        assert_try_acquire_succeeds(adapter.open(&url_with_credentials(&proxy)), rotate_password)
            .await;
    }
}

each_adapter!(stall_during_health_check_keeps_connection_open);
async fn stall_during_health_check_keeps_connection_open(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    assert!(grants_lock(&node).await);
    let connections = server.connections().unwrap();
    // Route the replacement connection to a server that never responds.
    let unresponsive = Server::start().unwrap();
    unresponsive.suspend();
    proxy.redirect_to(&unresponsive);
    stay_idle().await;
    server.suspend();
    let resume = async {
        assert_eventually(TEST_TIMEOUT, async || proxy.traffic().connections == 2).await;
        server.resume();
    };
    let (connected, ()) = tokio::join!(node.connect().unwrap(), resume);
    connected.unwrap();
    assert!(grants_lock(&node).await);
    assert_eq!(server.connections().unwrap(), connections);
}

each_adapter!(extend_and_release_do_not_wait_for_slow_health_check);
async fn extend_and_release_do_not_wait_for_slow_health_check(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let guard = hold(adapter.open(&proxy.url())).await;
    // Hold back all replies until the server has executed the request.
    let reply_when = async |is_executed: fn(&Server) -> bool| {
        assert_eventually(TEST_TIMEOUT / 2, async || is_executed(&server)).await;
        proxy.set(Direction::Replies, Flow::Pass);
    };
    stay_idle().await;
    proxy.set(Direction::Replies, Flow::Hold);
    let reply = reply_when(|server| has_ttl(server, "job", 2 * HOUR));
    tokio::join!(guard.extend(TWO_HOURS), reply).0.unwrap();

    stay_idle().await;
    proxy.set(Direction::Replies, Flow::Hold);
    let reply = reply_when(|server| !exists(server, "job"));
    tokio::join!(guard.release(), reply).0.check().unwrap();
}

each_adapter!(extend_and_release_survive_stale_connection);
async fn extend_and_release_survive_stale_connection(adapter: Adapter) {
    for fault in [Proxy::freeze, reset_at_next_use] {
        let server = Server::start().unwrap();
        let proxy = Proxy::start(&server).unwrap();
        let guard = hold(adapter.open(&proxy.url())).await;
        fault(&proxy);
        stay_idle().await;
        guard.extend(TWO_HOURS).await.unwrap();
        fault(&proxy);
        stay_idle().await;
        assert!(guard.release().await.is_released());
    }
}

each_adapter!(release_after_failover_reports_new_masters_outcome);
async fn release_after_failover_reports_new_masters_outcome(adapter: Adapter) {
    for expected in [ReleaseOutcome::Released, ReleaseOutcome::Expired] {
        let [old, new] = [(); 2].map(|()| Server::start().unwrap());
        let proxy = Proxy::start(&old).unwrap();
        let guard = hold(adapter.open(&proxy.url())).await;
        if expected == ReleaseOutcome::Released {
            let token: String = old.cmd(&["GETDEL", "job"]).unwrap();
            new.cmd::<()>(&["SET", "job", &token, "EX", "3600"])
                .unwrap();
        }
        old.make_read_only().unwrap();
        proxy.redirect_to(&new);
        stay_idle().await;
        assert_eq!(guard.release().await.outcome(), expected);
    }
}

each_adapter!(release_executed_twice_reports_unknown_outcome);
async fn release_executed_twice_reports_unknown_outcome(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let guard = hold(adapter.open(&proxy.url())).await;
    proxy.on_request_containing("*", Direction::Replies, Flow::Drop);
    stay_idle().await;
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Unknown);
    assert!(!exists(&server, "job"));
}

each_adapter!(extend_and_release_work_after_idling_when_out_of_memory);
async fn extend_and_release_work_after_idling_when_out_of_memory(adapter: Adapter) {
    let server = Server::start().unwrap();
    let guard = hold(adapter.node(&server)).await;
    server.fill_memory().unwrap();
    stay_idle().await;
    guard.extend(TWO_HOURS).await.unwrap();
    stay_idle().await;
    assert!(guard.release().await.is_released());
}

/// Asserts that `try_acquire` succeeds both before and after an idle period during which `event`
/// occurs.
async fn assert_try_acquire_succeeds(node: impl LockNode, event: impl FnOnce()) {
    let redlock = client(node);
    let try_lock = async || {
        let guard = redlock.lock("job").try_acquire().await.unwrap().unwrap();
        assert!(guard.release().await.is_released());
    };
    try_lock().await;
    event();
    stay_idle().await;
    try_lock().await;
}

async fn hold(node: impl LockNode) -> Guard {
    client(node)
        .lock("job")
        .renewal(Renewal::off())
        .await
        .unwrap()
}

fn client(node: impl LockNode) -> Redlock {
    builder().node(node).build().unwrap()
}

/// Advances the clock far enough that the next request triggers a health check.
async fn stay_idle() {
    time::pause();
    time::advance(Duration::from_secs(31)).await;
    time::resume();
}

/// Simulates a NAT that has dropped the connection's mapping. Every RESP command starts with `*`,
/// so the next one triggers the reset.
fn reset_at_next_use(proxy: &Proxy) {
    proxy.on_request_containing("*", Direction::Requests, Flow::CutAfter(0));
}

fn server_with_user(rules: &[&str]) -> Server {
    let server = Server::start().unwrap();
    let user = ["ACL", "SETUSER", "app", "on", ">old", "+@all"];
    server.cmd::<()>(&[&user, rules].concat()).unwrap();
    server
}

fn url_with_credentials(proxy: &Proxy) -> String {
    proxy.url().replace("://", "://app:old@")
}

const TWO_HOURS: Duration = Duration::from_millis(2 * HOUR);

/// Exceeds the 750 ms that a node waits for a health check before trying a new connection.
const SLOW_REPLY_DELAY: Duration = Duration::from_millis(1000);

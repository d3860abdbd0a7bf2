//! The check of a connection after a long idle time.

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
    support::{HOUR, exists, grants_lock, has_ttl, resource, until},
};

each_adapter!(a_silent_connection_costs_no_try);
async fn a_silent_connection_costs_no_try(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    assert_try_succeeds(adapter.open(&proxy.url()), || proxy.freeze()).await;
}

each_adapter!(a_connection_that_is_reset_at_its_next_use_costs_no_try);
async fn a_connection_that_is_reset_at_its_next_use_costs_no_try(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    assert_try_succeeds(adapter.open(&proxy.url()), || reset_at_next_use(&proxy)).await;
}

#[tokio::test]
async fn a_stale_connection_of_a_pool_costs_no_try() {
    for fault in [Proxy::freeze, reset_at_next_use] {
        let server = Server::start().unwrap();
        let proxy = Proxy::start(&server).unwrap();
        let url = proxy.url();
        let node = Kind::Deadpool.open(&url, Timeouts::Long, Default::default());
        assert_try_succeeds(node.await.unwrap(), || fault(&proxy)).await;
    }
}

each_adapter!(a_connection_to_a_former_master_costs_no_try);
async fn a_connection_to_a_former_master_costs_no_try(adapter: Adapter) {
    for rules in [["~*", "+info"], ["~*", "-info"], ["~*job*", "+info"]] {
        let [old, new] = [(); 2].map(|()| server_with_user(&rules));
        let proxy = Proxy::start(&old).unwrap();
        let failover = || {
            old.make_read_only().unwrap();
            proxy.redirect_to(&new);
        };
        assert_try_succeeds(adapter.open(&with_login(&proxy)), failover).await;
    }
}

each_adapter!(a_thousand_requests_share_one_check_and_keep_the_connection);
async fn a_thousand_requests_share_one_check_and_keep_the_connection(adapter: Adapter) {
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

each_adapter!(an_idle_connection_survives_a_new_password_even_if_its_check_is_slow);
async fn an_idle_connection_survives_a_new_password_even_if_its_check_is_slow(adapter: Adapter) {
    for flow in [Flow::Pass, Flow::Delay(SLOW)] {
        let server = server_with_user(&["~*"]);
        let proxy = Proxy::start(&server).unwrap();
        let change = || {
            let command = ["ACL", "SETUSER", "app", "resetpass", ">new"];
            server.cmd::<()>(&command).unwrap();
            proxy.on_request_containing("*", Direction::Replies, flow);
        };
        assert_try_succeeds(adapter.open(&with_login(&proxy)), change).await;
    }
}

each_adapter!(a_stall_during_the_check_does_not_end_the_connection);
async fn a_stall_during_the_check_does_not_end_the_connection(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    assert!(grants_lock(&node).await);
    let connections = server.connections().unwrap();
    // The second connection never gets an answer.
    let hanging = Server::start().unwrap();
    hanging.stop();
    proxy.redirect_to(&hanging);
    stay_idle().await;
    server.stop();
    let resume = async {
        until(TEST_TIMEOUT, async || proxy.traffic().connections == 2).await;
        server.resume();
    };
    let (connected, ()) = tokio::join!(node.connect().unwrap(), resume);
    connected.unwrap();
    assert!(grants_lock(&node).await);
    assert_eq!(server.connections().unwrap(), connections);
}

each_adapter!(an_extension_and_a_release_do_not_wait_for_a_slow_check);
async fn an_extension_and_a_release_do_not_wait_for_a_slow_check(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let guard = hold(adapter.open(&proxy.url())).await;
    // No reply arrives until the server has executed the request.
    let answer_when = async |is_executed: fn(&Server) -> bool| {
        until(TEST_TIMEOUT / 2, async || is_executed(&server)).await;
        proxy.set(Direction::Replies, Flow::Pass);
    };
    stay_idle().await;
    proxy.set(Direction::Replies, Flow::Hold);
    let answer = answer_when(|server| has_ttl(server, "job", 2 * HOUR));
    tokio::join!(guard.extend(TWO_HOURS), answer).0.unwrap();

    stay_idle().await;
    proxy.set(Direction::Replies, Flow::Hold);
    let answer = answer_when(|server| !exists(server, "job"));
    tokio::join!(guard.release(), answer).0.check().unwrap();
}

each_adapter!(a_stale_connection_costs_no_extension_and_no_release);
async fn a_stale_connection_costs_no_extension_and_no_release(adapter: Adapter) {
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

each_adapter!(after_a_failover_the_new_master_decides_the_outcome_of_a_release);
async fn after_a_failover_the_new_master_decides_the_outcome_of_a_release(adapter: Adapter) {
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

each_adapter!(a_release_that_was_executed_twice_reports_no_loss);
async fn a_release_that_was_executed_twice_reports_no_loss(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let guard = hold(adapter.open(&proxy.url())).await;
    proxy.on_request_containing("*", Direction::Replies, Flow::Drop);
    stay_idle().await;
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Unknown);
    assert!(!exists(&server, "job"));
}

each_adapter!(a_lock_is_extended_and_released_on_a_server_that_is_out_of_memory);
async fn a_lock_is_extended_and_released_on_a_server_that_is_out_of_memory(adapter: Adapter) {
    let server = Server::start().unwrap();
    let guard = hold(adapter.node(&server)).await;
    server.fill_memory().unwrap();
    stay_idle().await;
    guard.extend(TWO_HOURS).await.unwrap();
    stay_idle().await;
    assert!(guard.release().await.is_released());
}

/// Tries a lock before and after an idle time, in which `event` happens.
async fn assert_try_succeeds(node: impl LockNode, event: impl FnOnce()) {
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

async fn stay_idle() {
    time::pause();
    time::advance(Duration::from_secs(31)).await;
    time::resume();
}

/// Acts like a NAT that has forgotten the connection. Each command begins with `*`.
fn reset_at_next_use(proxy: &Proxy) {
    proxy.on_request_containing("*", Direction::Requests, Flow::CutAfter(0));
}

fn server_with_user(rules: &[&str]) -> Server {
    let server = Server::start().unwrap();
    let user = ["ACL", "SETUSER", "app", "on", ">old", "+@all"];
    server.cmd::<()>(&[&user, rules].concat()).unwrap();
    server
}

fn with_login(proxy: &Proxy) -> String {
    proxy.url().replace("://", "://app:old@")
}

const TWO_HOURS: Duration = Duration::from_millis(2 * HOUR);

/// Longer than the 750 ms after which the node tries a new connection.
const SLOW: Duration = Duration::from_millis(1000);

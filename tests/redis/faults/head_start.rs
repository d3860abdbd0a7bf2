//! Verifies what the default restart policy costs, and when it stays out of the way, using real
//! Redis servers. `locks::head_start` covers mutual exclusion.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use redlock_testkit::NodeExt;
use redlocks::{
    Guard, Redlock,
    node::{Delivery, LockNode, Vote},
    redis_rs::{
        RedisNode,
        redis::{self, Client, aio::ConnectionManager},
    },
    settings::RestartPolicy,
};
use redlocks_examples::custom_redis_client;
use redlocks_tests::{
    Adapter, each_adapter,
    server::{Options, Proxy, Server},
    timeouts::{self, HOUR, MS, wait_until},
};
use tokio::time::{sleep, timeout};

use crate::support::{clock::with_paced_clock, exists, is_paused, resource, token, ttl};

pub(super) fn client(node: impl LockNode) -> Redlock {
    timeouts::builder().node(node).build().unwrap()
}

/// Waits until the lock is renewed. With a TTL of an hour, only a restart causes that.
pub(super) async fn wait_for_check(guard: &Guard) {
    let expiry = guard.lease().valid_until();
    let is_checked = async || {
        guard.check().unwrap();
        guard.lease().valid_until() > expiry
    };
    wait_until("the holder checks its lock", is_checked).await;
}

/// Restarts the server after `node` has connected, and waits until the node has reached the new one.
async fn restart_and_reconnect(server: &mut Server, node: &dyn LockNode) {
    let name = resource("r");
    node.inspect(&name).await.unwrap();
    server.restart().unwrap();
    let has_reconnected = async || node.inspect(&name).await.is_ok();
    wait_until("the node reconnects", has_reconnected).await;
}

each_adapter!(try_acquire_and_check_succeed_on_a_new_server);
async fn try_acquire_and_check_succeed_on_a_new_server(adapter: Adapter) {
    let started = Instant::now();
    let server = Server::start().unwrap();
    let [trying, checking] = [(); 2].map(|()| client(adapter.node(&server)));
    let (guard, report) = tokio::join!(trying.lock("r").try_acquire(), checking.check());
    assert!(guard.unwrap().is_some());
    assert_eq!(report.unwrap().granted(), 1);
    assert!(started.elapsed() >= RestartPolicy::HEAD_START);
}

each_adapter!(timeout_during_the_pause_names_the_cause_and_the_opt_out);
async fn timeout_during_the_pause_names_the_cause_and_the_opt_out(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    restart_and_reconnect(&mut server, &node).await;
    // Stop the clock, so that the pause outlasts the call on any machine.
    tokio::time::pause();
    let error = client(node).lock("r").timeout(MS).await.unwrap_err();
    let message = error.to_string();
    assert!(error.is_transient(), "{message}");
    assert!(message.contains("has just started"), "{message}");
    assert!(message.contains("restart_policy=trust"), "{message}");
}

each_adapter!(trust_and_quarantine_skip_the_head_start);
async fn trust_and_quarantine_skip_the_head_start(adapter: Adapter) {
    let server = Options::new().persistent().start().unwrap();
    let open = |query| adapter.try_open(&(server.url() + query)).unwrap();
    assert!(open("").restarts().is_some());
    assert!(open("").strict().restarts().is_some());
    let quarantine = RestartPolicy::Quarantine { max_ttl: ttl(1000) };
    for node in [
        open("?restart_policy=trust"),
        open("").restart_policy(RestartPolicy::Trust).unwrap(),
        open("").restart_policy(quarantine).unwrap(),
    ] {
        assert!(node.restarts().is_none());
        let _ = node.check().await;
        assert!(!is_paused(&node));
    }
}

/// Returns `true` if connecting takes no timer. It may yield a few times.
fn is_immediate(connect: impl Future) -> bool {
    let mut connect = std::pin::pin!(connect);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    (0..20).any(|_| connect.as_mut().poll(&mut context).is_ready())
}

// Otherwise, extending, adopting or inspecting a lock would wait for the pause too.
each_adapter!(connecting_does_not_wait_for_the_pause);
async fn connecting_does_not_wait_for_the_pause(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    node.inspect(&name).await.unwrap();
    // The first server's pause must not be mistaken for the restart's.
    wait_until("the first pause ends", async || !is_paused(&node)).await;
    server.restart().unwrap();
    with_paced_clock(&server, async {
        let has_reconnected = async || node.inspect(&name).await.is_ok();
        wait_until("the node reconnects", has_reconnected).await;
        assert!(node.connect().is_none_or(is_immediate));
        assert!(is_paused(&node));
    })
    .await;
}

// Otherwise, a process that reached its quorum elsewhere and exited would leave the key behind.
each_adapter!(paused_node_sets_no_key);
async fn paused_node_sets_no_key(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.restart().unwrap();
    let restarted = Instant::now();
    let (name, mine) = (resource("r"), token("mine"));
    wait_until("the node reconnects", async || {
        node.inspect(&name).await.is_ok()
    })
    .await;

    let acquire = node.acquire(&name, &mine, ttl(60_000));
    let key_is_set = async {
        wait_until("the key is set", async || exists(&server, "r")).await;
        restarted.elapsed()
    };
    let (vote, elapsed) = tokio::join!(acquire, key_is_set);
    assert_eq!(vote.unwrap(), Vote::granted());
    assert!(elapsed >= RestartPolicy::HEAD_START, "{elapsed:?}");
}

#[tokio::test]
async fn grant_that_is_held_back_through_a_second_restart_fails() {
    let mut server = Server::start().unwrap();
    let client = Client::open(server.url()).unwrap();
    let mut manager = ConnectionManager::new(client).await.unwrap();
    let node = RedisNode::borrow_unchecked(manager.clone()).unwrap();
    let (name, mine) = (resource("r"), token("mine"));
    node.acquire(&name, &mine, ttl(60_000)).await.unwrap();
    // The application's own commands make the manager reconnect, which the node doesn't notice.
    let mut restart = async |server: &mut Server| {
        server.restart().unwrap();
        while redis::cmd("PING").exec_async(&mut manager).await.is_err() {}
    };
    restart(&mut server).await;
    // The node trusts the last answer for 250 ms.
    sleep(300 * MS).await;

    let mut acquire = pin!(node.acquire(&name, &mine, ttl(60_000)));
    let held_back = async {
        wait_until("the node has found the first restart", async || {
            is_paused(&node)
        })
        .await;
        // Replies arrive in order, so the grant has been received by the time this completes.
        node.inspect(&name).await.unwrap();
    };
    tokio::select! {
        biased;
        vote = &mut acquire => panic!("the grant was not held back: {vote:?}"),
        () = held_back => {}
    }
    restart(&mut server).await;
    let error = acquire.await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
}

each_adapter!(persistent_server_keeps_its_locks_through_a_restart);
async fn persistent_server_keeps_its_locks_through_a_restart(adapter: Adapter) {
    let mut server = Options::new().persistent().start().unwrap();
    let redlock = client(adapter.node(&server));
    let guard = redlock.lock("r").await.unwrap();
    server.restart().unwrap();
    wait_for_check(&guard).await;
    assert!(redlock.is_locked("r").await.unwrap());
}

each_adapter!(reset_connection_causes_no_pause_and_no_loss);
async fn reset_connection_causes_no_pause_and_no_loss(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    let redlock = client(node.clone());
    let guard = redlock.lock("r").await.unwrap();
    let before = server.calls("script|load").unwrap();
    proxy.cut();
    wait_until("the holder reconnects by itself", async || {
        server.calls("script|load").unwrap() > before
    })
    .await;
    node.check().await.unwrap();
    assert!(!is_paused(&node));
    guard.extend(HOUR).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn custom_client_example_reports_a_loss_soon_after_an_outage() {
    let mut server = Server::start().unwrap();
    let old_client = redis_0_32::Client::open(server.url()).unwrap();
    let redlock = client(custom_redis_client::node(old_client).unwrap());
    let guard = redlock.lock("r").await.unwrap();
    server.kill();
    // By now, a manager with the default backoff is waiting a minute for its next attempt.
    sleep(3000 * MS).await;
    server.restart().unwrap();
    let loss = timeout(20_000 * MS, guard.lost()).await;
    loss.expect("the holder is still waiting to reconnect");
}

#[tokio::test]
#[ignore = "slow"]
async fn holder_backs_off_after_a_long_outage() {
    let mut server = Server::start().unwrap();
    let node = Adapter::REDIS_RS.node(&server);
    let builder = timeouts::builder().runtime(redlocks::runtime::TokioRuntime::new());
    let guard = builder.node(node).build().unwrap().lock("r").await.unwrap();
    server.kill();
    // Accept each attempt, in order to count it, and close it immediately.
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", server.port()));
    let listener = listener.await.unwrap();
    let count_attempts = async |duration| {
        let mut attempts = 0;
        let accept = async {
            while listener.accept().await.is_ok() {
                attempts += 1;
            }
        };
        let _ = timeout(duration, accept).await;
        attempts
    };
    assert!(count_attempts(Duration::from_secs(11)).await > 0);
    let started = Instant::now();
    let attempts = count_attempts(Duration::from_secs(3)).await;
    let limit = 2 + started.elapsed().as_millis() / 500;
    assert!(attempts <= limit, "{attempts} attempts");

    drop(listener);
    server.restart().unwrap();
    timeout(timeouts::LONG, guard.lost()).await.unwrap();
}

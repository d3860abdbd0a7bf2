//! Verifies how a node notices that its server has changed, using real Redis servers and a scripted
//! proxy that keeps its clients' connections open.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::try_join_all};
use redlocks::{
    adapter::{
        ClientError, Command, Connection, Connector, FromUrl, Node, NodeUrl, Opened, ServerError,
        SharedConnector, Value,
    },
    node::{LockNode, async_trait},
    observe::{Observer, Warning},
    redis_rs::RedisConnection,
    runtime::TokioRuntime,
    settings::RestartPolicy,
};
use redlocks_tests::{
    Adapter,
    adapter::with_test_timeouts,
    each_adapter,
    server::{FakeReply, FakeServer, Options, Proxy, Server},
    timeouts::{self, LONG, MS},
};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

use super::head_start::{client, wait_for_check};
use crate::support::{
    clock::{outlast_heartbeat, single_threaded_client, with_paced_clock},
    is_paused,
};

/// Routes each command to a shard by its key, without calling itself a cluster. The first shard
/// answers `INFO`. While a shard is down, its commands get an error reply.
#[derive(Clone)]
struct Gateway(Arc<[Shard]>);

struct Shard {
    connector: SharedConnector<RedisConnection>,
    connection: tokio::sync::Mutex<Option<RedisConnection>>,
}

impl Gateway {
    fn new<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Self {
        let shard = |server: &Server| Shard {
            connector: RedisConnection::connector(&NodeUrl::parse(&server.url()).unwrap()).unwrap(),
            connection: None.into(),
        };
        Self(servers.into_iter().map(shard).collect())
    }

    /// Returns a node that owns its connection to the gateway, and one that borrows it.
    fn nodes(&self) -> [Node<Self>; 2] {
        let connector: SharedConnector<Self> = Arc::new(self.clone());
        let nodes = [Node::new(connector), Node::borrow_unchecked(self.clone())];
        nodes.map(|node| with_test_timeouts(node.unwrap()))
    }
}

impl Connection for Gateway {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let last_digit = command
            .routing_key()
            .chars()
            .last()
            .and_then(|it| it.to_digit(10));
        let shard = &self.0[last_digit.unwrap_or(0) as usize % self.0.len()];
        let mut connection = shard.connection.lock().await;
        if connection.is_none() {
            *connection = shard
                .connector
                .connect(LONG)
                .await
                .ok()
                .map(|it| it.connection);
        }
        if let Some(open) = &*connection {
            match open.send(command).await {
                Err(ClientError::Failed { .. }) => *connection = None,
                reply => return reply,
            }
        }
        Err(ClientError::Server(ServerError::new("upstream failure")))
    }
}

#[async_trait]
impl Connector<Self> for Gateway {
    fn label(&self) -> String {
        "gateway".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened::new(self.clone()))
    }

    fn is_borrowed(&self) -> bool {
        false
    }
}

#[derive(Debug, Default)]
struct RestartLog(Mutex<Vec<String>>);

impl Observer for RestartLog {
    fn warning(&self, warning: &Warning) {
        if let Warning::Restart { label, .. } = warning {
            self.0.lock().unwrap().push(label.to_string());
        }
    }
}

pub(super) fn has_detected_restart(node: &dyn LockNode) -> bool {
    node.restarts().unwrap().next().now_or_never().is_some()
}

/// Long enough for the answer to a heartbeat to go stale.
const STALE: Duration = Duration::from_millis(300);

#[tokio::test]
async fn holder_behind_a_proxy_learns_of_a_restart_before_a_rival_acquires_and_reports_it_once() {
    let mut server = Server::start().unwrap();
    let [holders, rivals] = [(); 2].map(|()| Gateway::new([&server]).nodes());
    for (node, rival) in holders.into_iter().zip(rivals) {
        let log = Arc::<RestartLog>::default();
        let builder = timeouts::builder().runtime(TokioRuntime::new());
        let builder = builder.observer(Arc::clone(&log));
        let redlock = builder.node(node.clone()).build().unwrap();
        let guard = redlock.lock("r").await.unwrap();
        let rival = single_threaded_client(rival);
        rival.check().await.unwrap();
        outlast_heartbeat(&server).await;
        server.restart().unwrap();
        let next = with_paced_clock(&server, async {
            let next = rival.lock("r").await.unwrap();
            assert!(!guard.is_valid(), "the lock has two holders");
            next
        });
        next.await.release().await.check().unwrap();
        redlock.lock("other").await.unwrap().release().await;
        assert_eq!(*log.0.lock().unwrap(), [node.label()]);
    }
}

#[tokio::test]
async fn idle_client_behind_a_proxy_pauses_after_a_restart() {
    let mut server = Server::start().unwrap();
    let gateway = Gateway::new([&server]);
    for node in gateway.nodes() {
        node.check().await.unwrap();
        server.restart().unwrap();
        while gateway.send(&Command::new("PING")).await.is_err() {}
        sleep(STALE).await;
        let started = Instant::now();
        let guard = client(node).lock("r").try_acquire().await.unwrap().unwrap();
        assert!(started.elapsed() >= RestartPolicy::HEAD_START);
        guard.release().await.check().unwrap();
    }
}

#[tokio::test]
async fn shards_behind_a_proxy_are_not_mistaken_for_restarts() {
    let servers = [(); 3].map(|()| Server::start().unwrap());
    for node in Gateway::new(&servers).nodes() {
        let redlock = client(node.clone());
        for name in ["r0", "r1", "r2"] {
            redlock.lock(name).await.unwrap().release().await;
            sleep(STALE).await;
        }
        assert!(!has_detected_restart(&node));
    }
}

#[tokio::test]
async fn other_shards_grant_locks_while_the_one_that_answers_info_is_down() {
    let mut servers = [(); 2].map(|()| Server::start().unwrap());
    let clients = Gateway::new(&servers).nodes().map(client);
    for redlock in &clients {
        redlock.check().await.unwrap();
    }
    servers[0].kill();
    sleep(STALE).await;
    for redlock in &clients {
        let guard = redlock.lock("r1").try_acquire().await.unwrap();
        guard.unwrap().release().await.check().unwrap();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn periodic_handshake_keeps_the_eviction_policy_if_info_fails() {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let redlock = client(Adapter::REDIS_RS.open(&fake.url()));
    redlock.check().await.unwrap();
    fake.set_reply("INFO", FakeReply::Bytes(b"-upstream failure\r\n"));
    let before = server.calls("script|load").unwrap();
    let mut rounds_after_handshake = 0;
    while rounds_after_handshake < 3 {
        redlock.lock("r").await.unwrap().release().await;
        rounds_after_handshake += u32::from(server.calls("script|load").unwrap() > before);
        sleep(STALE).await;
    }
}

#[tokio::test]
async fn outage_behind_a_proxy_that_rejects_info_is_followed_by_a_pause() {
    let server = Server::start_settled().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    fake.set_reply("INFO", FakeReply::Bytes(b"-unsupported command\r\n"));
    for script in ["EVAL", "EVALSHA"] {
        fake.set_reply(script, FakeReply::Bytes(b"-upstream failure\r\n"));
    }
    let node = Adapter::REDIS_RS.open(&fake.url()).allow_eviction();
    let error = node.check().await.unwrap_err();
    assert!(!error.kind().is_permanent(), "{error}");

    fake.forward_all();
    fake.set_reply("INFO", FakeReply::Bytes(b"-unsupported command\r\n"));
    timeouts::wait_until("the node connects", async || node.check().await.is_ok()).await;
    assert!(is_paused(&node));
}

#[tokio::test]
async fn dead_replica_behind_a_proxy_is_not_an_outage() {
    let server = Server::start_settled().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    for read in ["GET", "PTTL"] {
        fake.set_reply(read, FakeReply::Bytes(b"-upstream failure\r\n"));
    }
    let node = Adapter::REDIS_RS.open(&fake.url());
    node.check().await.unwrap();
    assert!(!is_paused(&node));
}

#[tokio::test]
async fn stall_that_no_caller_has_waited_out_causes_no_pause() {
    let server = Server::start_settled().unwrap();
    let connect_timeout = Duration::from_secs(2);
    let node = Adapter::REDIS_RS.open(&server.url());
    let node = node.connect_timeout(connect_timeout);
    server.suspend();
    assert!(node.check().now_or_never().is_none());
    // This runtime has one thread, so the connection attempt's timer fires first.
    sleep(2 * connect_timeout).await;
    server.resume();
    node.check().await.unwrap();
    assert!(!is_paused(&node));
}

#[tokio::test]
async fn proxy_that_gives_up_on_a_stall_after_the_caller_causes_no_pause() {
    let server = Server::start_settled().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    fake.set_reply("EVAL", FakeReply::Bytes(b"-upstream failure\r\n"));
    let node = Adapter::REDIS_RS.open(&fake.url());
    assert!(node.check().now_or_never().is_none());
    let has_failed = async || matches!(node.connect().unwrap().now_or_never(), Some(Err(_)));
    timeouts::wait_until("connecting has failed", has_failed).await;

    fake.forward_all();
    // Until then, a call would get the same failure.
    sleep(STALE).await;
    node.check().await.unwrap();
    assert!(!is_paused(&node));
}

each_adapter!(node_sends_a_few_heartbeats_per_second_and_only_while_it_has_locks);
async fn node_sends_a_few_heartbeats_per_second_and_only_while_it_has_locks(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    // An explicit runtime turns off the renewal thread, which connects if this one is starved.
    let builder = timeouts::builder().runtime(TokioRuntime::new());
    let redlock = builder.node(adapter.open(&proxy.url()));
    let redlock = redlock.build().unwrap();
    redlock.check().await.unwrap();
    let traffic = proxy.traffic().requests.arrived;
    sleep(STALE).await;
    assert_eq!(proxy.traffic().requests.arrived, traffic);

    let held = redlock.lock("held").await.unwrap();
    let started = Instant::now();
    let before = server.calls("info").unwrap();
    for round in 0..4 {
        sleep(STALE).await;
        let locks = (0..100).map(|n| redlock.lock(format!("{round}:{n}")).into_future());
        try_join_all(locks).await.unwrap();
    }
    // The first count was an `INFO` too.
    let beats = server.calls("info").unwrap() - before - 1;
    let limit = 2 + started.elapsed().as_millis() / 100;
    assert!((1..=limit).contains(&beats.into()), "{beats} heartbeats");

    held.release().await;
    let is_silent = async || {
        let traffic = proxy.traffic().requests.arrived;
        sleep(2 * STALE).await;
        proxy.traffic().requests.arrived == traffic
    };
    timeouts::wait_until("the heartbeats stop", is_silent).await;
}

each_adapter!(server_that_denies_info_gets_no_heartbeats_but_a_check_after_each_reconnect);
async fn server_that_denies_info_gets_no_heartbeats_but_a_check_after_each_reconnect(
    adapter: Adapter,
) {
    let rules = ["~*", "&*", "+@all", "-info"];
    let mut server = Options::new().user("app", "secret", rules).start().unwrap();
    let node = adapter
        .open(&server.url_for("app").unwrap())
        .allow_eviction();
    let builder = timeouts::builder().runtime(TokioRuntime::new());
    let redlock = builder.node(node).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    server.cmd::<()>(&["ACL", "LOG", "RESET"]).unwrap();
    sleep(2 * STALE).await;
    redlock.lock("other").await.unwrap().release().await;
    let denials: Vec<redis::Value> = server.cmd(&["ACL", "LOG"]).unwrap();
    assert_eq!(denials, []);

    server
        .cmd::<()>(&["CLIENT", "KILL", "USER", "app"])
        .unwrap();
    wait_for_check(&guard).await;
    server.restart().unwrap();
    timeout(LONG, guard.lost()).await.unwrap();
}

/// `fred` reads `INFO` itself when it connects, and rejects such a server.
#[tokio::test]
async fn info_that_is_not_utf_8_still_identifies_the_server() {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let info = b"$89\r\nconfig_file:/caf\xe9\r\nrun_id:0123456789abcdef0123456789abcdef\r\n\
        maxmemory_policy:noeviction\r\n\r\n";
    fake.set_reply("INFO", FakeReply::Bytes(info));
    let node = Adapter::REDIS_RS.open(&fake.url());
    node.check().await.unwrap();
    assert!(node.info().server_id().is_some());
}

each_adapter!(strict_holder_checks_its_lock_after_a_failover);
async fn strict_holder_checks_its_lock_after_a_failover(adapter: Adapter) {
    let [old, new] = [(); 2].map(|()| Options::new().persistent().start().unwrap());
    let proxy = Proxy::start(&old).unwrap();
    let [holder, rival] =
        [(); 2].map(|()| single_threaded_client(adapter.open(&proxy.url()).strict()));
    let guard = holder.lock("r").await.unwrap();
    rival.check().await.unwrap();
    outlast_heartbeat(&old).await;
    let failed_over = Instant::now();
    proxy.redirect_to(&new);
    proxy.cut();
    with_paced_clock(&new, async {
        let _next = rival.lock("r").await.unwrap();
        assert!(!guard.is_valid(), "the lock has two holders");
    })
    .await;
    let _other = holder.lock("other").await.unwrap();
    assert!(failed_over.elapsed() >= RestartPolicy::HEAD_START);
}

each_adapter!(holder_only_redials_an_unresponsive_server_without_tls);
async fn holder_only_redials_an_unresponsive_server_without_tls(adapter: Adapter) {
    for (options, wait, redials) in [
        (Options::new(), LONG / 2, true),
        (Options::new().tls(), 1500 * MS, false),
    ] {
        let mut server = options.start().unwrap();
        let builder = timeouts::builder().runtime(TokioRuntime::new());
        let builder = builder.node(adapter.node(&server));
        let _guard = builder.build().unwrap().lock("r").await.unwrap();
        server.kill();
        let listener = TcpListener::bind(("127.0.0.1", server.port()))
            .await
            .unwrap();
        // A bare TCP probe closes without sending anything, so it costs no handshake.
        let next_attempt = async || loop {
            let (stream, _) = listener.accept().await.unwrap();
            if stream.peek(&mut [0]).await.is_ok_and(|count| count > 0) {
                return stream;
            }
        };
        let _first = timeout(LONG, next_attempt()).await.unwrap();
        assert_eq!(timeout(wait, next_attempt()).await.is_ok(), redials);
    }
}

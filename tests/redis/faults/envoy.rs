//! Verifies locking behind a proxy that presents itself as a cluster, using real Redis servers and
//! imitations of Envoy and Dragonfly.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use redlock_core::{Cache, hash_tag};
use redlocks::{
    adapter::{
        ClientError, Command, Connection, Connector, FromUrl, Node, NodeUrl, Opened, ServerCache,
        ServerError, SharedConnector, Value,
    },
    node::async_trait,
    redis_rs::RedisConnection,
    settings::RestartPolicy,
};
use redlocks_tests::{
    adapter::with_test_timeouts,
    server::Server,
    timeouts::{LONG, MS},
};
use tokio::time::sleep;

use super::{head_start::client, heartbeat::has_detected_restart};
use crate::support::{is_paused, ttl};

/// Routes commands to the masters by hash tag. `INFO` describes each master and replica in turn,
/// and fails while any of them is down.
#[derive(Clone)]
struct Envoy {
    /// The masters, followed by the replicas.
    upstreams: Arc<[Option<RedisConnection>]>,
    masters: usize,
    info_calls: Arc<AtomicUsize>,
}

impl Envoy {
    async fn new(masters: &[Server], replicas: &[Server]) -> Self {
        let mut upstreams = Vec::new();
        for server in masters.iter().chain(replicas) {
            let url = NodeUrl::parse(&server.url()).unwrap();
            let opened = RedisConnection::connector(&url)
                .unwrap()
                .connect(LONG)
                .await;
            upstreams.push(opened.ok().map(|opened| opened.connection));
        }
        Self {
            upstreams: upstreams.into(),
            masters: masters.len(),
            info_calls: Arc::default(),
        }
    }

    fn node(&self, policy: RestartPolicy) -> Node<Self> {
        let connector: SharedConnector<Self> = Arc::new(self.clone());
        let node = with_test_timeouts(Node::new(connector).unwrap());
        node.restart_policy(policy).unwrap()
    }

    fn shard(&self, key: &str) -> usize {
        let tag = hash_tag(key).unwrap_or(key);
        tag.bytes().map(usize::from).sum::<usize>() % self.masters
    }

    fn name_on(&self, shard: usize) -> String {
        let mut names = (0..).map(|number| format!("r{number}"));
        names.find(|name| self.shard(name) == shard).unwrap()
    }
}

impl Connection for Envoy {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let failure = || ClientError::Server(ServerError::new("upstream failure"));
        if command.name() != "INFO" {
            let upstream = &self.upstreams[self.shard(command.routing_key())];
            return upstream.as_ref().ok_or_else(failure)?.send(command).await;
        }
        let upstreams: Option<Vec<_>> = self.upstreams.iter().map(Option::as_ref).collect();
        let upstreams = upstreams.ok_or_else(failure)?;
        let turn = self.info_calls.fetch_add(1, Ordering::Relaxed) % upstreams.len();
        let info = upstreams[turn].send(command).await?.into_text().unwrap();
        Ok(Value::Bytes(info.replace(":standalone", ":cluster").into()))
    }
}

#[async_trait]
impl Connector<Self> for Envoy {
    fn label(&self) -> String {
        "envoy".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened::new(self.clone()))
    }

    fn is_borrowed(&self) -> bool {
        false
    }
}

/// Dragonfly in emulated cluster mode, which treats `default` like any unknown section of `INFO`.
#[derive(Clone)]
struct Dragonfly(Envoy);

impl Connection for Dragonfly {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let arguments = command.arguments().map(|argument| match argument {
            b"default" => "unknown",
            argument => str::from_utf8(argument).unwrap(),
        });
        let command = arguments.fold(Command::new(command.name()), Command::arg);
        self.0.send(&command).await
    }
}

fn servers<const N: usize>() -> [Server; N] {
    [(); N].map(|()| Server::start_settled().unwrap())
}

#[tokio::test]
async fn several_shards_are_refused_unless_another_policy_is_chosen() {
    let servers = servers::<2>();
    let envoy = Envoy::new(&servers, &[]).await;
    let node = envoy.node(RestartPolicy::default());
    let error = client(node.clone()).lock("r").await.unwrap_err();
    assert!(!error.is_transient(), "{error}");
    for remedy in ["hash tags", "quarantine", "RestartPolicy::Trust"] {
        assert!(error.to_string().contains(remedy), "{error}");
    }
    assert!(node.check().await.is_err());

    let trusting = client(envoy.node(RestartPolicy::Trust));
    let _guard = trusting.lock("r").await.unwrap();
    assert!(client(node).is_locked("r").await.unwrap());
    let quarantined = envoy.node(RestartPolicy::Quarantine { max_ttl: ttl(1000) });
    assert!(
        quarantined
            .check()
            .await
            .unwrap_err()
            .quarantine()
            .is_some()
    );
}

#[tokio::test]
async fn server_without_a_default_info_section_grants_locks() {
    let servers = servers::<1>();
    let dragonfly = Dragonfly(Envoy::new(&servers, &[]).await);
    let node = with_test_timeouts(Node::borrow_unchecked(dragonfly).unwrap());
    let guard = client(node).lock("r").await.unwrap();
    guard.release().await.check().unwrap();
}

#[tokio::test]
async fn acl_that_denies_info_all_grants_locks() {
    let servers = servers::<1>();
    let envoy = Envoy::new(&servers, &[]).await;
    let mut acl = vec!["ACL", "SETUSER", "default", "-info"];
    acl.extend([
        "+info|server",
        "+info|memory",
        "+info|replication",
        "+info|default",
    ]);
    servers[0].cmd::<()>(&acl).unwrap();
    let node = with_test_timeouts(Node::borrow_unchecked(envoy).unwrap());
    let guard = client(node).lock("r").await.unwrap();
    guard.release().await.check().unwrap();
}

#[tokio::test]
async fn replica_reads_are_not_mistaken_for_restarts() {
    let servers = servers::<3>();
    let envoy = Envoy::new(&servers[..1], &servers[1..]).await;
    let node = envoy.node(RestartPolicy::default());
    let redlock = client(node.clone());
    let _held = redlock.lock("held").await.unwrap();
    let info_calls = envoy.info_calls.load(Ordering::Relaxed);
    for _ in 0..3 {
        sleep(300 * MS).await;
        redlock.lock("r").await.unwrap().release().await;
        assert!(!is_paused(&node) && !has_detected_restart(&node));
    }
    // The renewal thread may have connected, which takes four.
    assert!(envoy.info_calls.load(Ordering::Relaxed) <= info_calls + 4);
}

#[tokio::test]
async fn new_trusting_clients_and_caches_work_while_a_shard_is_down() {
    for dead in 0..2 {
        let mut servers = servers::<2>();
        servers[dead].kill();
        let envoy = Envoy::new(&servers, &[]).await;
        let redlock = client(envoy.node(RestartPolicy::Trust));
        let name = envoy.name_on(1 - dead);
        assert!(redlock.lock(&name).try_acquire().await.unwrap().is_some());
        let error = redlock.lock(envoy.name_on(dead)).try_acquire().await;
        assert!(error.unwrap_err().is_transient());

        let cache = ServerCache::from_node(envoy.node(RestartPolicy::default()));
        let value = cache.read(&format!("{{{name}}}")).await;
        assert_eq!(value.unwrap(), None);
    }
}

/// If the shard hung instead, each round of probes would wait for the proxy's timeout.
#[tokio::test]
async fn clients_that_need_no_eviction_policy_do_not_probe_every_shard_for_it() {
    let mut servers = servers::<2>();
    servers[0].kill();
    let envoy = Envoy::new(&servers, &[]).await;
    let name = envoy.name_on(1);
    let probes = || servers[1].calls("info").unwrap();
    let before = probes();
    let cache = ServerCache::from_node(envoy.node(RestartPolicy::default()));
    assert_eq!(cache.read(&format!("{{{name}}}")).await.unwrap(), None);
    let redlock = client(envoy.node(RestartPolicy::Trust).allow_eviction());
    assert!(redlock.lock(&name).try_acquire().await.unwrap().is_some());
    // Counting takes one call itself.
    assert_eq!(probes(), before + 1);
}

#[tokio::test]
async fn outage_of_the_only_shard_is_a_transient_error() {
    let mut servers = servers::<1>();
    servers[0].kill();
    let envoy = Envoy::new(&servers, &[]).await;
    for policy in [RestartPolicy::default(), RestartPolicy::Trust] {
        let error = envoy.node(policy).check().await.unwrap_err();
        assert!(!error.kind().is_permanent(), "{error}");
    }
}

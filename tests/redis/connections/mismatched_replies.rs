//! Verifies that a node never acts on another command's reply, using real servers and connections
//! shared with an application. An independent client holds each lock, so any grant is a false one.

use std::{
    fmt::{Debug, Display},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;
use redis::{ProtocolVersion, aio::ConnectionLike, cluster::ClusterClient};
use redlock_core::{Cache, Delivery, Fence, LockNode, NodeError, Vote};
use redlock_redis::PythonLockNode;
use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    adapter::{ClientError, Command, Connection, Node, ServerCache, Value},
    redis_rs::RedisNode,
};
use redlocks_examples::custom_redis_client::Adapter;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, clients::redis_client, cluster_url, with_test_timeouts},
    server::{Cluster, Server},
    timeouts::{MS, builder},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::support::{HOUR, resource, token, ttl};

type ManagerAdapter = Adapter<redis_0_32::aio::ConnectionManager>;

#[tokio::test]
async fn skipped_reply_on_connection_manager_grants_nothing() {
    let server = Server::start_settled().unwrap();
    let config = redis::aio::ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = redis_client(&server);
    let manager = client.get_connection_manager_with_config(config);
    let manager = manager.await.unwrap();
    let node = with_test_timeouts(RedisNode::borrow_unchecked(manager.clone()).unwrap());
    assert_skipped_reply_grants_nothing(&server, node, move |name, args| {
        let mut manager = manager.clone();
        async move { drop(redis::cmd(name).arg(&args).exec_async(&mut manager).await) }
    })
    .await;
}

#[tokio::test]
async fn skipped_reply_on_custom_adapter_grants_nothing() {
    let server = Server::start_settled().unwrap();
    let connection = custom_adapter(&server).await;
    let node = with_test_timeouts(Node::borrow_unchecked(connection.clone()).unwrap());
    assert_skipped_reply_grants_nothing(&server, node, move |name, [first, second]| {
        let connection = connection.clone();
        let command = Command::new(name).arg(first).arg(second);
        async move { drop(connection.send(&command).await) }
    })
    .await;
}

/// A node neither grants nor renews another client's lock while its cluster connection
/// resubscribes. After a reconnect, `redis` 1.8 resubscribes to all channels with one command. It
/// expects one confirmation, and delivers the others to whichever commands come next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cluster"]
async fn resubscribing_cluster_connection_neither_grants_nor_renews() {
    const NAME: &str = "{shop}:payout";
    let cluster = Cluster::start().unwrap();
    let master = &cluster[cluster.owner(cluster.slot(NAME).unwrap()).unwrap()];
    let holder = independent_client(&cluster_url(cluster.urls()));
    let guard = holder.lock(NAME).await.unwrap();

    let client = ClusterClient::builder(cluster.urls())
        .use_protocol(ProtocolVersion::RESP3)
        .push_sender(|_| Ok::<(), ()>(()))
        .connection_timeout(TEST_TIMEOUT)
        .min_retry_wait(1)
        .max_retry_wait(10);
    let client = client.build().unwrap();
    let name = resource(NAME);
    let mine = token("mine");
    let mut refusals = 0;

    // Start each round with a new connection. Once its replies have shifted, the client's own
    // commands can receive the wrong ones too, so it can't be relied on to resubscribe again.
    for _ in 0..200 {
        let mut connection = client.get_async_connection().await.unwrap();
        for channel in ["{shop}:news", "{shop}:alerts"] {
            connection.subscribe(channel).await.unwrap();
        }
        let node = with_test_timeouts(RedisNode::borrow_unchecked(connection.clone()).unwrap());
        node.check().await.unwrap();
        let mut application = JoinSet::new();
        for _ in 0..8 {
            application.spawn(keep_writing(connection.clone()));
        }
        let count_refusals = async || {
            let mut count = 0;
            for _ in 0..5 {
                let (acquire, extend) = tokio::join!(
                    assert_not_granted(node.acquire(&name, &mine, ttl(HOUR))),
                    assert_not_granted(node.extend(&name, &mine, ttl(HOUR))),
                );
                count += acquire.iter().chain(&extend).count();
            }
            count
        };

        let disconnect = ["CLIENT", "KILL", "TYPE", "pubsub"];
        assert_ne!(master.cmd::<u64>(&disconnect).unwrap(), 0);
        let counts = join_all((0..4).map(|_| count_refusals())).await;
        refusals += counts.iter().sum::<usize>();
        application.shutdown().await;
    }
    assert_ne!(refusals, 0, "no request received its own reply");
    assert!(guard.release().await.is_released());
}

/// The reply to an earlier renewal can't be used to extend or adopt a lost lock. Echoing the lock's
/// token in replies wouldn't be enough, because both renewals have the same token.
#[tokio::test]
async fn earlier_renewal_reply_neither_prolongs_nor_transfers_a_lock() {
    let server = Server::start_settled().unwrap();
    let (connection, node) = Replaying::connect(&server).await;
    let redlock = builder().node(node).build().unwrap();
    let hour = Duration::from_millis(HOUR);
    let guard = redlock.lock("payout").await.unwrap();
    guard.extend(hour).await.unwrap();

    let holder = independent_client(&server.url());
    server.cmd::<()>(&["DEL", "payout"]).unwrap();
    let _held = holder.lock("payout").await.unwrap();

    connection.replay_last_reply();
    assert_mismatch(guard.extend(2 * hour).await);
    assert!(guard.remaining() <= hour);
    assert_mismatch(redlock.adopt(&guard.lease()).await);
}

#[tokio::test]
async fn earlier_grant_neither_restores_a_key_nor_confirms_a_fence() {
    let server = Server::start_settled().unwrap();
    let (connection, node) = Replaying::connect(&server).await;
    let name = resource("payout");
    let mine = token("mine");
    let acquire = || node.acquire_fenced(&name, &mine, ttl(HOUR), Fence::default());
    assert!(matches!(acquire().await, Ok(Vote::Granted { .. })));

    let holder = independent_client(&server.url());
    server.cmd::<()>(&["DEL", "payout"]).unwrap();
    let _held = holder.lock("payout").await.unwrap();

    connection.replay_last_reply();
    assert_mismatch(acquire().await);
    assert_mismatch(node.raise_fence(&name, &mine, Fence::new(1)).await);
}

#[tokio::test]
async fn python_lock_node_rejects_grant_for_another_lock() {
    let server = Server::start_settled().unwrap();
    server.cmd::<()>(&["SET", "lock:payout", "python"]).unwrap();
    let (connection, node) = Replaying::connect(&server).await;
    let node = PythonLockNode::from(node);
    let mine = token("mine");
    let vote = node.acquire(resource("free"), &mine, ttl(HOUR)).await;
    assert_eq!(vote.unwrap(), Vote::granted());

    connection.replay_last_reply();
    assert_mismatch(node.acquire(resource("payout"), &mine, ttl(HOUR)).await);
    assert_mismatch(node.extend(resource("payout"), &mine, ttl(HOUR)).await);
}

#[tokio::test]
async fn status_of_another_key_does_not_hide_a_job_mark() {
    let server = Server::start_settled().unwrap();
    let job = |redlock: &Redlock| redlock.once("invoices", "monday", TEST_TIMEOUT);
    let other_host = independent_client(&server.url());
    let (_guard, mark) = job(&other_host).acquire().await.unwrap().unwrap();
    mark.set().await.unwrap();

    let (connection, node) = Replaying::connect(&server).await;
    let redlock = builder().node(node).build().unwrap();
    assert!(!redlock.is_locked("free").await.unwrap());
    connection.replay_last_reply();
    assert_mismatch(job(&redlock).is_done().await);
}

#[tokio::test]
async fn cache_rejects_value_of_another_key() {
    let server = Server::start_settled().unwrap();
    let (connection, node) = Replaying::connect(&server).await;
    let cache = ServerCache::from_node(node);
    cache.write("ann", b"100", ttl(HOUR)).await.unwrap();
    assert_eq!(cache.read("ann").await.unwrap().unwrap(), b"100");

    connection.replay_last_reply();
    assert_mismatch(cache.read("bob").await);
}

#[tokio::test]
async fn mismatched_refusal_is_transient_and_requires_a_release() {
    let server = Server::start_settled().unwrap();
    let holder = independent_client(&server.url());
    let _held = holder.lock("payout").await.unwrap();
    let (connection, node) = Replaying::connect(&server).await;
    let mine = token("mine");
    let acquire = |name| node.acquire(resource(name), &mine, ttl(HOUR));
    assert!(matches!(acquire("payout").await, Ok(Vote::Refused(_))));

    connection.replay_last_reply();
    let error = acquire("free").await.unwrap_err();
    assert_eq!(server.cmd::<String>(&["GET", "free"]).unwrap(), "mine");
    assert_eq!(error.delivery(), Delivery::Unknown);
    assert!(!error.kind().is_permanent(), "{error}");
}

/// Shifts all replies with `CLIENT REPLY SKIP`, then tries every kind of lock while the application
/// keeps sending `SET`. `send` sends one command on the connection that `node` borrows.
async fn assert_skipped_reply_grants_nothing<F: Future<Output = ()> + Send + 'static>(
    server: &Server,
    node: impl LockNode,
    send: impl Fn(&'static str, [&'static str; 2]) -> F + Clone + Send + 'static,
) {
    let holder = independent_client(&server.url());
    let _held = [
        holder.lock("payout").await.unwrap(),
        holder.semaphore("exports", 1).acquire().await.unwrap(),
        holder.rw_lock("catalog").write().await.unwrap(),
    ];
    let redlock = builder().node(node).build().unwrap();
    redlock.lock("free").await.unwrap().release().await;

    let mut application = JoinSet::new();
    let write = send.clone();
    application.spawn(async move {
        loop {
            tokio::spawn(write("SET", ["session", "1"]));
            sleep(MS).await;
        }
    });
    send("CLIENT", ["REPLY", "SKIP"]).await;

    for _ in 0..10 {
        assert_mismatch(redlock.lock("payout").try_acquire().await);
        assert_mismatch(redlock.lock("payout").fenced().try_acquire().await);
        assert_mismatch(redlock.lock_all(["payout", "free"]).try_acquire().await);
        assert_mismatch(redlock.semaphore("exports", 1).try_acquire().await);
        assert_mismatch(redlock.rw_lock("catalog").try_read().await);
        assert_mismatch(redlock.rw_lock("catalog").try_write().await);
    }
}

/// Returns the node's refusal, or `None` if the request fails or hangs. The cluster client may
/// never respond to a command that is sent just as its connection closes.
async fn assert_not_granted(
    request: impl Future<Output = Result<Vote, NodeError>>,
) -> Option<Vote> {
    let vote = timeout(1_000 * MS, request).await.ok()?.ok()?;
    assert!(!matches!(vote, Vote::Granted { .. }), "{vote:?}");
    Some(vote)
}

#[track_caller]
fn assert_mismatch(result: Result<impl Debug, impl Display>) {
    let error = result.expect_err("a mismatched reply should be rejected");
    assert!(error.to_string().contains("another command"), "{error}");
}

fn independent_client(url: &str) -> Redlock {
    let node = with_test_timeouts(RedisNode::open(url).unwrap());
    builder().node(node).build().unwrap()
}

async fn custom_adapter(server: &Server) -> ManagerAdapter {
    let client = redis_0_32::Client::open(server.url()).unwrap();
    Adapter(client.get_connection_manager().await.unwrap())
}

async fn keep_writing(mut connection: impl ConnectionLike) {
    let set = redis::Cmd::set("{shop}:session", 1);
    loop {
        let _ = set.exec_async(&mut connection).await;
    }
}

/// A connection that sends every command, but can be told to keep returning an earlier reply.
#[derive(Clone)]
struct Replaying {
    connection: ManagerAdapter,
    replies: Arc<Mutex<Replies>>,
}

#[derive(Default)]
struct Replies {
    last: Option<Value>,
    replayed: Option<Value>,
}

impl Replaying {
    async fn connect(server: &Server) -> (Self, Node<Self>) {
        let this = Self {
            connection: custom_adapter(server).await,
            replies: Arc::default(),
        };
        (
            this.clone(),
            with_test_timeouts(Node::borrow_unchecked(this).unwrap()),
        )
    }

    fn replay_last_reply(&self) {
        let mut replies = self.replies.lock().unwrap();
        replies.replayed = replies.last.take();
    }
}

impl Connection for Replaying {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let reply = self.connection.send(command).await?;
        let mut replies = self.replies.lock().unwrap();
        replies.last = Some(reply.clone());
        Ok(replies.replayed.clone().unwrap_or(reply))
    }
}

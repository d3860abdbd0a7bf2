//! No failure of a real server reveals a password or a token, with any client library.

use std::{mem, time::Duration};

use futures::StreamExt;
use redlock_core::RuntimeThread;
use redlock_testkit::NodeExt;
use redlocks::{
    Lease, Redlock, RedlockBuilder,
    adapter::{Connection, FromUrl, Node, ServerCache},
    cache::Cache,
    fred::{
        FredConnection, FredNode,
        fred::{
            interfaces::ClientLike,
            types::{Builder, config::Config},
        },
    },
    mysql::MySqlStore,
    node::{Resource, Token, Ttl},
    redis_rs::{RedisConfig, RedisConnection, RedisNode, deadpool_redis, redis},
};
use redlocks_tests::{
    backend::{self, BackendKind},
    mysql::{MySql, MySqlOptions},
    on_each_backend,
    secrets::Transcript,
    server::{Cluster, FakeReply, FakeServer, Options, Sentinel, Server},
};
use tracing::subscriber::DefaultGuard;

/// Defines a test for each client library.
macro_rules! with_both_libraries {
    ($($(#[$attribute:meta])* $test:ident,)*) => {$(
        mod $test {
            #[tokio::test]
            $(#[$attribute])*
            async fn redis_rs() {
                super::$test::<super::RedisConnection>().await;
            }

            #[tokio::test]
            $(#[$attribute])*
            async fn fred() {
                super::$test::<super::FredConnection>().await;
            }
        }
    )*};
}

with_both_libraries!(
    successful_calls_and_warnings_show_no_secret,
    a_failed_login_shows_no_secret,
    forbidden_commands_show_no_secret,
    unknown_commands_show_no_secret,
    failing_scripts_show_no_secret,
    a_server_that_cannot_write_shows_no_secret,
    a_server_that_hangs_or_dies_shows_no_secret,
    a_server_that_repeats_commands_shows_no_secret,
    invalid_answers_show_no_secret,
    an_untrusted_certificate_shows_no_secret,
    sentinels_show_no_secret,
    #[ignore = "slow"]
    a_cluster_shows_no_secret,
    invalid_urls_show_no_secret,
);

async fn successful_calls_and_warnings_show_no_secret<C: FromUrl>() {
    let evicting = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
    let server = with_password().args(evicting).start().unwrap();
    let search = Search::start();
    search.use_url::<C>(&server.url()).await;
    search.check(&["Acquired {", "Released {", "noeviction"]);
    search.use_node(open::<C>(&server.url()).strict()).await;
    search.check(&["cannot be used"]);
}

async fn a_failed_login_shows_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let search = Search::start();
    for login in [":wrong-secret", "nobody:wrong-secret"] {
        for protocol in ["resp2", "resp3"] {
            let port = server.port();
            let url = format!("redis://{login}@127.0.0.1:{port}?protocol={protocol}");
            search.use_url::<C>(&url).await;
            search.check(&["cannot be used"]);
        }
    }

    let without_password = Server::start().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}", without_password.port());
    search.use_url::<C>(&url).await;
    search.check(&["cannot be used"]);
}

async fn forbidden_commands_show_no_secret<C: FromUrl>() {
    let users = [
        ("no-scripts", "-@scripting"),
        ("no-set", "-set"),
        ("no-deletion", "-del"),
        ("no-keys", "resetkeys"),
        ("no-subscriptions", "-subscribe"),
    ];
    let mut options = with_password();
    for (name, rule) in users {
        options = options.user(name, PASSWORD, ["~*", "&*", "+@all", rule]);
    }
    let server = options.start().unwrap();
    let search = Search::start();
    for (name, _) in users {
        server.cmd::<()>(&["FLUSHALL"]).unwrap();
        search.use_url::<C>(&server.url_for(name).unwrap()).await;
        search.check(&["NodeError"]);
    }
}

/// The error of a real server for an unknown command repeats the arguments.
async fn unknown_commands_show_no_secret<C: FromUrl>() {
    let search = Search::start();
    for command in ["SET", "EVALSHA"] {
        let options = with_password().args(["--rename-command", command, "RENAMED"]);
        let server = options.start().unwrap();
        search.use_url::<C>(&server.url()).await;
        search.check(&["NodeError"]);
    }
}

async fn failing_scripts_show_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    server.cmd::<()>(&["RPUSH", RESOURCE, "item"]).unwrap();
    let search = Search::start();
    search.use_url::<C>(&server.url()).await;
    search.check(&["NodeError"]);
}

async fn a_server_that_cannot_write_shows_no_secret<C: FromUrl>() {
    let search = Search::start();
    for fault in [Server::fill_memory, Server::make_read_only] {
        let server = with_password().start().unwrap();
        let connected = open::<C>(&server.url());
        connected.check().await.unwrap();
        fault(&server).unwrap();
        search.use_node(connected).await;
        search.check(&["NodeFailed {"]);
        search.use_url::<C>(&server.url()).await;
        search.check(&["NodeFailed {"]);
    }
}

async fn a_server_that_hangs_or_dies_shows_no_secret<C: FromUrl>() {
    let mut server = with_password().start().unwrap();
    let search = Search::start();
    let impatient = Duration::from_millis(20);
    let waiting = open::<C>(&server.url());
    let cut_off = open::<C>(&server.url());
    waiting.check().await.unwrap();
    cut_off.check().await.unwrap();

    server.stop();
    let connecting = open::<C>(&server.url());
    for node in [waiting, connecting] {
        let node = node.connect_timeout(impatient).response_timeout(impatient);
        search.use_node(node).await;
        search.check(&["TimedOut"]);
    }

    server.kill();
    search.use_node(cut_off).await;
    search.check(&["Unreachable"]);
}

async fn a_server_that_repeats_commands_shows_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let search = Search::start();
    for answer in [FakeReply::QuotedArguments, FakeReply::PlainArguments] {
        for protocol in ["resp2", "resp3"] {
            let url = format!("{}?protocol={protocol}", fake.url());
            fake.forward_all();
            let connected = open::<C>(&url);
            connected.check().await.unwrap();
            for command in ["AUTH", "HELLO", "SET", "EVAL", "EVALSHA"] {
                fake.set_reply(command, answer);
            }
            search.use_node(connected).await;
            search.check(&["NodeFailed {"]);
            search.use_url::<C>(&url).await;
            search.check(&["NodeFailed {"]);
        }
    }
}

/// A client library may quote a reply that it does not understand.
async fn invalid_answers_show_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let search = Search::start();
    for bytes in [
        b"*1\r\n*1\r\n+0123456789abcdef0123456789abcdef01234567\r\n".as_slice(),
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
    ] {
        fake.forward_all();
        let node = open::<C>(&fake.url());
        node.check().await.unwrap();
        for command in ["SET", "EVAL", "EVALSHA"] {
            fake.set_reply(command, FakeReply::Bytes(bytes));
        }
        search.use_node(node).await;
        search.check(&["NodeFailed {"]);
    }
}

async fn an_untrusted_certificate_shows_no_secret<C: FromUrl>() {
    redlocks_tests::adapter::install_crypto_provider();
    let server = with_password().tls().start().unwrap();
    let search = Search::start();
    search.use_url::<C>(&server.url()).await;
    search.check(&["NodeFailed {"]);
}

async fn sentinels_show_no_secret<C: FromUrl>() {
    let of_sentinels = Options::new().password("sentinel-secret");
    let of_servers = Options::new().password("master-secret");
    let mut deployment = Sentinel::with(0, 1, &of_servers, &of_sentinels).unwrap();
    let port = deployment.sentinels()[0].port();
    let url = |master: &str, sentinel: &str, name: &str| {
        let settings = format!("sentinelServiceName={name}&sentinelPassword={sentinel}");
        format!("redis-sentinel://:{master}@127.0.0.1:{port}?{settings}")
    };
    let search = Search::start();

    let right = url("master-secret", "sentinel-secret", Sentinel::NAME);
    search.use_url::<C>(&right).await;
    search.check(&["Acquired {"]);

    for wrong in [
        url("wrong-secret", "sentinel-secret", Sentinel::NAME),
        url("master-secret", "wrong-secret", Sentinel::NAME),
        url("master-secret", "sentinel-secret", "unknown"),
        deployment.sentinels()[0].url(),
    ] {
        search.use_url::<C>(&wrong).await;
        search.check(&["NodeFailed {"]);
    }

    deployment.sentinels()[0].kill();
    search.use_url::<C>(&right).await;
    search.check(&["NodeFailed {"]);
}

async fn a_cluster_shows_no_secret<C: FromUrl>() {
    let cluster = Cluster::with(3, &Options::new().password("secret")).unwrap();
    let port = cluster[0].port();
    let search = Search::start();
    for (start, expected) in [
        ("redis-cluster://:secret", "Acquired {"),
        ("redis-cluster://:wrong-secret", "NodeFailed {"),
        ("redis://:secret", "NodeFailed {"),
    ] {
        let url = format!("{start}@127.0.0.1:{port}");
        search.use_url::<C>(&url).await;
        search.check(&[expected]);
    }
}

async fn invalid_urls_show_no_secret<C: FromUrl>() {
    let search = Search::start();
    for url in [
        "secret",
        "http://:secret@a",
        "redis://:secret@a:port",
        "redis://:secret/1@a",
        "redis://:secret@a/database",
        "redis://:secret@a,redis://:secret@b",
        "redis-sentinel://:secret@a?sentinelPassword=secret",
    ] {
        search.transcript.error(&Node::<C>::open(url).unwrap_err());
        search.transcript.result(&redlocks::open(url));
    }
    let twice = Node::<C>::open_all(["redis://:secret@a"; 2]).unwrap();
    let duplicate = Redlock::builder().nodes(twice).build().unwrap_err();
    search.transcript.error(&duplicate);
    search.check(&["URL"]);
}

#[tokio::test]
async fn clients_and_pools_of_redis_rs_show_no_secret() {
    let mut server = with_password().start().unwrap();
    let url = server.url();
    let search = Search::start();
    let client = redis::Client::open(url.as_str()).unwrap();
    let config = RedisConfig::new(&url).unwrap();
    search.transcript.debug(&config);
    let manager = deadpool_redis::Manager::new(url.as_str()).unwrap();
    let pool = deadpool_redis::Pool::builder(manager).build().unwrap();
    let patient_config = redis::AsyncConnectionConfig::new().set_connection_timeout(None);
    let connection = client.get_multiplexed_async_connection_with_config(&patient_config);
    let nodes = [
        RedisNode::new(config),
        RedisNode::new(client.clone()),
        RedisNode::new(connection.await.unwrap()),
        RedisNode::new(pool).and_then(|node| node.subscribe_with(client)),
    ];

    server.set_password("another-secret").unwrap();
    server
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    for node in nodes {
        search.use_node(with_test_timeouts(node.unwrap())).await;
        search.check(&["NodeFailed {"]);
    }
}

#[tokio::test]
async fn clients_and_pools_of_fred_show_no_secret() {
    let server = Options::new().password("secret").start().unwrap();
    let search = Search::start();
    let config = Config::from_url(&server.url()).unwrap();
    let builder = Builder::from_config(config.clone());
    let client = builder.build().unwrap();
    client.init().await.unwrap();
    let pool = builder.build_pool(2).unwrap();
    pool.init().await.unwrap();

    server.fill_memory().unwrap();
    for node in [
        FredNode::new(config),
        FredNode::new(client),
        FredNode::new(pool),
    ] {
        search.use_node(with_test_timeouts(node.unwrap())).await;
        search.check(&["NodeFailed {"]);
    }
}

on_each_backend!(a_store_that_works_or_dies_shows_no_secret);
async fn a_store_that_works_or_dies_shows_no_secret(kind: BackendKind) {
    let store = kind.start_for_faults();
    let search = Search::start();
    search.use_store(&store.url()).await;
    search.check(&["Acquired {", "Released {"]);
    store.kill();
    search.use_store(&store.url()).await;
    search.check(&["Unreachable"]);
}

// A URL of Kubernetes has no password.
on_each_backend!(a_wrong_password_or_url_shows_no_secret, except: kubernetes);
async fn a_wrong_password_or_url_shows_no_secret(kind: BackendKind) {
    let store = kind.start();
    let with_password = |password| store.url().replace(backend::PASSWORD, password);
    let search = Search::start();
    search.use_store(&with_password("wrong-secret")).await;
    search.check(&["Misconfigured"]);
    let invalid = redlocks::open(with_password("a/secret"));
    search.transcript.error(&invalid.unwrap_err());
    search.check(&["URL"]);
}

#[tokio::test]
async fn mysql_and_its_driver_show_no_secret() {
    let options = MySqlOptions::new().set("innodb_flush_log_at_trx_commit", "2");
    let server = options.start().unwrap();
    let user = "CREATE USER app IDENTIFIED BY 'a/secret'; GRANT ALL ON shop.* TO app";
    server.sql(user).unwrap();
    let url = server.url_for("app", "a%2Fsecret");
    let driver = record_log_of_the_librarys_thread().await;
    let search = Search::start();

    search.transcript.debug(&MySqlStore::open(&url).unwrap());
    search.use_store(&url).await;
    search.check(&["innodb_flush_log_at_trx_commit"]);
    search.use_store(&format!("{url}?ssl-mode=required")).await;
    search.check(&["TLS"]);
    // A record of another version contains a token too.
    let unknown = "CONCAT('redlocks2 r held,', REPEAT('89abcdef', 5))";
    for (fault, expected) in [
        (
            &*format!("UPDATE redlocks SET data = {unknown}"),
            "unknown format",
        ),
        ("SET GLOBAL read_only = 1", "read-only"),
    ] {
        server.sql(fault).unwrap();
        search.use_store(&url).await;
        search.check(&[expected]);
    }

    // The driver logs no statements. Otherwise, the search would find the name of this table.
    let server = MySql::start().unwrap();
    let redlock = redlocks::builder(server.url() + "?table=secret").unwrap();
    let redlock = redlock.ttl(TTL).node_timeout(TEST_TIMEOUT).build().unwrap();
    redlock.lock(RESOURCE).await.unwrap().release().await;
    driver.check(&["sqlx"]);
}

/// A node on records runs its driver there. The thread records until the process ends.
async fn record_log_of_the_librarys_thread() -> Transcript {
    let transcript = Transcript::default();
    let on_thread = transcript.clone();
    let record = async move { mem::forget(on_thread.record_log()) };
    let task = RuntimeThread::default().handle().unwrap().spawn(record);
    task.await.unwrap();
    transcript
}

/// Sends every kind of request, and records the results, the events and the log.
struct Search {
    transcript: Transcript,
    _log: DefaultGuard,
}

impl Search {
    fn start() -> Self {
        let transcript = Transcript::default();
        Self {
            _log: transcript.record_log(),
            transcript,
        }
    }

    #[track_caller]
    fn check(&self, expected: &[&str]) {
        self.transcript.check(expected);
    }

    async fn use_url<C: FromUrl>(&self, url: &str) {
        self.use_node(open::<C>(url)).await;
    }

    async fn use_node<C: Connection>(&self, node: Node<C>) {
        let resource = Resource::new(RESOURCE).unwrap();
        if let Err(error) = node.check().await {
            self.transcript.error(&error);
        }
        if let Err(error) = node.subscribe_to(&resource, None).await {
            self.transcript.error(&error);
        }
        self.use_cache(&ServerCache::from_node(node.clone())).await;

        let builder = self.with_settings(Redlock::builder().node(node.clone()));
        self.transcript.debug(&builder);
        let redlock = builder.build().unwrap();
        self.use_locks(&redlock).await;
        self.use_lease(&redlock, resource).await;
        self.transcript.debug(&(redlock, node));
    }

    /// Uses the node that `redlocks::open` creates.
    async fn use_store(&self, url: &str) {
        let builder = self.with_settings(redlocks::builder(url).unwrap());
        self.transcript.debug(&builder);
        let redlock = builder.build().unwrap();
        self.use_locks(&redlock).await;
        self.use_lease(&redlock, Resource::new(RESOURCE).unwrap())
            .await;
        self.transcript.debug(&redlock);
    }

    async fn use_cache<C: Connection>(&self, cache: &ServerCache<C>) {
        let ttl = Ttl::new(TEST_TIMEOUT).unwrap();
        let written = cache.write("key", b"value", ttl).await;
        let read = cache.read("key").await;
        for error in [written.err(), read.err()].iter().flatten() {
            self.transcript.error(error);
        }
        self.transcript.debug(cache);
    }

    async fn use_locks(&self, redlock: &Redlock) {
        let fenced = redlock.lock(RESOURCE).fenced().try_acquire().await;
        self.transcript.result(&fenced);
        if let Ok(Some(guard)) = fenced {
            self.transcript.debug(&guard.release().await);
        }
        let several = redlock.lock_all(["{r}a", "{r}b"]);
        self.transcript.result(&several.try_acquire().await);

        // If this call gets the lock, the replies to the following requests contain its token.
        let held = redlock.lock(RESOURCE).try_acquire().await;
        self.transcript.result(&held);
        self.transcript.result(&redlock.inspect(RESOURCE).await);
        let listed = redlock.list("").unwrap().collect::<Vec<_>>().await;
        self.transcript.debug(&listed);
        self.transcript.result(&redlock.reset(RESOURCE).await);
    }

    /// A lease sends a token to the server even if no lock can be acquired there.
    async fn use_lease(&self, redlock: &Redlock, resource: Resource) {
        let token = Token::from_bytes("89abcdef".repeat(5).into_bytes()).unwrap();
        let lease = Lease::new(resource, token, Ttl::new(TTL).unwrap());
        let extended = redlock.extend(&lease, TTL).await;
        self.transcript.result(&extended);
        self.transcript.debug(&redlock.release(&lease).await);
    }

    fn with_settings(&self, builder: RedlockBuilder) -> RedlockBuilder {
        builder
            .ttl(TTL)
            .node_timeout(TEST_TIMEOUT)
            .observer(self.transcript.clone())
    }
}

fn with_password() -> Options {
    Options::new().password(PASSWORD)
}

fn open<C: FromUrl>(url: &str) -> Node<C> {
    with_test_timeouts(Node::open(url).unwrap())
}

/// Sets timeouts that are long enough for a busy machine.
fn with_test_timeouts<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT)
}

/// A URL has to escape some of these characters. The search finds both forms.
const PASSWORD: &str = "a/secret@:#";
const RESOURCE: &str = "r";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(3600);

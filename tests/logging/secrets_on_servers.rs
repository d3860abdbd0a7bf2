//! Verifies that failures on real servers never leak a password or token, whichever client library
//! is used.

use std::{
    fs::{self, Permissions},
    mem,
    os::unix::fs::PermissionsExt,
    time::Duration,
};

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
    postgres::{PostgresConfig, PostgresNode},
    redis_rs::{RedisConfig, RedisConnection, RedisNode, deadpool_redis, redis},
};
use redlocks_tests::{
    backend::{self, BackendKind},
    mysql::{MySql, MySqlOptions},
    on_each_backend,
    postgres::PostgresOptions,
    secrets::Transcript,
    server::{Cluster, FakeReply, FakeServer, Options, Sentinel, Server},
};
use tracing::subscriber::DefaultGuard;

/// Runs each test with both redis-rs and `fred`.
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
    successful_calls_and_warnings_leak_no_secret,
    auth_failure_leaks_no_secret,
    acl_errors_leak_no_secret,
    unknown_commands_leak_no_secret,
    failing_scripts_leak_no_secret,
    full_or_read_only_server_leaks_no_secret,
    unresponsive_or_crashed_server_leaks_no_secret,
    echoed_commands_leak_no_secret,
    invalid_replies_leak_no_secret,
    untrusted_tls_certificate_leaks_no_secret,
    sentinel_leaks_no_secret,
    #[ignore = "slow"]
    cluster_leaks_no_secret,
    invalid_urls_leak_no_secret,
);

async fn successful_calls_and_warnings_leak_no_secret<C: FromUrl>() {
    let evicting = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
    let server = with_password().args(evicting).start().unwrap();
    let scanner = LeakScanner::start();
    scanner.exercise_url::<C>(&server.url()).await;
    scanner.assert_no_leaks(&["allow_eviction"]);
    let allowing = open::<C>(&server.url()).allow_eviction();
    scanner.exercise_node(allowing).await;
    scanner.assert_no_leaks(&["Acquired {", "Released {", "noeviction"]);
    scanner
        .exercise_node(open::<C>(&server.url()).strict())
        .await;
    scanner.assert_no_leaks(&["cannot be used"]);
}

async fn auth_failure_leaks_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let scanner = LeakScanner::start();
    for credentials in [":wrong-secret", "nobody:wrong-secret"] {
        for protocol in ["resp2", "resp3"] {
            let port = server.port();
            let url = format!("redis://{credentials}@127.0.0.1:{port}?protocol={protocol}");
            scanner.exercise_url::<C>(&url).await;
            scanner.assert_no_leaks(&["cannot be used"]);
        }
    }

    let without_password = Server::start().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}", without_password.port());
    scanner.exercise_url::<C>(&url).await;
    scanner.assert_no_leaks(&["cannot be used"]);
}

async fn acl_errors_leak_no_secret<C: FromUrl>() {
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
    let scanner = LeakScanner::start();
    for (name, _) in users {
        server.cmd::<()>(&["FLUSHALL"]).unwrap();
        scanner
            .exercise_url::<C>(&server.url_for(name).unwrap())
            .await;
        scanner.assert_no_leaks(&["NodeError"]);
    }
}

/// No secret leaks even though Redis echoes the arguments in its "unknown command" error.
async fn unknown_commands_leak_no_secret<C: FromUrl>() {
    let scanner = LeakScanner::start();
    for command in ["SET", "EVALSHA"] {
        let options = with_password().args(["--rename-command", command, "RENAMED"]);
        let server = options.start().unwrap();
        scanner.exercise_url::<C>(&server.url()).await;
        scanner.assert_no_leaks(&["NodeError"]);
    }
}

async fn failing_scripts_leak_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    server.cmd::<()>(&["RPUSH", RESOURCE, "item"]).unwrap();
    let scanner = LeakScanner::start();
    scanner.exercise_url::<C>(&server.url()).await;
    scanner.assert_no_leaks(&["NodeError"]);
}

async fn full_or_read_only_server_leaks_no_secret<C: FromUrl>() {
    let scanner = LeakScanner::start();
    for fault in [Server::fill_memory, Server::make_read_only] {
        let server = with_password().start().unwrap();
        let connected = open::<C>(&server.url());
        connected.check().await.unwrap();
        fault(&server).unwrap();
        scanner.exercise_node(connected).await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
        scanner.exercise_url::<C>(&server.url()).await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
    }
}

async fn unresponsive_or_crashed_server_leaks_no_secret<C: FromUrl>() {
    let mut server = with_password().start().unwrap();
    let scanner = LeakScanner::start();
    let short_timeout = Duration::from_millis(20);
    let waiting = open::<C>(&server.url());
    let disconnected = open::<C>(&server.url());
    waiting.check().await.unwrap();
    disconnected.check().await.unwrap();

    server.suspend();
    let connecting = open::<C>(&server.url());
    for node in [waiting, connecting] {
        let node = node
            .connect_timeout(short_timeout)
            .response_timeout(short_timeout);
        scanner.exercise_node(node).await;
        scanner.assert_no_leaks(&["TimedOut"]);
    }

    server.kill();
    scanner.exercise_node(disconnected).await;
    scanner.assert_no_leaks(&["Unreachable"]);
}

async fn echoed_commands_leak_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let scanner = LeakScanner::start();
    for reply in [FakeReply::QuotedArguments, FakeReply::PlainArguments] {
        for protocol in ["resp2", "resp3"] {
            let url = format!("{}?protocol={protocol}", fake.url());
            fake.forward_all();
            let connected = open::<C>(&url);
            connected.check().await.unwrap();
            for command in ["AUTH", "HELLO", "SET", "EVAL", "EVALSHA"] {
                fake.set_reply(command, reply);
            }
            scanner.exercise_node(connected).await;
            scanner.assert_no_leaks(&["NodeFailed {"]);
            scanner.exercise_url::<C>(&url).await;
            scanner.assert_no_leaks(&["NodeFailed {"]);
        }
    }
}

/// No secret leaks even if the client library quotes a reply that it can't parse.
async fn invalid_replies_leak_no_secret<C: FromUrl>() {
    let server = with_password().start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let scanner = LeakScanner::start();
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
        scanner.exercise_node(node).await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
    }
}

async fn untrusted_tls_certificate_leaks_no_secret<C: FromUrl>() {
    redlocks_tests::adapter::install_crypto_provider();
    let server = with_password().tls().start().unwrap();
    let scanner = LeakScanner::start();
    scanner.exercise_url::<C>(&server.url()).await;
    scanner.assert_no_leaks(&["NodeFailed {"]);
}

async fn sentinel_leaks_no_secret<C: FromUrl>() {
    let sentinel_options = Options::new().password("sentinel-secret");
    let server_options = Options::new().password("master-secret");
    let mut deployment = Sentinel::with(0, 1, &server_options, &sentinel_options).unwrap();
    let port = deployment.sentinels()[0].port();
    let url = |master: &str, sentinel: &str, name: &str| {
        let settings = format!("sentinelServiceName={name}&sentinelPassword={sentinel}");
        format!("redis-sentinel://:{master}@127.0.0.1:{port}?{settings}")
    };
    let scanner = LeakScanner::start();

    let right = url("master-secret", "sentinel-secret", Sentinel::NAME);
    scanner.exercise_url::<C>(&right).await;
    scanner.assert_no_leaks(&["Acquired {"]);

    for wrong in [
        url("wrong-secret", "sentinel-secret", Sentinel::NAME),
        url("master-secret", "wrong-secret", Sentinel::NAME),
        url("master-secret", "sentinel-secret", "unknown"),
        deployment.sentinels()[0].url(),
    ] {
        scanner.exercise_url::<C>(&wrong).await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
    }

    deployment.sentinels()[0].kill();
    scanner.exercise_url::<C>(&right).await;
    scanner.assert_no_leaks(&["NodeFailed {"]);
}

async fn cluster_leaks_no_secret<C: FromUrl>() {
    let cluster = Cluster::with(3, &Options::new().password("secret")).unwrap();
    let port = cluster[0].port();
    let scanner = LeakScanner::start();
    for (start, expected) in [
        ("redis-cluster://:secret", "Acquired {"),
        ("redis-cluster://:wrong-secret", "NodeFailed {"),
        ("redis://:secret", "NodeFailed {"),
    ] {
        let url = format!("{start}@127.0.0.1:{port}");
        scanner.exercise_url::<C>(&url).await;
        scanner.assert_no_leaks(&[expected]);
    }
}

async fn invalid_urls_leak_no_secret<C: FromUrl>() {
    let scanner = LeakScanner::start();
    for url in [
        "secret",
        "http://:secret@a",
        "redis://:secret@a:port",
        "redis://:secret/1@a",
        "redis://:secret@a/database",
        "redis://:secret@a,redis://:secret@b",
        "redis-sentinel://:secret@a?sentinelPassword=secret",
    ] {
        scanner.transcript.error(&Node::<C>::open(url).unwrap_err());
        scanner.transcript.result(&redlocks::open(url));
    }
    let twice = Node::<C>::open_all(["redis://:secret@a"; 2]).unwrap();
    let duplicate = Redlock::builder().nodes(twice).build().unwrap_err();
    scanner.transcript.error(&duplicate);
    scanner.assert_no_leaks(&["URL"]);
}

#[tokio::test]
async fn redis_rs_clients_and_pools_leak_no_secret() {
    let mut server = with_password().start().unwrap();
    let url = server.url();
    let scanner = LeakScanner::start();
    let client = redis::Client::open(url.as_str()).unwrap();
    let config = RedisConfig::new(&url).unwrap();
    scanner.transcript.debug(&config);
    let manager = deadpool_redis::Manager::new(url.as_str()).unwrap();
    let pool = deadpool_redis::Pool::builder(manager).build().unwrap();
    let settings = redis::aio::ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_number_of_retries(0);
    let connection = client.get_connection_manager_with_config(settings);
    let nodes = [
        RedisNode::new(config),
        RedisNode::new(client.clone()),
        RedisNode::borrow_unchecked(connection.await.unwrap()),
        RedisNode::new(pool).and_then(|node| node.subscribe_with(client)),
    ];

    server.set_password("another-secret").unwrap();
    server
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    for node in nodes {
        scanner
            .exercise_node(with_test_timeouts(node.unwrap()))
            .await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
    }
}

#[tokio::test]
async fn fred_clients_and_pools_leak_no_secret() {
    let server = Options::new().password("secret").start().unwrap();
    let scanner = LeakScanner::start();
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
        scanner
            .exercise_node(with_test_timeouts(node.unwrap()))
            .await;
        scanner.assert_no_leaks(&["NodeFailed {"]);
    }
}

on_each_backend!(healthy_or_crashed_backend_leaks_no_secret);
async fn healthy_or_crashed_backend_leaks_no_secret(kind: BackendKind) {
    let server = kind.start_for_faults();
    let scanner = LeakScanner::start();
    scanner.exercise_backend(&server.url()).await;
    scanner.assert_no_leaks(&["Acquired {", "Released {"]);
    server.kill();
    scanner.exercise_backend(&server.url()).await;
    scanner.assert_no_leaks(&["Unreachable"]);
}

// Kubernetes URLs don't contain a password.
on_each_backend!(wrong_password_or_invalid_url_leaks_no_secret, except: kubernetes);
async fn wrong_password_or_invalid_url_leaks_no_secret(kind: BackendKind) {
    let server = kind.start();
    let with_password = |password| server.url().replace(backend::PASSWORD, password);
    let scanner = LeakScanner::start();
    scanner
        .exercise_backend(&with_password("wrong-secret"))
        .await;
    scanner.assert_no_leaks(&["Misconfigured"]);
    let invalid = redlocks::open(with_password("a/secret"));
    scanner.transcript.error(&invalid.unwrap_err());
    scanner.assert_no_leaks(&["URL"]);
}

#[tokio::test]
async fn unusable_postgres_files_warn_each_time_and_leak_no_secret() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let role = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'right-secret'";
    server.sql(role).unwrap();
    let certificate = server.certificate().unwrap();
    let good_key = fs::read_to_string(certificate.with_file_name("key.pem")).unwrap();
    let good_root = fs::read_to_string(certificate).unwrap();
    let [root, key, passwords] =
        ["root.crt", "client.key", "pgpass"].map(|name| server.dir().join(name));
    let write = |root_text: &str, key_text: &str, password_line: &str| {
        fs::write(&root, root_text).unwrap();
        fs::write(&key, key_text).unwrap();
        fs::write(&passwords, password_line).unwrap();
        fs::set_permissions(&passwords, Permissions::from_mode(0o600)).unwrap();
    };
    let repair = || write(&good_root, &good_key, "*:*:*:app:right-secret");
    repair();
    let url = format!(
        "postgres://app@127.0.0.1:{}/postgres?sslrootcert={}&sslcert={}&sslkey={}&passfile={}",
        server.port(),
        root.display(),
        certificate.display(),
        key.display(),
        passwords.display()
    );
    let config = PostgresConfig::new(url).unwrap();
    let config = config.connect_timeout(TEST_TIMEOUT);
    let node = PostgresNode::new(config.response_timeout(TEST_TIMEOUT)).unwrap();
    let scanner = LeakScanner::start();
    let builder = scanner.with_settings(Redlock::builder().node(node.clone()));
    let redlock = builder.build().unwrap();
    let connect_and_lock = async || {
        // This opens a new connection.
        node.missing_objects().await.unwrap();
        redlock.lock(RESOURCE).await.unwrap().release().await;
    };

    for _ in 0..2 {
        let damaged = "-----BEGIN secret-----\nsecret";
        write(damaged, damaged, "*:*:app:right-secret");
        connect_and_lock().await;
        scanner.assert_no_leaks(&[
            "WARN",
            "is using the last good root certificate",
            "is using the last good client certificate",
            "is using the last good password",
        ]);
        repair();
        connect_and_lock().await;
    }
}

#[tokio::test]
async fn mysql_and_its_driver_leak_no_secret() {
    let options = MySqlOptions::new().set("innodb_flush_log_at_trx_commit", "2");
    let server = options.start().unwrap();
    let user = "CREATE USER app IDENTIFIED BY 'a/secret'; GRANT ALL ON shop.* TO app";
    server.sql(user).unwrap();
    let url = server.url_for("app", "a%2Fsecret");
    let driver = record_runtime_thread_log().await;
    let scanner = LeakScanner::start();

    scanner.transcript.debug(&MySqlStore::open(&url).unwrap());
    scanner.exercise_backend(&url).await;
    scanner.assert_no_leaks(&["innodb_flush_log_at_trx_commit"]);
    scanner
        .exercise_backend(&format!("{url}?ssl-mode=required"))
        .await;
    scanner.assert_no_leaks(&["TLS"]);
    // A record in another version's format still contains a token.
    let unknown = "CONCAT('redlocks2 r held,', REPEAT('89abcdef', 5))";
    for (fault, expected) in [
        (
            &*format!("UPDATE redlocks SET data = {unknown}"),
            "unknown format",
        ),
        ("SET GLOBAL read_only = 1", "read-only"),
    ] {
        server.sql(fault).unwrap();
        scanner.exercise_backend(&url).await;
        scanner.assert_no_leaks(&[expected]);
    }

    // The table is named `secret` so that the leak check fails if the driver logs any statements.
    let server = MySql::start().unwrap();
    let redlock = redlocks::builder(server.url() + "?table=secret").unwrap();
    let redlock = redlock.ttl(TTL).node_timeout(TEST_TIMEOUT).build().unwrap();
    redlock.lock(RESOURCE).await.unwrap().release().await;
    driver.assert_no_secrets(&["sqlx"]);
}

/// Captures the log on the library's runtime thread, where a `RecordNode` runs its driver.
/// Recording continues until the process exits.
async fn record_runtime_thread_log() -> Transcript {
    let transcript = Transcript::default();
    let on_thread = transcript.clone();
    let record = async move { mem::forget(on_thread.record_log()) };
    let task = RuntimeThread::default().handle().unwrap().spawn(record);
    task.await.unwrap();
    transcript
}

/// Sends every kind of request and records the results, events and log, to scan them for secrets.
struct LeakScanner {
    transcript: Transcript,
    _log: DefaultGuard,
}

impl LeakScanner {
    fn start() -> Self {
        let transcript = Transcript::default();
        Self {
            _log: transcript.record_log(),
            transcript,
        }
    }

    #[track_caller]
    fn assert_no_leaks(&self, expected: &[&str]) {
        self.transcript.assert_no_secrets(expected);
    }

    async fn exercise_url<C: FromUrl>(&self, url: &str) {
        self.exercise_node(open::<C>(url)).await;
    }

    async fn exercise_node<C: Connection>(&self, node: Node<C>) {
        let resource = Resource::new(RESOURCE).unwrap();
        if let Err(error) = node.check().await {
            self.transcript.error(&error);
        }
        if let Err(error) = node.subscribe_to(&resource, None).await {
            self.transcript.error(&error);
        }
        self.exercise_cache(&ServerCache::from_node(node.clone()))
            .await;

        let builder = self.with_settings(Redlock::builder().node(node.clone()));
        self.transcript.debug(&builder);
        let redlock = builder.build().unwrap();
        self.exercise_locks(&redlock).await;
        self.exercise_lease(&redlock, resource).await;
        self.transcript.debug(&(redlock, node));
    }

    /// Exercises the node that `redlocks::open` creates for `url`.
    async fn exercise_backend(&self, url: &str) {
        let builder = self.with_settings(redlocks::builder(url).unwrap());
        self.transcript.debug(&builder);
        let redlock = builder.build().unwrap();
        self.exercise_locks(&redlock).await;
        self.exercise_lease(&redlock, Resource::new(RESOURCE).unwrap())
            .await;
        self.transcript.debug(&redlock);
    }

    async fn exercise_cache<C: Connection>(&self, cache: &ServerCache<C>) {
        let ttl = Ttl::new(TEST_TIMEOUT).unwrap();
        let written = cache.write("key", b"value", ttl).await;
        let read = cache.read("key").await;
        for error in [written.err(), read.err()].iter().flatten() {
            self.transcript.error(error);
        }
        self.transcript.debug(cache);
    }

    async fn exercise_locks(&self, redlock: &Redlock) {
        let fenced = redlock.lock(RESOURCE).fenced().try_acquire().await;
        self.transcript.result(&fenced);
        if let Ok(Some(guard)) = fenced {
            self.transcript.debug(&guard.release().await);
        }
        let multi = redlock.lock_all(["{r}a", "{r}b"]);
        self.transcript.result(&multi.try_acquire().await);

        // If this call acquires the lock, the replies to the requests below contain its token.
        let held = redlock.lock(RESOURCE).try_acquire().await;
        self.transcript.result(&held);
        self.transcript.result(&redlock.inspect(RESOURCE).await);
        let listed = redlock.list("").unwrap().collect::<Vec<_>>().await;
        self.transcript.debug(&listed);
        self.transcript.result(&redlock.reset(RESOURCE).await);
    }

    /// Extends and releases a made-up lease, which sends a token to the server even if no lock can
    /// be acquired there.
    async fn exercise_lease(&self, redlock: &Redlock, resource: Resource) {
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

/// Sets generous timeouts, so that tests pass on a loaded machine.
fn with_test_timeouts<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT)
}

/// Includes characters that need percent-encoding in a URL. The leak check detects both forms.
const PASSWORD: &str = "a/secret@:#";
const RESOURCE: &str = "r";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(3600);

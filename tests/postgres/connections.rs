//! Verifies connection setup, reconnects, TLS and secret redaction against a real PostgreSQL
//! server.

use std::{fs, net::TcpListener, time::Duration};

use futures::StreamExt;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, LockNode, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_examples::custom_postgres_client::Deadpool;
use redlocks_tests::{
    FLUSH_TIMEOUT,
    postgres::{Postgres, PostgresOptions},
    secrets::Transcript,
    server::{Direction, Flow, reissue_as_version_1},
};
use sqlx::{
    ConnectOptions,
    postgres::{PgConnectOptions, PgSslMode},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{sleep, timeout},
};
use tokio_postgres::Config;

use crate::support::{
    LONG, MS, acquire, builder, config, deadpool, is_held_by_another, open, resource, rows,
    wait_until, with_test_timeouts,
};

async fn assert_notifies(node: &PostgresNode) {
    let name = resource("notified");
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    timeout(LONG, notifications.next()).await.unwrap().unwrap();
}

#[tokio::test]
async fn nodes_from_url_and_config_share_locks() {
    let server = Postgres::start().unwrap();
    let from_config = with_test_timeouts(server.url().parse::<Config>().unwrap());
    let from_url = open(&server.url());
    assert_eq!(acquire(&from_url, "r", "mine").await, Vote::granted());
    assert!(is_held_by_another(
        acquire(&from_config, "r", "theirs").await
    ));
    assert_eq!(from_config.info().server_id(), from_url.info().server_id());
    assert_notifies(&from_config).await;
}

#[tokio::test]
async fn deadpool_example_commits_despite_leaked_transaction() {
    let server = Postgres::start().unwrap();
    let pool = deadpool(&server.url());
    pool.get()
        .await
        .unwrap()
        .batch_execute("BEGIN")
        .await
        .unwrap();
    let node = with_test_timeouts(PostgresConfig::with_connector(Deadpool(pool)));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&server), ["r"]);
}

#[tokio::test]
async fn acquire_succeeds_after_firewall_drops_idle_connection() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let config = config(&proxy.url())
        .connect_timeout(LONG)
        .response_timeout(3_000 * MS);
    let redlock = builder()
        .node(PostgresNode::new(config).unwrap())
        .build()
        .unwrap();
    redlock.lock("r").await.unwrap().release().await;
    // Leave the connection idle for more than a second.
    sleep(1_500 * MS).await;
    proxy.freeze();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "slow"]
async fn subscription_closes_if_connection_is_unresponsive() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let config = config(&server.url()).subscribe_with(config(&proxy.url()));
    let node = PostgresNode::new(config.response_timeout(3_000 * MS)).unwrap();
    let mut notifications = node.subscribe_to(&resource("r"), None).await.unwrap();
    proxy.set(Direction::Replies, Flow::Hold);
    // Detection takes two idle seconds plus the response timeout.
    assert_eq!(
        timeout(15_000 * MS, notifications.next()).await.unwrap(),
        None
    );
    proxy.set(Direction::Replies, Flow::Pass);
    assert_notifies(&node).await;
}

#[tokio::test]
async fn subscribe_with_uses_its_own_connect_timeout() {
    let server = Postgres::start().unwrap();
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://app@{}/shop", unresponsive.local_addr().unwrap());
    for (listener, expected) in [
        (config(&url).connect_timeout(700 * MS), "in 700ms"),
        (config(&format!("{url}?connect_timeout=1")), "in 1s"),
    ] {
        let node = with_test_timeouts(config(&server.url()).subscribe_with(listener));
        let error = node.subscribe_to(&resource("r"), None).await.err().unwrap();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn subscribe_with_rejects_zero_connect_timeout() {
    let listener = config("postgres://app@db").connect_timeout(Duration::ZERO);
    let config = config("postgres://app@pooler").subscribe_with(listener);
    let error = PostgresNode::new(config).unwrap_err();
    assert!(error.to_string().contains("greater than zero"), "{error}");
}

#[tokio::test]
async fn subscribing_through_different_database_is_an_error() {
    let [server, other] = [(); 2].map(|()| Postgres::start().unwrap());
    let node = with_test_timeouts(config(&server.url()).subscribe_with(config(&other.url())));
    let error = node.subscribe_to(&resource("r"), None).await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert!(error.to_string().contains("different database"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn subscription_closes_after_failover() {
    let primary = Postgres::start().unwrap();
    primary.sql(&open(&primary.url()).setup_sql()).unwrap();
    let standby = primary.start_standby().unwrap();
    let node = open(&format!(
        "postgres://postgres@127.0.0.1:{},127.0.0.1:{}/postgres",
        primary.port(),
        standby.port()
    ));
    let name = resource("r");
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    standby.promote().unwrap();
    primary.set("default_transaction_read_only", "on").unwrap();
    node.notify(&name).await.unwrap_err();
    assert_eq!(timeout(LONG, notifications.next()).await.unwrap(), None);
    assert_notifies(&node).await;
}

#[tokio::test]
async fn subscribe_recovers_after_connection_refused() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let node = open(&proxy.url());
    let name = resource("r");
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    proxy.refuse();
    assert!(node.subscribe_to(&name, None).await.is_err());
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    proxy.accept().unwrap();
    let subscribes = async || node.subscribe_to(&name, None).await.is_ok();
    wait_until("the node subscribes", subscribes).await;
    assert_notifies(&node).await;

    drop(node);
    let are_closed = async || server.connections().unwrap() == 0;
    wait_until("the connections are closed", are_closed).await;
}

/// `tokio-postgres` read this parameter as seconds before version 0.7.19.
#[test]
fn driver_reads_tcp_user_timeout_as_milliseconds() {
    let config: Config = "tcp_user_timeout=5000".parse().unwrap();
    assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_secs(5)));
}

#[tokio::test]
async fn tls_needs_a_trusted_certificate() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = fs::read(server.certificate().unwrap()).unwrap();
    let with_tls = config(&format!("{}?sslmode=verify-full", server.url()));
    let node = with_test_timeouts(with_tls.clone().root_certificates(root));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_notifies(&node).await;

    let without_tls = config(&format!("{}?sslmode=disable", server.url()));
    let driver_config = format!("{}?sslmode=require", server.url());
    let driver_config = PostgresConfig::from(driver_config.parse::<Config>().unwrap());
    for (config, reason) in [
        (with_tls, "certificate"),
        (driver_config, "certificate"),
        (without_tls, "pg_hba.conf"),
    ] {
        let error = with_test_timeouts(config)
            .inspect(&resource("r"))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn tls_rejects_hostname_mismatch() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = fs::read(server.certificate().unwrap()).unwrap();
    let url = server.url().replace("127.0.0.1", "other.invalid");
    let url = format!("{url}?hostaddr=127.0.0.1&sslmode=verify-full");
    let node = with_test_timeouts(config(&url).root_certificates(root));
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
    assert!(error.to_string().contains("localhost"), "{error}");
}

#[tokio::test]
async fn tls_works_with_url_exported_from_sqlx_pool() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = server.certificate().unwrap();
    let plain: PgConnectOptions = server.url().parse().unwrap();
    let verified = plain.clone().ssl_mode(PgSslMode::VerifyFull);
    let with_file = verified.clone().ssl_root_cert(root);
    let with_pem = verified.ssl_root_cert_from_pem(fs::read(root).unwrap());
    for options in [plain, with_file, with_pem] {
        let pool = sqlx::PgPool::connect_lazy_with(options);
        let node = open(pool.connect_options().to_url_lossy().as_str());
        // The server only accepts TLS connections.
        node.inspect(&resource("r")).await.unwrap();
    }
}

/// Returns a node for each client library.
fn open_with_each_client(url: &str) -> [PostgresNode; 2] {
    let pool = sqlx::PgPool::connect_lazy(url).unwrap();
    [open(url), with_test_timeouts(pool)]
}

#[tokio::test]
async fn required_tls_does_not_fall_back_to_plaintext() {
    let server = Postgres::start().unwrap();
    for node in open_with_each_client(&format!("{}?sslmode=require", server.url())) {
        let error = node.inspect(&resource("r")).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("not support TLS"), "{error}");
    }
}

#[tokio::test]
async fn election_fails_if_required_tls_has_never_worked() {
    let server = Postgres::start().unwrap();
    for node in open_with_each_client(&format!("{}?sslmode=require", server.url())) {
        let redlock = builder().node(node).build().unwrap();
        let election = redlock.leader("r");
        let result = timeout(LONG, election.run(async |_| ())).await.unwrap();
        let error = result.unwrap_err();
        assert!(error.to_string().contains("not support TLS"), "{error}");
    }
}

/// What a server that can't fork sends, whatever it was asked. It's in the old protocol's format.
const FORK_ERROR: &[u8] = b"Ecould not fork new process for connection: Cannot allocate memory\n\0";

/// Sends `response` to every client on this port, or on any free port if it's 0. Returns the port.
async fn respond_with(port: u16, response: &'static [u8]) -> u16 {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await;
    let listener = listener.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.write_all(response).await.unwrap();
            socket.shutdown().await.unwrap();
            let _ = socket.read_to_end(&mut Vec::new()).await;
        }
    });
    port
}

#[tokio::test]
async fn server_that_cannot_fork_causes_a_transient_error() {
    let port = respond_with(0, FORK_ERROR).await;
    let url = |mode| format!("postgres://app@127.0.0.1:{port}/db?sslmode={mode}");
    // With `require`, only SQLx can tell this response from a refusal to use TLS.
    let pool = sqlx::PgPool::connect_lazy(&url("require")).unwrap();
    for node in [
        open(&url("prefer")),
        open(&url("disable")),
        with_test_timeouts(pool),
    ] {
        let error = node.inspect(&resource("r")).await.unwrap_err();
        assert!(!error.kind().is_permanent(), "{error}");
    }
}

#[tokio::test]
async fn refusal_of_required_tls_is_transient_once_the_node_has_connected() {
    let both_causes = "does not support TLS or temporarily cannot start a process";
    for (response, phrases) in [
        (FORK_ERROR, [both_causes, "unexpected response"]),
        (b"N", [both_causes, "does not support TLS"]),
    ] {
        let mut server = PostgresOptions::new().tls().start().unwrap();
        let nodes = open_with_each_client(&format!("{}?sslmode=require", server.url()));
        for node in &nodes {
            node.inspect(&resource("r")).await.unwrap();
        }
        server.kill();
        respond_with(server.port(), response).await;
        for (node, phrase) in nodes.iter().zip(phrases) {
            // The first error may be about the old connection.
            let is_refused = async || {
                let error = node.inspect(&resource("r")).await.unwrap_err();
                assert!(!error.kind().is_permanent(), "{error}");
                error.to_string().contains(phrase)
            };
            wait_until("the node tries to reconnect", is_refused).await;
        }
    }
}

#[tokio::test]
async fn tls_error_for_version_1_certificate_names_the_remedy() {
    let mut server = PostgresOptions::new().tls().start().unwrap();
    server.kill();
    reissue_as_version_1(server.certificate().unwrap()).unwrap();
    server.restart().unwrap();
    for node in open_with_each_client(&server.url()) {
        let error = node.inspect(&resource("r")).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("X.509 version 3"), "{error}");
    }
}

/// Without root certificates, `prefer` accepts any certificate, so libpq would have encrypted the
/// connection.
#[tokio::test]
async fn failed_tls_handshake_is_not_retried_in_plaintext() {
    const SSL_REQUEST_CODE: u32 = 80_877_103;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let node = open(&format!(
        "postgres://app:secret@{address}/db?sslmode=prefer"
    ));
    let until_plaintext = async {
        // Keep the sockets open, since closing them could reset a connection before the client has
        // read the response.
        let mut sockets = Vec::new();
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let _length = socket.read_u32().await.unwrap();
            if socket.read_u32().await.unwrap() != SSL_REQUEST_CODE {
                return;
            }
            socket.write_all(b"S").await.unwrap();
            // Wait for the client to start the handshake.
            socket.read_u8().await.unwrap();
            socket.write_all(b"this is not a handshake").await.unwrap();
            sockets.push(socket);
        }
    };
    let name = resource("r");
    let error = tokio::select! {
        () = until_plaintext => panic!("the node connected without TLS"),
        result = node.inspect(&name) => result.unwrap_err(),
    };
    assert!(error.to_string().contains("TLS handshake"), "{error}");
}

#[tokio::test]
async fn error_quoting_a_row_leaks_no_password_or_token() {
    let server = Postgres::start().unwrap();
    let role = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'right-secret'";
    server.sql(role).unwrap();
    let url = server.url_for("app", "right-secret");
    let transcript = Transcript::default();
    transcript.debug(&config(&url));
    transcript.debug(&open(&url));
    server.sql(&open(&url).setup_sql()).unwrap();

    // Mimic a constraint violation, which quotes the row in its error detail.
    let trigger = "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            RAISE 'the row is rejected' USING DETAIL = convert_from(NEW.token, 'UTF8');
        END $$;
        CREATE TRIGGER reject BEFORE INSERT ON redlocks.locks FOR EACH ROW EXECUTE FUNCTION reject()";
    server.sql(trigger).unwrap();
    let builder = builder().node(open(&url)).observer(transcript.clone());
    let redlock = builder.build().unwrap();
    transcript.result(&redlock.lock("r").try_acquire().await);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    transcript.error(&redlocks::open(format!("{url}?unknown=1")).unwrap_err());
    transcript.assert_no_secrets(&["the row is rejected", "URL is invalid"]);
}

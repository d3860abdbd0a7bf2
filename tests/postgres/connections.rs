//! TLS, and the search for passwords and tokens.

use std::fs;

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
    server::{Direction, Flow},
};
use sqlx::{
    ConnectOptions,
    postgres::{PgConnectOptions, PgSslMode},
};
use tokio::time::{sleep, timeout};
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
async fn nodes_from_a_url_and_a_config_share_their_locks() {
    let server = Postgres::start().unwrap();
    let of_config = with_test_timeouts(server.url().parse::<Config>().unwrap());
    let of_url = open(&server.url());
    assert_eq!(acquire(&of_url, "r", "mine").await, Vote::granted());
    assert!(is_held_by_another(acquire(&of_config, "r", "theirs").await));
    assert_eq!(of_config.info().server_id(), of_url.info().server_id());
    assert_notifies(&of_config).await;
}

#[tokio::test]
async fn the_example_commits_although_the_last_user_of_the_pool_left_a_transaction_open() {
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
async fn an_idle_connection_that_a_firewall_has_dropped_fails_no_call() {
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
    // The connection has been idle for more than a second.
    sleep(1_500 * MS).await;
    proxy.freeze();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_subscription_ends_if_its_connection_dies_silently() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let config = config(&server.url()).subscribe_with(config(&proxy.url()));
    let node = PostgresNode::new(config.response_timeout(3_000 * MS)).unwrap();
    let mut notifications = node.subscribe_to(&resource("r"), None).await.unwrap();
    proxy.set(Direction::Replies, Flow::Hold);
    // That takes two seconds of silence and the response timeout.
    assert_eq!(
        timeout(15_000 * MS, notifications.next()).await.unwrap(),
        None
    );
    proxy.set(Direction::Replies, Flow::Pass);
    assert_notifies(&node).await;
}

#[tokio::test]
async fn a_connection_for_notifications_to_another_database_is_an_error() {
    let [server, other] = [(); 2].map(|()| Postgres::start().unwrap());
    let node = with_test_timeouts(config(&server.url()).subscribe_with(config(&other.url())));
    let error = node.subscribe_to(&resource("r"), None).await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert!(error.to_string().contains("different database"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_subscription_ends_when_requests_go_to_a_new_primary() {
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
async fn a_subscription_succeeds_after_its_connection_was_refused() {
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

#[tokio::test]
async fn tls_needs_a_trusted_certificate() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = fs::read(server.certificate().unwrap()).unwrap();
    let with_tls = config(&format!("{}?sslmode=verify-full", server.url()));
    let node = with_test_timeouts(with_tls.clone().root_certificates(root));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_notifies(&node).await;

    let without_tls = config(&format!("{}?sslmode=disable", server.url()));
    let of_client = format!("{}?sslmode=require", server.url());
    let of_client = PostgresConfig::from(of_client.parse::<Config>().unwrap());
    for (config, reason) in [
        (with_tls, "certificate"),
        (of_client, "certificate"),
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
async fn tls_rejects_a_certificate_for_another_name() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = fs::read(server.certificate().unwrap()).unwrap();
    let url = server.url().replace("127.0.0.1", "other.invalid");
    let url = format!("{url}?hostaddr=127.0.0.1&sslmode=verify-full");
    let node = with_test_timeouts(config(&url).root_certificates(root));
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
}

#[tokio::test]
async fn the_url_of_a_sqlx_pool_works_with_its_root_certificate() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let root = server.certificate().unwrap();
    let plain: PgConnectOptions = server.url().parse().unwrap();
    let verified = plain.clone().ssl_mode(PgSslMode::VerifyFull);
    let with_file = verified.clone().ssl_root_cert(root);
    let with_text = verified.ssl_root_cert_from_pem(fs::read(root).unwrap());
    for options in [plain, with_file, with_text] {
        let pool = sqlx::PgPool::connect_lazy_with(options);
        let node = open(pool.connect_options().to_url_lossy().as_str());
        // The server accepts only TLS.
        node.inspect(&resource("r")).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_with_tls_does_not_fall_back_to_plain_text() {
    let server = Postgres::start().unwrap();
    let node = open(&format!("{}?sslmode=require", server.url()));
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

#[tokio::test]
async fn an_error_that_quotes_a_row_shows_no_password_and_no_token() {
    let server = Postgres::start().unwrap();
    let role = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'right-secret'";
    server.sql(role).unwrap();
    let url = server.url_for("app", "right-secret");
    let transcript = Transcript::default();
    transcript.debug(&config(&url));
    transcript.debug(&open(&url));
    server.sql(&open(&url).setup_sql()).unwrap();

    // The details of a violated constraint quote the row in a similar way.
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
    transcript.check(&["the row is rejected", "URL is invalid"]);
}

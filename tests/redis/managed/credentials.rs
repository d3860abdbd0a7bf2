//! Verifies credential rotation against real standalone, Sentinel and Cluster deployments.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use fred::types::config::{Config, CredentialProvider};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use redis::{BasicAuth, RedisResult, StreamingCredentialsProvider};
use redlocks::{
    node::{FailureKind, LockNode, Resource},
    redis_rs::RedisConfig,
};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT, any_node, with_test_timeouts},
    each_adapter,
    server::{Cluster, Options, Sentinel, Server},
    timeouts::wait_until,
};
use tokio::{sync::watch, time::timeout};

use super::support::{cluster_url, has_subscriber, redlock, sentinel_url};
use crate::support::cluster::name_on;

/// A credentials provider that supplies the `app` user's current password to either client library.
#[derive(Clone, Debug)]
struct Passwords {
    current: watch::Sender<String>,
    /// The sentinel's port, if there is one. The sentinel doesn't require authentication.
    sentinel: Option<u16>,
}

impl Passwords {
    fn new() -> Self {
        Self {
            current: watch::Sender::new("secret-0".to_owned()),
            sentinel: None,
        }
    }
}

impl StreamingCredentialsProvider for Passwords {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        let mut passwords = self.current.subscribe();
        passwords.mark_changed();
        let auths = stream::unfold(passwords, async |mut passwords| {
            passwords.changed().await.ok()?;
            let credentials =
                BasicAuth::new("app".to_owned(), passwords.borrow_and_update().clone());
            Some((Ok(credentials), passwords))
        });
        auths.boxed()
    }
}

#[async_trait]
impl CredentialProvider for Passwords {
    async fn fetch(
        &self,
        server: Option<&fred::types::config::Server>,
    ) -> Result<(Option<String>, Option<String>), fred::error::Error> {
        if server.is_some_and(|server| Some(server.port) == self.sentinel) {
            return Ok((None, None));
        }
        Ok((Some("app".to_owned()), Some(self.current.borrow().clone())))
    }

    fn refresh_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(50))
    }
}

/// Opens a node that gets its credentials from `passwords`.
fn open(adapter: Adapter, url: &str, passwords: &Passwords) -> AnyNode {
    with_test_timeouts(match adapter {
        Adapter::RedisRs(_) => any_node(
            RedisConfig::new(url)
                .unwrap()
                .credentials(passwords.clone()),
        ),
        Adapter::Fred(_) => {
            let mut config = Config::from_url(url).unwrap();
            config.credential_provider = Some(Arc::new(passwords.clone()));
            any_node(config)
        }
    })
}

fn with_user() -> Options {
    Options::new().user("app", "secret-0", ["~*", "&*", "+@all"])
}

/// Changes the `app` user's password and closes its connections.
fn rotate(server: &Server, password: &str) {
    server
        .cmd::<()>(&[
            "ACL",
            "SETUSER",
            "app",
            "resetpass",
            &format!(">{password}"),
        ])
        .unwrap();
    server
        .cmd::<()>(&["CLIENT", "KILL", "USER", "app"])
        .unwrap();
}

each_adapter!(
    #[ignore = "slow"]
    lock_survives_password_rotation_on_standalone_server,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn lock_survives_password_rotation_on_standalone_server(adapter: Adapter) {
    let server = with_user().start().unwrap();
    assert_lock_survives(adapter, &server.url(), &[&server], Passwords::new()).await;
}

each_adapter!(
    #[ignore = "slow"]
    lock_survives_password_rotation_with_sentinel,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn lock_survives_password_rotation_with_sentinel(adapter: Adapter) {
    let mut deployment = Sentinel::with(0, 1, &with_user(), &Options::new()).unwrap();
    let passwords = Passwords {
        sentinel: Some(deployment.sentinels()[0].port()),
        ..Passwords::new()
    };
    let url = sentinel_url(&mut deployment, "");
    assert_lock_survives(adapter, &url, &[deployment.master().unwrap()], passwords).await;
}

each_adapter!(
    #[ignore = "cluster"]
    lock_survives_password_rotation_in_cluster,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn lock_survives_password_rotation_in_cluster(adapter: Adapter) {
    // Protect the default user, so that a connection only works with the provider's credentials.
    let cluster = Cluster::with(3, &with_user().password("admin")).unwrap();
    let masters: Vec<_> = cluster.iter().collect();
    assert_lock_survives(adapter, &cluster_url(&cluster), &masters, Passwords::new()).await;
}

/// Asserts that the lock is renewed and its waiter resubscribes after each of three rotations.
async fn assert_lock_survives(
    adapter: Adapter,
    url: &str,
    servers: &[&Server],
    passwords: Passwords,
) {
    let client = || redlock(open(adapter, url, &passwords));
    let guard = client().lock("r").await.unwrap();
    let waiter = tokio::spawn(client().lock("r").timeout(3 * TEST_TIMEOUT).into_future());
    let is_waiting = async || servers.iter().any(|server| has_subscriber(server));
    let expiry = || {
        servers
            .iter()
            .find_map(|server| server.cmd::<i64>(&["PEXPIRETIME", "r"]).ok())
    };
    wait_until("the waiter has subscribed", is_waiting).await;
    for number in 1..=3 {
        let password = format!("secret-{number}");
        servers.iter().for_each(|server| rotate(server, &password));
        passwords.current.send_replace(password);
        let before = expiry();
        wait_until("the lock is renewed", async || expiry() > before).await;
        wait_until("the waiter has resubscribed", is_waiting).await;
        assert!(guard.is_valid() && !waiter.is_finished());
    }
    assert!(guard.release().await.is_released());
    timeout(TEST_TIMEOUT, waiter)
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .release()
        .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn node_with_credentials_provider_finds_cluster_after_seed_fails() {
    let options = with_user()
        .password("admin")
        .args(["--cluster-require-full-coverage", "no"]);
    let mut cluster = Cluster::with(3, &options).unwrap();
    let name = Resource::new(name_on(&cluster, 1)).unwrap();
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    let node = open(Adapter::REDIS_RS, &url, &Passwords::new());
    node.check().await.unwrap();

    cluster[0].kill();
    // A relabeled node keeps the list of known masters but opens a new connection.
    let node = node.with_label("new");
    wait_until("the node has found another master", async || {
        node.inspect(&name).await.is_ok()
    })
    .await;
}

each_adapter!(
    auth_failure_is_permanent_only_on_first_connection,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn auth_failure_is_permanent_only_on_first_connection(adapter: Adapter) {
    let server = with_user().start().unwrap();
    let passwords = Passwords::new();
    let node = open(adapter, &server.url(), &passwords);
    node.check().await.unwrap();
    rotate(&server, "secret-1");

    let error = open(adapter, &server.url(), &passwords)
        .check()
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert!(
        !format!("{error} {error:?}").contains("secret"),
        "{error:?}"
    );
    let name = Resource::new("r").unwrap();
    wait_until("authentication fails", async || {
        let error = node.inspect(&name).await.unwrap_err();
        assert!(!error.kind().is_permanent(), "{error}");
        error.kind() == FailureKind::Rejected
    })
    .await;
    passwords.current.send_replace("secret-1".to_owned());
    wait_until("the node has authenticated", async || {
        node.inspect(&name).await.is_ok()
    })
    .await;
}

each_adapter!(
    open_connection_reauthenticates,
    flavor = "multi_thread",
    worker_threads = 2
);
/// An open connection reauthenticates when the password changes. Managed services close a
/// connection when its auth token expires, unless it has reauthenticated.
async fn open_connection_reauthenticates(adapter: Adapter) {
    let server = with_user().start().unwrap();
    let passwords = Passwords::new();
    let node = open(adapter, &server.url(), &passwords);
    node.check().await.unwrap();
    let connections = server.connections().unwrap();
    let auths = server.calls("auth").unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "app", ">secret-1"])
        .unwrap();
    passwords.current.send_replace("secret-1".to_owned());
    wait_until("the connection has reauthenticated", async || {
        server.calls("auth").unwrap() > auths
    })
    .await;
    assert_eq!(server.connections().unwrap(), connections);
}

each_adapter!(
    dropping_node_drops_credentials_provider,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn dropping_node_drops_credentials_provider(adapter: Adapter) {
    let server = with_user().start().unwrap();
    let passwords = Passwords::new();
    let node = open(adapter, &server.url(), &passwords);
    node.check().await.unwrap();
    assert!(passwords.current.sender_count() > 1);
    drop(node);
    wait_until("no task uses the provider", async || {
        passwords.current.sender_count() == 1
    })
    .await;
}

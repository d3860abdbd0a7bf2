//! Passwords that change while a lock is held.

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
};
use tokio::{sync::watch, time::timeout};

use super::support::{cluster_url, has_subscriber, redlock, sentinel_url, until};

/// Provides the current password of the user `app`, to both libraries.
#[derive(Clone, Debug)]
struct Passwords {
    current: watch::Sender<String>,
    /// The port of a sentinel, which needs no login.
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
        let logins = stream::unfold(passwords, async |mut passwords| {
            passwords.changed().await.ok()?;
            let login = BasicAuth::new("app".to_owned(), passwords.borrow_and_update().clone());
            Some((Ok(login), passwords))
        });
        logins.boxed()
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

/// A node that gets its password from the provider.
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

/// Replaces the password of `app`, and closes its connections.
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
    a_lock_survives_rotations_on_a_server,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_lock_survives_rotations_on_a_server(adapter: Adapter) {
    let server = with_user().start().unwrap();
    assert_lock_survives(adapter, &server.url(), &[&server], Passwords::new()).await;
}

each_adapter!(
    #[ignore = "slow"]
    a_lock_survives_rotations_behind_sentinels,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_lock_survives_rotations_behind_sentinels(adapter: Adapter) {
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
    a_lock_survives_rotations_in_a_cluster,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_lock_survives_rotations_in_a_cluster(adapter: Adapter) {
    let cluster = Cluster::with(3, &with_user()).unwrap();
    let masters: Vec<_> = cluster.iter().collect();
    assert_lock_survives(adapter, &cluster_url(&cluster), &masters, Passwords::new()).await;
}

/// After each of three rotations, the lock must be renewed, and its waiter must subscribe again.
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
    until("the waiter has subscribed", is_waiting).await;
    for number in 1..=3 {
        let password = format!("secret-{number}");
        servers.iter().for_each(|server| rotate(server, &password));
        passwords.current.send_replace(password);
        let before = expiry();
        until("the lock is renewed", async || expiry() > before).await;
        until("the waiter has subscribed again", is_waiting).await;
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

each_adapter!(
    only_the_first_rejected_login_is_permanent,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn only_the_first_rejected_login_is_permanent(adapter: Adapter) {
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
    until("the login is rejected", async || {
        let error = node.inspect(&name).await.unwrap_err();
        assert!(!error.kind().is_permanent(), "{error}");
        error.kind() == FailureKind::Rejected
    })
    .await;
    passwords.current.send_replace("secret-1".to_owned());
    until("the node has logged in", async || {
        node.inspect(&name).await.is_ok()
    })
    .await;
}

each_adapter!(
    an_open_connection_logs_in_again,
    flavor = "multi_thread",
    worker_threads = 2
);
/// Services close a connection whose token has expired, unless it has sent a new one.
async fn an_open_connection_logs_in_again(adapter: Adapter) {
    let server = with_user().start().unwrap();
    let passwords = Passwords::new();
    let node = open(adapter, &server.url(), &passwords);
    node.check().await.unwrap();
    let connections = server.connections().unwrap();
    let logins = server.calls("auth").unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "app", ">secret-1"])
        .unwrap();
    passwords.current.send_replace("secret-1".to_owned());
    until("it has logged in", async || {
        server.calls("auth").unwrap() > logins
    })
    .await;
    assert_eq!(server.connections().unwrap(), connections);
}

each_adapter!(
    a_dropped_node_releases_its_provider,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_dropped_node_releases_its_provider(adapter: Adapter) {
    let server = with_user().start().unwrap();
    let passwords = Passwords::new();
    let node = open(adapter, &server.url(), &passwords);
    node.check().await.unwrap();
    assert!(passwords.current.sender_count() > 1);
    drop(node);
    until("no task uses the provider", async || {
        passwords.current.sender_count() == 1
    })
    .await;
}

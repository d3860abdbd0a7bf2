//! The public nodes: [`FredNode`] and [`FredCache`].

use fred::types::config::{Config, ServerConfig};
use redlock_redis::{define_cache, define_node};

use crate::client::{FredClient, can_send_login};

define_node! {
    /// A Redis or Valkey server as a node, through `fred`.
    ///
    /// It connects when it is first needed, and again after a connection has ended. Clones share the connection, which
    /// is closed with the last of them.
    ///
    /// `fred` cannot limit replies or batch the commands of locks. So on Linux, it only logs in and receives
    /// notifications, through a relay in this process. The node writes the commands itself, and ends the connection if a
    /// reply is too large. Without the relay, `fred` sends the commands. That is slower, and a faulty server can use up
    /// the memory or the stack of the process. There is no relay on other systems, in a cluster, with native-tls, or with
    /// TLS but without the feature `tls`.
    FredNode, FredClient
}

define_cache!(FredCache, FredNode);

impl FredNode {
    /// Creates a node for the server, sentinels or cluster in this configuration, with its user,
    /// password, database and TLS settings. The node opens its own connections.
    ///
    /// `fail_fast` has no effect. With a credential provider, mocks or the tracing of `fred`, use
    /// [`without_relay`](Self::without_relay).
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if the configuration cannot be used. The message names the field.
    pub fn from_config(config: Config) -> Result<Self, ConfigError> {
        Self::from_client(FredClient { config, is_direct: false })
    }

    /// Like [`from_config`](Self::from_config), but `fred` opens the sockets and sends all commands. This is slower, and
    /// **replies are not limited**: a faulty server can use up the memory or crash the process.
    ///
    /// Use this if the process may not create Unix sockets, or if you need one of these features of `fred`:
    ///
    /// * A credential provider. With the relay, it would get the wrong address, and could not refresh the credentials.
    /// * Mocks or tracing. With the relay, they would not see the commands.
    ///
    /// # Errors
    ///
    /// The same errors as [`from_config`](Self::from_config).
    pub fn without_relay(config: Config) -> Result<Self, ConfigError> {
        Self::from_client(FredClient { config, is_direct: true })
    }

    fn from_client(client: FredClient) -> Result<Self, ConfigError> {
        let config = &client.config;
        check(config)?;
        Ok(Self::with_config(match &config.server {
            #[cfg(feature = "sentinel")]
            ServerConfig::Sentinel { hosts, service_name, username, password } => {
                let sentinel = |server: &fred::types::config::Server| FredClient {
                    config: Config {
                        server: ServerConfig::Centralized { server: server.clone() },
                        username: username.clone(),
                        password: password.clone(),
                        database: None,
                        version: fred::types::RespVersion::RESP2,
                        ..config.clone()
                    },
                    ..client
                };
                let sentinels = hosts.iter().map(sentinel).collect();
                let (name, master) = (service_name.clone(), client);
                let sentinels = redlock_redis::Sentinels { name, sentinels, master };
                redlock_redis::Config::with_sentinels(sentinels.into())
            }
            _ => redlock_redis::Config::new(client),
        }))
    }

    /// Creates a node that follows the master that these sentinels monitor. Its label is
    /// `sentinel:` followed by `name`.
    ///
    /// The URLs have the same format as for [`open`](Self::open), with port 26379 by default. They
    /// contain the user and password for the *sentinels*. The master is used without a password,
    /// and with TLS if the sentinels are: see [`sentinel_with`](Self::sentinel_with).
    ///
    /// # Safety of locks
    ///
    /// A master with its replicas is **one node**, with one vote. **A failover can lose locks**: replication is
    /// asynchronous, so the promoted replica may not have the latest ones, and the former master may grant locks for some
    /// more seconds. Prefer independent servers without failover.
    ///
    /// # Errors
    ///
    /// [`UrlError`](crate::UrlError) if a URL is invalid or missing, or the name is empty.
    #[cfg(feature = "sentinel")]
    pub fn sentinel<U: AsRef<str>>(
        name: &str,
        sentinels: impl IntoIterator<Item = U>,
    ) -> Result<Self, redlock_redis::UrlError> {
        let sentinels: Vec<_> = sentinels.into_iter().collect();
        let has_tls =
            |url: &U| redlock_redis::ServerUrl::parse(url.as_ref()).is_ok_and(|url| url.has_tls());
        let scheme = if sentinels.first().is_some_and(has_tls) { "rediss" } else { "redis" };
        Self::sentinel_with(name, sentinels, &format!("{scheme}://master"))
    }

    /// Creates a [`sentinel`](Self::sentinel) node with a URL for the master, such as
    /// `rediss://user:password@master/2`.
    ///
    /// Its host and port are replaced by those that the sentinels report. With TLS, the certificate must be valid for
    /// that host, which is often an IP address.
    ///
    /// # Errors
    ///
    /// The same errors as [`sentinel`](Self::sentinel), and [`UrlError`](crate::UrlError) if the URL of the master is
    /// invalid.
    #[cfg(feature = "sentinel")]
    pub fn sentinel_with<U: AsRef<str>>(
        name: &str,
        sentinels: impl IntoIterator<Item = U>,
        master: &str,
    ) -> Result<Self, redlock_redis::UrlError> {
        redlock_redis::Config::sentinel(name, sentinels, master).map(Self::with_config)
    }

    /// Creates one node for the cluster that the servers at these URLs belong to. The label is `cluster:` and the first
    /// address.
    ///
    /// One URL is enough to discover the other servers. Several URLs may differ only in host and
    /// port.
    ///
    /// # Safety of locks
    ///
    /// A cluster is **one node**, with one vote: its servers depend on each other.
    ///
    /// * It grants locks only while all of its masters can be reached.
    /// * A failover can lose the latest locks, because replication is asynchronous.
    /// * Its identity is unknown, so two nodes for the same cluster are not rejected.
    ///
    /// # Errors
    ///
    /// [`UrlError`](crate::UrlError) if a URL is invalid or missing.
    #[cfg(feature = "cluster")]
    pub fn cluster<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, redlock_redis::UrlError> {
        use redlock_redis::{Client, ServerAddress, ServerUrl};

        let urls = ServerUrl::parse_cluster(urls)?;
        let FredClient { config, is_direct } = FredClient::from_url(&urls[0])?;
        let hosts = urls.iter().filter_map(|url| match &url.address {
            ServerAddress::Host { host, port, .. } => Some((host, *port)),
            ServerAddress::Socket(_) => None,
        });
        let server = ServerConfig::new_clustered(hosts.collect());
        let client = FredClient { config: Config { server, ..config }, is_direct };
        Ok(Self::with_config(redlock_redis::Config::new(client)))
    }
}

/// The server on this machine: `redis://127.0.0.1:6379`.
impl Default for FredNode {
    fn default() -> Self {
        Self::with_config(redlock_redis::Config::new(FredClient {
            config: Config::default(),
            is_direct: false,
        }))
    }
}

/// The error for a `fred` configuration that cannot be used for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the field `{field}` of the configuration {problem}")]
pub struct ConfigError {
    field: &'static str,
    problem: &'static str,
}

fn check(config: &Config) -> Result<(), ConfigError> {
    let fail = |field, problem| Err(ConfigError { field, problem });
    match &config.server {
        #[cfg(not(feature = "sentinel"))]
        ServerConfig::Sentinel { .. } => {
            return fail("server", "names sentinels, which need the feature `sentinel`");
        }
        #[cfg(feature = "sentinel")]
        ServerConfig::Sentinel { service_name, .. } if service_name.is_empty() => {
            return fail("server.service_name", "is empty");
        }
        server if server.hosts().is_empty() => return fail("server.hosts", "is empty"),
        server if server.hosts().iter().any(|server| server.host.is_empty()) => {
            return fail("server", "names no host, or no path of a socket");
        }
        server if server.is_clustered() && config.database.is_some_and(|number| number > 0) => {
            return fail("database", "is not 0, which is the only one of a cluster");
        }
        _ => {}
    }
    match (&config.username, &config.password) {
        (Some(_), None) => fail("username", "is set without a `password`, so it is not used"),
        _ if !can_send_login(config) => {
            fail("version", "is RESP3, which supports no spaces or quotes in the login")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_configuration_is_rejected_with_the_name_of_the_field() {
        let none: Vec<(&str, u16)> = Vec::new();
        let with = |server| Config { server, ..Config::default() };
        let cluster = with(ServerConfig::default_clustered());
        let resp3 = Config { version: fred::types::RespVersion::RESP3, ..Config::default() };
        for (config, field) in [
            (Config { password: Some("a b".to_owned()), ..resp3 }, "`version`"),
            (with(ServerConfig::new_centralized("", 1)), "`server`"),
            (with(ServerConfig::new_clustered(none.clone())), "`server.hosts`"),
            #[cfg(feature = "sentinel")]
            (with(ServerConfig::new_sentinel(none, "main")), "`server.hosts`"),
            #[cfg(feature = "sentinel")]
            (with(ServerConfig::new_sentinel(vec![("h", 1)], "")), "`server.service_name`"),
            #[cfg(not(feature = "sentinel"))]
            (with(ServerConfig::new_sentinel(vec![("h", 1)], "main")), "`server`"),
            (Config { database: Some(1), ..cluster.clone() }, "`database`"),
            (Config { username: Some("u".to_owned()), ..Config::default() }, "`username`"),
        ] {
            let error = FredNode::from_config(config).unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
        }
        assert!(FredNode::from_config(cluster).is_ok());
    }
}

#[cfg(all(test, feature = "cluster", feature = "sentinel"))]
mod topology_tests {
    use fred::types::{RespVersion, config::Server};
    use redlock_core::LockNode;
    use redlock_redis::{Client, Target};

    use super::*;

    #[test]
    fn several_urls_must_lead_to_hosts_and_agree() {
        let none: [&str; 0] = [];
        for (urls, problem) in [
            (&none[..], "the url of the node is missing: there must be at least one"),
            (&["redis://a", "b"], "url 2 does not start with"),
            #[cfg(unix)]
            (&["unix:///s"], "url 1 is that of a socket"),
        ] {
            let with = FredNode::sentinel_with("main", urls, "redis://m");
            for node in [FredNode::sentinel("main", urls), with, FredNode::cluster(urls)] {
                let error = node.unwrap_err().to_string();
                assert!(error.starts_with(problem), "{error}");
            }
        }
        assert!(FredNode::sentinel("", ["redis://a"]).is_err());
        let error = FredNode::sentinel_with("main", ["redis://a"], ":secret").unwrap_err();
        assert!(error.to_string().starts_with("the url of the node does not start with"));
    }

    #[test]
    fn sentinels_and_their_master_have_separate_logins() {
        let sentinels = ["redis://su:sp@a", "redis://su:sp@b:1"];
        let from_urls = FredNode::sentinel_with("main", sentinels, "redis://u:p@m:9/2?protocol=3");
        let from_config = FredNode::from_config(Config {
            server: ServerConfig::Sentinel {
                hosts: vec![Server::new("a", 26379), Server::new("b", 1)],
                service_name: "main".to_owned(),
                username: Some("su".to_owned()),
                password: Some("sp".to_owned()),
            },
            username: Some("u".to_owned()),
            password: Some("p".to_owned()),
            database: Some(2),
            version: RespVersion::RESP3,
            ..Config::default()
        });
        let login = |client: &FredClient| {
            (client.config.username.clone().unwrap(), client.config.password.clone().unwrap())
        };
        for node in [from_urls.unwrap(), from_config.unwrap()] {
            let Target::Master(target) = &node.node.config().target else { panic!("no sentinels") };
            for (sentinel, address) in target.sentinels.iter().zip(["a:26379", "b:1"]) {
                assert_eq!(sentinel.label(), address);
                assert_eq!(login(sentinel), ("su".to_owned(), "sp".to_owned()));
            }
            let master = target.master.with_address("c", 3);
            assert_eq!(master.label(), "c:3/2");
            assert_eq!(master.config.version, RespVersion::RESP3);
            assert_eq!(login(&master), ("u".to_owned(), "p".to_owned()));
        }
    }

    #[test]
    fn a_label_names_the_deployment_without_the_login() {
        let urls = ["redis://u:secret@a", "redis://u:secret@b:1"];
        let nodes = [FredNode::sentinel("main", urls), FredNode::cluster(urls)].map(Result::unwrap);
        assert_eq!(nodes[0].label(), "sentinel:main");
        assert_eq!(nodes[1].label(), "cluster:a:6379");
        assert!(!format!("{nodes:?}").contains("secret"));
    }
}

//! The node that opens its own connections: [`RedisNode`].

#[cfg(any(feature = "cluster", feature = "sentinel"))]
use redlock_redis::UrlError;
use redlock_redis::{Config, define_cache, define_node};

use crate::client::RedisClient;

define_node! {
    /// A Redis or Valkey server as a node.
    ///
    /// It connects when it is first needed, and again after a connection has ended. Clones share the connection. Each
    /// tokio runtime has its own.
    ///
    /// A reply that is too large for its command ends the connection, so that a faulty server cannot use up the memory. The size
    /// of replies is not limited in a cluster, or with a [client](Self::from_client) that has custom TLS settings.
    RedisNode, RedisClient
}

define_cache!(RedisCache, RedisNode);

impl RedisNode {
    /// A node for the server of this client, with the client's user, password and TLS settings.
    ///
    /// If the client does not set TCP keepalive or the TCP user timeout, they are set as by [`open`](Self::open).
    /// Nagle's algorithm is always off. Without custom TLS settings, the root certificates of the system are preferred to
    /// those built into the `redis` crate.
    #[must_use]
    pub fn from_client(client: redis::Client) -> Self {
        Self::with_config(Config::new(client.into()))
    }

    /// Creates a node that follows the master that these sentinels monitor.
    ///
    /// The URLs are those of the sentinels, with port 26379 by default. The node connects to the master without a
    /// password and without TLS. If the master needs them, use [`sentinel_with`](Self::sentinel_with). When the
    /// sentinels name another master, the node follows within about a second. Its label is `sentinel:` and the name.
    ///
    /// # A failover can lose locks
    ///
    /// Replication is asynchronous, so a replica that is promoted may not have the latest locks. With three such nodes,
    /// one failover at the wrong moment can give two clients a majority. A former master can also grant locks for
    /// seconds after the failover. `min-replicas-to-write 1` shortens this time.
    ///
    /// Independent servers without failover are safer, and a majority of them is just as available. If you must use
    /// sentinels, protect the data with [fencing tokens](redlock_core::Capability::Fencing).
    ///
    /// # Errors
    ///
    /// [`UrlError`] for the first invalid URL, with its position; if there is none; or if the name is empty.
    #[cfg(feature = "sentinel")]
    pub fn sentinel<U: AsRef<str>>(
        name: &str,
        sentinels: impl IntoIterator<Item = U>,
    ) -> Result<Self, UrlError> {
        Self::sentinel_with(name, sentinels, "redis://master")
    }

    /// Creates a [`sentinel`](Self::sentinel) node with a URL that contains the settings for the master:
    /// `rediss://user:password@master/2`.
    ///
    /// Host and port of this URL are replaced by those that the sentinels name. With TLS, the
    /// certificate must be valid for that host, which is often an IP address.
    /// `sentinel announce-hostnames yes` makes the sentinels report a hostname instead.
    ///
    /// # Errors
    ///
    /// The same errors as [`sentinel`](Self::sentinel), and [`UrlError`] without a position if this URL is invalid.
    #[cfg(feature = "sentinel")]
    pub fn sentinel_with<U: AsRef<str>>(
        name: &str,
        sentinels: impl IntoIterator<Item = U>,
        master: &str,
    ) -> Result<Self, UrlError> {
        Config::sentinel(name, sentinels, master).map(Self::with_config)
    }

    /// Creates **one** node, with one vote, for the cluster that these servers belong to.
    ///
    /// A majority needs several clusters, or other nodes. One URL is enough. Further URLs help if the first server is
    /// down. All must have the same user, password and TLS. The label is `cluster:` and the first address.
    ///
    /// # Limits
    ///
    /// * A failover inside the cluster can lose locks, because replication is asynchronous.
    /// * While a master is down, resources in its slots are unavailable. Other resources stay available only with
    ///   `cluster-require-full-coverage no`.
    /// * When a slot has moved, the first request for it fails without any effect. While it is moving, free resources
    ///   in it cannot be locked.
    /// * Two nodes for the same cluster are not detected. Do not create them.
    /// * A request waits for its answer no longer than the [connect timeout](Self::connect_timeout).
    ///
    /// # Errors
    ///
    /// [`UrlError`] for the first invalid URL, with its position; if there is none; or if their settings differ.
    #[cfg(feature = "cluster")]
    pub fn cluster<U: AsRef<str>>(urls: impl IntoIterator<Item = U>) -> Result<Self, UrlError> {
        Ok(Self::with_config(Config::new(RedisClient::cluster(urls)?)))
    }
}

/// The server on this machine: `redis://127.0.0.1:6379`.
impl Default for RedisNode {
    fn default() -> Self {
        Self::open("redis://127.0.0.1:6379").expect("a test shows that this URL is valid")
    }
}

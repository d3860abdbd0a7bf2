//! Builds nodes from command-line options and environment variables.

use std::{fmt::Display, fs, path::Path, time::Duration};

use redlock_core::input;
use redlocks::{
    BackendKind, IntoUrls, Redlock, RedlockBuilder,
    adapter::NodeUrl,
    kubernetes::KubernetesStore,
    node::Ttl,
    postgres::{PostgresConfig, PostgresNode},
    records::RecordNode,
    redis_rs::{
        RedisConfig, RedisNode,
        redis::{ClientTlsConfig, TlsCertificates},
    },
    settings::RestartPolicy,
};

use crate::{args::Common, mysql, outcome::Outcome};

/// A node's parsed URL and TLS certificates.
pub(crate) enum NodeConfig {
    Redis(Box<RedisConfig>),
    Postgres(Box<PostgresConfig>),
    Records(RecordsConfig),
}

/// The configuration of a node backed by a record store.
pub(crate) struct RecordsConfig {
    /// The node, before `--strict` is applied.
    pub(crate) node: RecordNode,
    /// The SQL that creates the store's table, if it has one.
    pub(crate) setup_sql: Option<String>,
}

/// Parses each node's URL, selecting the backend by its scheme.
pub(crate) fn configs(common: &Common) -> Result<Vec<NodeConfig>, Outcome> {
    let certificates = certificates(common)?;
    if common.nodes.is_empty() {
        return Err(Outcome::usage(
            "no nodes configured: use --node URL or set REDLOCK_NODES",
        ));
    }
    let mut configs = Vec::new();
    for (index, url) in common.nodes.iter().into_urls().iter().enumerate() {
        let config = match BackendKind::from_url(url).map_err(|error| invalid_node(index, error))? {
            BackendKind::Redis => redis_config(url, index, certificates.clone())?,
            BackendKind::Postgres => postgres_config(url, index, certificates.clone())?,
            BackendKind::MySql => {
                let store =
                    mysql::store(common, url).map_err(|error| invalid_node(index, error))?;
                NodeConfig::Records(RecordsConfig {
                    setup_sql: Some(store.setup_sql()),
                    node: RecordNode::new(store),
                })
            }
            BackendKind::Kubernetes => {
                let store =
                    KubernetesStore::open(url).map_err(|error| invalid_node(index, error))?;
                NodeConfig::Records(RecordsConfig {
                    setup_sql: None,
                    node: RecordNode::new(store),
                })
            }
        };
        configs.push(config);
    }
    Ok(configs)
}

/// Creates a Redis node without applying `--quarantine` or `--strict`.
pub(crate) fn redis_node(config: RedisConfig, timeout: Duration) -> Result<RedisNode, Outcome> {
    let node = RedisNode::new(config).map_err(Outcome::usage)?;
    Ok(node
        .connect_timeout(connect_timeout(timeout))
        .response_timeout(timeout))
}

/// Applies `--quarantine` and `--strict` to a Redis node.
pub(crate) fn with_safety_settings(
    common: &Common,
    mut node: RedisNode,
) -> Result<RedisNode, Outcome> {
    if let Some(max_ttl) = common.quarantine {
        let max_ttl = Ttl::new(max_ttl).map_err(Outcome::usage)?;
        node = node
            .restart_policy(RestartPolicy::Quarantine { max_ttl })
            .map_err(Outcome::usage)?;
    }
    Ok(if common.strict { node.strict() } else { node })
}

pub(crate) fn postgres_node(
    config: PostgresConfig,
    timeout: Duration,
) -> Result<PostgresNode, Outcome> {
    // Operators may point the CLI at any database, and often connect as a superuser.
    let config = config
        .reject_untrusted_roles()
        .connect_timeout(connect_timeout(timeout))
        .response_timeout(timeout);
    PostgresNode::new(config).map_err(Outcome::usage)
}

/// Applies `--strict` to a PostgreSQL node. Its locks are stored on disk, so it needs no
/// quarantine.
pub(crate) fn with_strict(common: &Common, config: PostgresConfig) -> PostgresConfig {
    if common.strict {
        config.strict()
    } else {
        config
    }
}

/// Applies `--strict` to a record store node. As with PostgreSQL, there is no quarantine.
pub(crate) fn record_node(common: &Common, node: RecordNode) -> RecordNode {
    if common.strict { node.strict() } else { node }
}

/// Returns a builder configured with the nodes and the given TTL.
pub(crate) fn builder(common: &Common, ttl: Duration) -> Result<RedlockBuilder, Outcome> {
    let timeout = timeout(common, ttl);
    let mut builder = Redlock::builder().ttl(ttl);
    // Only override the timeout on request, because the library's default varies by backend.
    if let Some(timeout) = common.node_timeout {
        builder = builder.node_timeout(timeout);
    }
    for config in configs(common)? {
        builder = match config {
            NodeConfig::Redis(config) => {
                let node = redis_node(*config, timeout)?;
                builder.node(with_safety_settings(common, node)?)
            }
            NodeConfig::Postgres(config) => {
                // Cron can start many CLI processes simultaneously, and their `LISTEN` connections
                // would use up slots that the application needs.
                let config = with_strict(common, *config).without_notifications();
                builder.node(postgres_node(config, timeout)?)
            }
            NodeConfig::Records(config) => builder.node(record_node(common, config.node)),
        };
    }
    Ok(builder.key_prefix(common.key_prefix.as_deref().unwrap_or_default()))
}

/// Returns the TTL for subcommands that don't take one. It is at least four times the node timeout,
/// unless `--quarantine` sets a lower limit.
pub(crate) fn default_ttl(common: &Common) -> Duration {
    let ttl = DEFAULT_TTL.max(common.node_timeout.unwrap_or_default().saturating_mul(4));
    common.quarantine.map_or(ttl, |max_ttl| ttl.min(max_ttl))
}

/// Returns the response timeout for Redis and PostgreSQL nodes.
pub(crate) fn timeout(common: &Common, ttl: Duration) -> Duration {
    common
        .node_timeout
        .unwrap_or_else(|| MAX_DEFAULT_TIMEOUT.min(ttl / 4))
}

/// Derives the connect timeout from the response timeout.
pub(crate) fn connect_timeout(timeout: Duration) -> Duration {
    timeout.max(MIN_CONNECT_TIMEOUT)
}

/// Waits for nodes that are slower than the majority, but no longer than [`SLOW_NODE_TIMEOUT`].
pub(crate) async fn wait_for_slow_nodes(redlock: &Redlock) {
    // The result is already known, so an unresponsive node must not delay it. Any keys left on that
    // node will expire.
    redlock.flush(SLOW_NODE_TIMEOUT).await;
}

fn redis_config(
    url: &str,
    index: usize,
    certificates: Option<TlsCertificates>,
) -> Result<NodeConfig, Outcome> {
    let url = NodeUrl::parse(url).map_err(|error| Outcome::usage(error.at(index)))?;
    let mut config = RedisConfig::from(url);
    if let Some(certificates) = certificates {
        config = config.certificates(certificates);
    }
    Ok(NodeConfig::Redis(Box::new(config)))
}

fn postgres_config(
    url: &str,
    index: usize,
    certificates: Option<TlsCertificates>,
) -> Result<NodeConfig, Outcome> {
    let mut config = PostgresConfig::new(url).map_err(|error| invalid_node(index, error))?;
    if let Some(certificates) = certificates {
        if let Some(roots) = certificates.root_cert {
            config = config.root_certificates(roots);
        }
        if let Some(client) = certificates.client_tls {
            config = config.client_certificate(client.client_cert, client.client_key);
        }
    }
    Ok(NodeConfig::Postgres(Box::new(config)))
}

fn invalid_node(index: usize, error: impl Display) -> Outcome {
    Outcome::usage(format!("node {}: {error}", index + 1))
}

fn certificates(common: &Common) -> Result<Option<TlsCertificates>, Outcome> {
    let root_cert = common.cacert.as_deref().map(read_pem).transpose()?;
    let client_tls = match (&common.cert, &common.key) {
        (Some(cert), Some(key)) => Some(ClientTlsConfig {
            client_cert: read_pem(cert)?,
            client_key: read_pem(key)?,
        }),
        (None, None) => None,
        _ => {
            return Err(Outcome::usage(
                "a client certificate requires both --cert and --key, or REDLOCK_CERT and \
                 REDLOCK_KEY",
            ));
        }
    };
    if root_cert.is_none() && client_tls.is_none() {
        return Ok(None);
    }
    Ok(Some(TlsCertificates {
        client_tls,
        root_cert,
    }))
}

fn read_pem(path: &Path) -> Result<Vec<u8>, Outcome> {
    let unreadable = |error| Outcome::usage(format!("could not read {path:?}: {error}"));
    let bytes = fs::read(path).map_err(unreadable)?;
    input::pem(format_args!("{path:?}"), &bytes).map_err(Outcome::usage)
}

/// The TTL that `unlock` assumes, since it doesn't know the real one. It is long enough for every
/// backend to get its full default node timeout.
const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// The upper bound of the default node timeout on Redis and PostgreSQL, as in the library.
const MAX_DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// Matches the library's default. Connecting takes multiple round trips, for TCP, TLS,
/// authentication and the server checks.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for slow nodes before exiting. This is long enough to connect to a server on
/// the same continent.
pub(crate) const SLOW_NODE_TIMEOUT: Duration = Duration::from_millis(200);

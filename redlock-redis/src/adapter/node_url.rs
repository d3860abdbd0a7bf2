//! Parsing of standalone, cluster and Sentinel URLs.

use std::collections::{HashMap, hash_map::Entry};

use redlock_core::input;
use url::Url;

use super::{ServerUrl, UrlError, UrlProblem, UrlSettings};

/// A parsed URL for a standalone server, a Redis Cluster or a Sentinel-managed master.
///
/// Regardless of topology, a URL describes **one** node with one vote. The formats are the same as
/// `fred`'s:
///
/// | Topology | URL |
/// |---|---|
/// | Standalone | `redis://user:password@host:6379/0` (see [`ServerUrl`]) |
/// | Cluster | `redis-cluster://user:password@host:6379?node=other:6379` |
/// | Sentinel | `redis-sentinel://user:password@host:26379/0?sentinelServiceName=main&node=other:26379` |
///
/// * Replace `redis` with `rediss` to enable TLS. With Sentinel, this applies to both the sentinels
///   and the master.
/// * All topologies accept the [parameters of a standalone server](ServerUrl).
/// * The `node` parameter adds another cluster member or sentinel, and may be repeated.
/// * In a Sentinel URL, the username, password and database apply to the master. If the sentinels
///   require authentication, add `sentinelUsername` and `sentinelPassword`.
///
/// # Clusters
///
/// One seed server is enough, but listing more lets the node connect when the first is down. The
/// node's label is `cluster:` followed by the first address. Clusters have the following
/// limitations:
///
/// * Replication is asynchronous, so a failover within the cluster can lose locks.
/// * While a master is down, the resources in its hash slots are unavailable. With `fred`, all
///   resources are unavailable.
/// * Single-resource locks remain held during a slot migration. Fenced and multi-resource locks may
///   have to wait for the migration to finish, and a multi-resource lock that is already held can
///   be lost.
/// * A cluster has one vote, so locking fails if you create multiple nodes for it.
///
/// # Sentinels
///
/// When the sentinels announce a new master, the node switches to it within about a second. The
/// node's label is `sentinel:` followed by the service name.
///
/// With TLS, the master's certificate must be valid for the host that the sentinels report, which
/// is often an IP address. Set `sentinel announce-hostnames yes` to have them report a hostname
/// instead.
///
/// ## A failover can lose locks
///
/// Replication is asynchronous, so a promoted replica may be missing the most recent locks. Even
/// with three such nodes, a single badly timed failover can give two clients a quorum. The old
/// master can also keep granting locks for several seconds after the failover, although
/// `min-replicas-to-write 1` shortens this window.
///
/// A quorum of independent servers without failover is safer and just as available. If you must use
/// Sentinel, protect your data with [fencing tokens](redlock_core::Capability::Fencing).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeUrl {
    /// A standalone server.
    Server(ServerUrl),
    /// One or more seed servers for a cluster, which differ only in host and port.
    Cluster(Vec<ServerUrl>),
    /// A master discovered via Sentinel.
    Sentinel(SentinelUrl),
}

/// A parsed Sentinel URL, containing the sentinels to query and the master's connection settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SentinelUrl {
    /// The service name under which the sentinels monitor the master.
    pub name: String,
    /// The sentinels to query. Never empty.
    pub sentinels: Vec<ServerUrl>,
    /// The master's connection settings. The host and port are replaced with the address that the
    /// sentinels report.
    pub master: ServerUrl,
}

impl NodeUrl {
    /// Parses a URL, ignoring any whitespace or quotes around it.
    ///
    /// # Errors
    ///
    /// Returns a [`UrlError`] if the URL is invalid.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = input::trim(text).split_once("://").unwrap_or_default();
        match scheme.to_ascii_lowercase().split_once('-') {
            Some((scheme, "cluster")) => TopologyUrl::parse(scheme, rest, 6379)?.into_cluster(),
            Some((scheme, "sentinel")) => TopologyUrl::parse(scheme, rest, 26379)?.into_sentinels(),
            _ => ServerUrl::parse(text).map(Self::Server),
        }
    }

    /// Returns the settings for the node itself. Only public for use by this project's adapters.
    #[doc(hidden)]
    #[must_use]
    pub fn settings(&self) -> UrlSettings {
        match self {
            Self::Server(url) | Self::Sentinel(SentinelUrl { master: url, .. }) => url.settings,
            Self::Cluster(urls) => urls.first().map(|url| url.settings).unwrap_or_default(),
        }
    }
}

/// The components of a cluster or Sentinel URL.
struct TopologyUrl {
    /// The server in the URL's authority component.
    first: ServerUrl,
    /// The servers from `node` parameters, which inherit the first server's settings.
    others: Vec<ServerUrl>,
    /// The parameters that have not been used yet.
    parameters: HashMap<String, String>,
}

impl TopologyUrl {
    /// Parses `scheme://rest`, where `scheme` has no `-cluster` or `-sentinel` suffix.
    fn parse(scheme: &str, rest: &str, default_port: u16) -> Result<Self, UrlError> {
        if !matches!(scheme, "redis" | "rediss" | "valkey" | "valkeys") {
            return Err(UrlProblem::Scheme.into());
        }
        let mut url = Url::parse(&format!("{scheme}://{rest}")).map_err(|_| UrlProblem::Syntax)?;
        // An unescaped `?` in a password would cause part of it to be parsed as the host.
        if url.query().is_some_and(|query| query.contains('@')) {
            return Err(UrlProblem::Unescaped.into());
        }
        let mut nodes = Vec::new();
        let mut parameters = HashMap::new();
        for (name, value) in url.query_pairs().into_owned() {
            if name == "node" {
                nodes.push(value);
            } else if let Entry::Vacant(entry) = parameters.entry(name) {
                entry.insert(value);
            } else {
                return Err(UrlProblem::TopologyQuery.into());
            }
        }
        url.set_query(None);
        for name in ["protocol"].into_iter().chain(UrlSettings::PARAMETERS) {
            url.query_pairs_mut()
                .extend_pairs(parameters.remove_entry(name));
        }
        let first = ServerUrl::parse_with_port(url.as_str(), default_port)?;
        let mut others = Vec::new();
        for node in nodes {
            if node.contains(['@', '/', '?', '#']) {
                return Err(UrlProblem::TopologyQuery.into());
            }
            let other = ServerUrl::parse_with_port(&format!("{scheme}://{node}"), default_port)?;
            others.push(ServerUrl {
                address: other.address,
                ..first.clone()
            });
        }
        Ok(Self {
            first,
            others,
            parameters,
        })
    }

    fn into_cluster(self) -> Result<NodeUrl, UrlError> {
        if !self.parameters.is_empty() {
            return Err(UrlProblem::TopologyQuery.into());
        }
        if self.first.database != 0 {
            return Err(UrlProblem::ClusterDatabase.into());
        }
        let mut servers = vec![self.first];
        servers.extend(self.others);
        Ok(NodeUrl::Cluster(servers))
    }

    fn into_sentinels(mut self) -> Result<NodeUrl, UrlError> {
        let name = self.parameters.remove("sentinelServiceName");
        let username = self.parameters.remove("sentinelUsername");
        let password = self.parameters.remove("sentinelPassword");
        if !self.parameters.is_empty() {
            return Err(UrlProblem::TopologyQuery.into());
        }
        let name = name
            .filter(|name| !name.is_empty())
            .ok_or(UrlProblem::MissingServiceName)?;
        // The name is part of the node's label, and appears in logs.
        if name.contains(char::is_control) {
            return Err(UrlProblem::Settings.into());
        }
        let sentinels = [self.first.clone()].into_iter().chain(self.others);
        let sentinels = sentinels
            .map(|url| url.with_credentials(username.clone(), password.clone()))
            .collect();
        Ok(NodeUrl::Sentinel(SentinelUrl {
            name,
            sentinels,
            master: self.first,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(url: &str) -> ServerUrl {
        ServerUrl::parse(url).unwrap()
    }

    #[test]
    fn cluster_seeds_inherit_first_host_settings() {
        let url = NodeUrl::parse("rediss-cluster://u:p%40@a?node=b:2&protocol=resp3&node=[::1]");
        let servers = ["a:6379", "b:2", "[::1]:6379"];
        let servers = servers.map(|host| server(&format!("rediss://u:p%40@{host}?protocol=3")));
        assert_eq!(url.unwrap(), NodeUrl::Cluster(servers.into()));
    }

    #[test]
    fn master_credentials_are_not_sent_to_sentinels() {
        let url = "valkey-sentinel://u:p@a/2?sentinelServiceName=main&node=b:1";
        let expected = |credentials: &str| {
            let sentinels =
                ["a:26379", "b:1"].map(|host| server(&format!("redis://{credentials}{host}/2")));
            let master = server("redis://u:p@a:26379/2");
            NodeUrl::Sentinel(SentinelUrl {
                name: "main".into(),
                sentinels: sentinels.into(),
                master,
            })
        };
        assert_eq!(NodeUrl::parse(url).unwrap(), expected(""));
        let url = format!("{url}&sentinelUsername=s&sentinelPassword=q%40");
        assert_eq!(NodeUrl::parse(&url).unwrap(), expected("s:q%40@"));
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (url, problem) in [
            ("unix-cluster:///s", UrlProblem::Scheme),
            ("redis-other://h", UrlProblem::Scheme),
            ("redis-cluster://", UrlProblem::Host),
            ("redis-cluster://h/1", UrlProblem::ClusterDatabase),
            ("redis-cluster://u:123?secret@h", UrlProblem::Unescaped),
            ("redis-cluster://h?db=1", UrlProblem::TopologyQuery),
            ("redis-cluster://h?node=b/1", UrlProblem::TopologyQuery),
            ("redis-cluster://h?node=b:port", UrlProblem::Syntax),
            (
                "redis-cluster://h?protocol=2&protocol=3",
                UrlProblem::TopologyQuery,
            ),
            (
                "redis-cluster://h?sentinelServiceName=m",
                UrlProblem::TopologyQuery,
            ),
            (
                "redis-sentinel://h?sentinelServiceName=m&db=1",
                UrlProblem::TopologyQuery,
            ),
            ("rediss-cluster://h#insecure", UrlProblem::Insecure),
            ("redis-sentinel://h", UrlProblem::MissingServiceName),
            (
                "redis-sentinel://h?sentinelServiceName=",
                UrlProblem::MissingServiceName,
            ),
            (
                "redis-sentinel://h?sentinelServiceName=%1B",
                UrlProblem::Settings,
            ),
        ] {
            assert_eq!(
                NodeUrl::parse(url).unwrap_err(),
                UrlError::from(problem),
                "{url}"
            );
        }
    }
}

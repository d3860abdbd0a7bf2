//! The URL of a node, which may name several servers: [`NodeUrl`].

use std::collections::{HashMap, hash_map::Entry};

use url::Url;

use super::{ServerUrl, UrlError, UrlProblem};

/// The URL of a node: one server, a cluster, or the master that sentinels name. Each is **one**
/// node with one vote.
///
/// | node | URL |
/// |---|---|
/// | one server | `redis://user:password@host:6379/0`: see [`ServerUrl`] |
/// | a cluster | `redis-cluster://user:password@host:6379?node=other:6379` |
/// | sentinels | `redis-sentinel://user:password@host:26379/0?sentinelServiceName=main&node=other:26379` |
///
/// These are the forms that `fred` uses.
///
/// * For TLS, write `rediss` instead of `redis`. With sentinels, it applies to them and to the
///   master.
/// * `node` names a further server of the cluster, or a further sentinel. It can be repeated.
/// * With sentinels, the user, password and database are those of the master. If the sentinels need
///   a login, add `sentinelUsername` and `sentinelPassword`.
///
/// # Clusters
///
/// One server is enough. Further servers help if the first is down. The label of the node is
/// `cluster:` and the first address. A cluster has these limits:
///
/// * A failover inside the cluster can lose locks, because replication is asynchronous.
/// * While a master is down, resources in its hash slots are unavailable. With `fred`, all
///   resources are.
/// * While a slot moves to another master, locks on one resource stay held. Fenced locks and
///   locks on several resources may have to wait until the move has ended, and a held lock on
///   several resources can be lost.
/// * Two nodes for the same cluster are not detected. Do not create them.
///
/// # Sentinels
///
/// When the sentinels name another master, the node follows within about a second. Its label is
/// `sentinel:` and the name.
///
/// With TLS, the master's certificate must be valid for the host that the sentinels name, which is
/// often an IP address. `sentinel announce-hostnames yes` makes them report a hostname instead.
///
/// ## A failover can lose locks
///
/// Replication is asynchronous, so a replica that is promoted may not have the latest locks.
/// With three such nodes, one failover at the wrong moment can give two clients a majority. A
/// former master can also grant locks for seconds after the failover. `min-replicas-to-write 1`
/// shortens this time.
///
/// Independent servers without failover are safer, and a majority of them is just as available.
/// If you must use sentinels, protect the data with [fencing
/// tokens](redlock_core::Capability::Fencing).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeUrl {
    /// One server.
    Server(ServerUrl),
    /// Some servers of a cluster. There is at least one, and they differ only in host and port.
    Cluster(Vec<ServerUrl>),
    /// The master that sentinels name.
    Sentinel(SentinelUrl),
}

/// The sentinels of a master, and the settings for that master.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SentinelUrl {
    /// The name under which the sentinels monitor the master.
    pub name: String,
    /// The sentinels. There is at least one.
    pub sentinels: Vec<ServerUrl>,
    /// The settings for the master. Its host and port are replaced by those that the sentinels
    /// name.
    pub master: ServerUrl,
}

impl NodeUrl {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// [`UrlError`] if it is invalid.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        match scheme.to_ascii_lowercase().split_once('-') {
            Some((scheme, "cluster")) => Members::parse(scheme, rest, 6379)?.into_cluster(),
            Some((scheme, "sentinel")) => Members::parse(scheme, rest, 26379)?.into_sentinels(),
            _ => ServerUrl::parse(text).map(Self::Server),
        }
    }
}

/// The parts of a URL that names several servers.
struct Members {
    /// The server before the path.
    first: ServerUrl,
    /// The servers in `node` parameters, with the settings of the first.
    others: Vec<ServerUrl>,
    /// The parameters that have not been used yet.
    parameters: HashMap<String, String>,
}

impl Members {
    /// Parses the URL `scheme://rest`, where the scheme is that of a single server.
    fn parse(scheme: &str, rest: &str, default_port: u16) -> Result<Self, UrlError> {
        if !matches!(scheme, "redis" | "rediss" | "valkey" | "valkeys") {
            return Err(UrlProblem::Scheme.into());
        }
        let mut url = Url::parse(&format!("{scheme}://{rest}")).map_err(|_| UrlProblem::Syntax)?;
        // If a password contains an unescaped `?`, its beginning would be taken for the host.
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
        url.query_pairs_mut()
            .extend_pairs(parameters.remove_entry("protocol"));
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
            .ok_or(UrlProblem::NamelessMaster)?;
        // The name is part of the node's label, and appears in logs.
        if name.contains(char::is_control) {
            return Err(UrlProblem::Settings.into());
        }
        let sentinels = [self.first.clone()].into_iter().chain(self.others);
        let sentinels = sentinels
            .map(|url| url.with_login(username.clone(), password.clone()))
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
    fn all_servers_of_a_cluster_have_the_settings_of_the_first() {
        let url = NodeUrl::parse("rediss-cluster://u:p%40@a?node=b:2&protocol=resp3&node=[::1]");
        let servers = ["a:6379", "b:2", "[::1]:6379"];
        let servers = servers.map(|host| server(&format!("rediss://u:p%40@{host}?protocol=3")));
        assert_eq!(url.unwrap(), NodeUrl::Cluster(servers.into()));
    }

    #[test]
    fn the_login_of_the_master_is_not_sent_to_its_sentinels() {
        let url = "valkey-sentinel://u:p@a/2?sentinelServiceName=main&node=b:1";
        let expected = |login: &str| {
            let sentinels =
                ["a:26379", "b:1"].map(|host| server(&format!("redis://{login}{host}/2")));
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
            ("rediss-cluster://h#insecure", UrlProblem::Insecure),
            ("redis-sentinel://h", UrlProblem::NamelessMaster),
            (
                "redis-sentinel://h?sentinelServiceName=",
                UrlProblem::NamelessMaster,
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

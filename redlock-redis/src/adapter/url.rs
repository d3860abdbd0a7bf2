//! The addresses of servers, and the parser of their URLs: [`ServerUrl`].

use std::{collections::HashSet, fmt};

use percent_encoding::percent_decode_str;
use redlock_core::{ConfigError, Error};
use url::{Host, Url};

/// The URL of a server.
///
/// `redis://[[user]:password@]host[:port][/database]`, `rediss://…` for TLS, or
/// `unix:///path?db=…&user=…&pass=…`. Each can have `?protocol=resp3`. `valkey` can be used instead
/// of `redis`.
///
/// All adapters parse URLs in the same way. Anything else is rejected, because clients that
/// interpret a setting differently might not exclude each other.
///
/// `Debug` omits the user and password.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("ServerUrl({address}/{database})")]
#[non_exhaustive]
pub struct ServerUrl {
    /// The address of the server.
    pub address: ServerAddress,
    /// The user. If there is none, the default user of the server is used.
    pub username: Option<String>,
    /// The password. If the URL has only a user, this is a placeholder, because the server may not
    /// require a password.
    pub password: Option<String>,
    /// The number of the database.
    pub database: u32,
    /// Whether the connection uses RESP3.
    pub resp3: bool,
}

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerAddress {
    /// A host and a port.
    Host {
        /// The name or IP address.
        host: String,
        /// The port.
        port: u16,
        /// Whether the connection uses TLS.
        tls: bool,
    },
    /// A Unix socket.
    Socket(String),
}

/// The address of a server, as a cluster or a sentinel reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The name or IP address. In a cluster, an empty host means the host that has answered.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl ServerUrl {
    /// Parses a URL. The default port is 6379.
    ///
    /// # Errors
    ///
    /// [`UrlError`] if it is invalid.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        Self::parse_with_port(text, 6379)
    }

    /// Whether the connection uses TLS.
    #[must_use]
    pub const fn has_tls(&self) -> bool {
        matches!(self.address, ServerAddress::Host { tls: true, .. })
    }

    /// Parses a URL, with another default port.
    ///
    /// # Errors
    ///
    /// The same as for [`parse`](Self::parse).
    pub(crate) fn parse_with_port(text: &str, default_port: u16) -> Result<Self, UrlError> {
        let scheme = text
            .split_once("://")
            .map_or("", |(scheme, _)| scheme)
            .to_ascii_lowercase();
        let url = Url::parse(text).map_err(|_| UrlProblem::Syntax);
        let mut server = match scheme.as_str() {
            "redis" | "rediss" | "valkey" | "valkeys" => Self::of_host(&url?, default_port)?,
            "unix" | "redis+unix" | "valkey+unix" if cfg!(unix) => Self::of_socket(&url?)?,
            _ => return Err(UrlProblem::Scheme.into()),
        };
        // The address is the label of the node, and appears in logs.
        if server.address.to_string().contains(char::is_control) {
            return Err(UrlProblem::Settings.into());
        }
        let username = server.username.take();
        let password = server.password.take();
        Ok(server.with_login(username, password))
    }

    /// Replaces the login. A user without a password gets a placeholder.
    pub(crate) fn with_login(self, username: Option<String>, password: Option<String>) -> Self {
        let password = match password {
            None if username.is_some() => Some("any".to_owned()),
            password => password,
        };
        Self {
            username,
            password,
            ..self
        }
    }

    fn of_host(url: &Url, default_port: u16) -> Result<Self, UrlProblem> {
        let tls = matches!(url.scheme(), "rediss" | "valkeys");
        // If a password contains an unescaped `/`, `?` or `#`, its beginning would be taken for the
        // host.
        let rest = [Some(url.path()), url.query(), url.fragment()];
        if rest.into_iter().flatten().any(|part| part.contains('@')) {
            return Err(UrlProblem::Unescaped);
        }
        if tls && url.fragment() == Some("insecure") {
            return Err(UrlProblem::Insecure);
        }
        let host = match url.host() {
            Some(Host::Domain(host)) if !host.is_empty() => decode(host)?,
            Some(Host::Ipv4(address)) => address.to_string(),
            Some(Host::Ipv6(address)) => address.to_string(),
            _ => return Err(UrlProblem::Host),
        };
        check_extras(url, &["protocol"])?;
        let database = match url.path().trim_matches('/') {
            "" => 0,
            number => number.parse().map_err(|_| UrlProblem::Database)?,
        };
        let username = match url.username() {
            "" => None,
            username => Some(decode(username)?),
        };
        let password = url.password().map(decode).transpose()?;
        let address = ServerAddress::Host {
            host,
            port: url.port().unwrap_or(default_port),
            tls,
        };
        Ok(Self {
            address,
            username,
            password,
            database,
            resp3: uses_resp3(url)?,
        })
    }

    fn of_socket(url: &Url) -> Result<Self, UrlProblem> {
        let has_host = url.host_str().is_some_and(|host| !host.is_empty());
        if has_host || url.path().trim_matches('/').is_empty() {
            return Err(UrlProblem::SocketPath);
        }
        check_extras(url, &["db", "user", "pass", "protocol"])?;
        let database = match query(url, "db") {
            Some(number) => number.parse().map_err(|_| UrlProblem::SocketPath)?,
            None => 0,
        };
        Ok(Self {
            address: ServerAddress::Socket(decode(url.path())?),
            username: query(url, "user"),
            password: query(url, "pass"),
            database,
            resp3: uses_resp3(url)?,
        })
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host { host, port, .. } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Host { host, port, .. } => write!(f, "{host}:{port}"),
            Self::Socket(path) => write!(f, "unix:{path}"),
        }
    }
}

/// The error for a URL that cannot be used for a node.
///
/// The message contains no part of the URL, because any part of an invalid URL may belong to a
/// password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {problem}", position.map_or("the url of the node".into(), |n| format!("url {n}")))]
pub struct UrlError {
    problem: UrlProblem,
    position: Option<usize>,
}

impl UrlError {
    /// Records the zero-based position of the invalid URL in a list.
    #[must_use]
    pub const fn at(self, index: usize) -> Self {
        Self {
            position: Some(index.saturating_add(1)),
            ..self
        }
    }
}

impl From<UrlProblem> for UrlError {
    fn from(problem: UrlProblem) -> Self {
        Self {
            problem,
            position: None,
        }
    }
}

impl From<UrlError> for ConfigError {
    fn from(error: UrlError) -> Self {
        Self::new(error.to_string())
    }
}

impl From<UrlError> for Error {
    fn from(error: UrlError) -> Self {
        Self::Config(error.into())
    }
}

/// What can be wrong with a URL. Public only for the adapters of this project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[doc(hidden)]
pub enum UrlProblem {
    /// The scheme is unknown.
    #[error(
        "does not start with redis://, rediss://, redis-cluster://, redis-sentinel:// or unix://"
    )]
    Scheme,
    /// The URL requires TLS, but no feature for it is enabled. The names of the adapter's features
    /// begin with this text.
    #[error("asks for TLS, which needs the feature `{0}-tls-ring` or `{0}-tls-aws-lc`")]
    NoTls(&'static str),
    /// The URL requires TLS, but rustls has no crypto provider, or could choose between two. The
    /// names of the adapter's features begin with this text.
    #[error(
        "asks for TLS, but rustls has no crypto provider: enable exactly one of the features \
         `{0}-tls-ring` and `{0}-tls-aws-lc`, or call \
         rustls::crypto::CryptoProvider::install_default first"
    )]
    NoCryptoProvider(&'static str),
    /// There are certificates, but the URL does not ask for TLS.
    #[error(
        "does not ask for TLS, although there are certificates: begin it with rediss instead of \
         redis"
    )]
    PlainWithCertificates,
    /// A certificate or a private key cannot be read.
    #[error("has a certificate or a private key that is not valid PEM")]
    Certificates,
    /// The URL is that of sentinels, but this feature is not enabled.
    #[error("is that of sentinels, which need the feature `{0}`")]
    NoSentinel(&'static str),
    /// The URL is that of a cluster, but this feature is not enabled.
    #[error("is that of a cluster, which needs the feature `{0}`")]
    NoCluster(&'static str),
    /// The trusted certificates of this machine cannot be read.
    #[error("asks for TLS, but the trusted certificates of this machine cannot be read")]
    NoTrust,
    /// TLS without verification is not supported in a URL.
    #[error("asks for TLS without verification, which only a configuration can")]
    Insecure,
    /// It is not a URL.
    #[error(
        "is not a valid URL: check the port, and percent-encode special characters in the password"
    )]
    Syntax,
    /// Part of a password was probably taken for the host.
    #[error("has an `@` after its host: special characters of a password must be percent-encoded")]
    Unescaped,
    /// A parameter is unknown, or occurs twice.
    #[error(
        "has an unsupported parameter: a host supports `protocol`, and its database is the path; \
         a socket supports `db`, `user`, `pass` and `protocol`"
    )]
    Query,
    /// A parameter of a cluster or of sentinels is unknown, occurs twice, or is not an address.
    #[error(
        "has an unsupported parameter: a cluster supports `protocol` and `node=host:port`; \
         sentinels also support `sentinelServiceName`, `sentinelUsername` and `sentinelPassword`"
    )]
    TopologyQuery,
    /// There is text after `#`.
    #[error("has an unsupported `#` part")]
    Fragment,
    /// There is no host.
    #[error("names no host")]
    Host,
    /// The path is not the number of a database.
    #[error("has a path that is not the number of a database")]
    Database,
    /// The client library supports only databases up to 255.
    #[error("names a database beyond 255, the last that the client supports")]
    HighDatabase,
    /// The path of the socket is missing, or `db` is not a number.
    #[error("names no path of a socket, or a database that is not a number")]
    SocketPath,
    /// The client library rejects the URL.
    #[error("has a host, a user, a password or a protocol that cannot be used")]
    Settings,
    /// The client library cannot send this user or password with RESP3.
    #[error("has a space, a quote or a control character in its login, which needs RESP2")]
    Login,
    /// There must be at least one URL.
    #[error("is missing: there must be at least one")]
    Missing,
    /// A cluster has only database 0.
    #[error("names a database, and a cluster has none but 0")]
    ClusterDatabase,
    /// The name of the master is empty.
    #[error("is for a master without a name: add ?sentinelServiceName=NAME")]
    NamelessMaster,
}

fn uses_resp3(url: &Url) -> Result<bool, UrlProblem> {
    match query(url, "protocol").as_deref() {
        None | Some("2" | "resp2") => Ok(false),
        Some("3" | "resp3") => Ok(true),
        Some(_) => Err(UrlProblem::Settings),
    }
}

/// Rejects a fragment, and parameters that are unknown or repeated.
fn check_extras(url: &Url, known: &[&str]) -> Result<(), UrlProblem> {
    if url.fragment().is_some_and(|fragment| !fragment.is_empty()) {
        return Err(UrlProblem::Fragment);
    }
    let mut unused: HashSet<_> = known.iter().copied().collect();
    for (name, _) in url.query_pairs() {
        if !unused.remove(&*name) {
            return Err(UrlProblem::Query);
        }
    }
    Ok(())
}

fn query(url: &Url, name: &str) -> Option<String> {
    url.query_pairs()
        .find(|(known, _)| known == name)
        .map(|(_, value)| value.into_owned())
}

fn decode(text: &str) -> Result<String, UrlProblem> {
    let text = percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| UrlProblem::Settings)?;
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_completely() {
        let url = ServerUrl::parse("redis://us%40er:se%2Fcr%40et@h:7001/3?protocol=resp3").unwrap();
        let address = ServerAddress::Host {
            host: "h".to_owned(),
            port: 7001,
            tls: false,
        };
        assert!(url.address == address && url.database == 3 && url.resp3);
        assert_eq!(url.username.as_deref(), Some("us@er"));
        assert_eq!(url.password.as_deref(), Some("se/cr@et"));
        assert!(!format!("{url:?}").contains("se/"));

        let url = ServerUrl::parse("redis://user@h").unwrap();
        assert!(
            url.password.is_some(),
            "otherwise the user would not log in"
        );
        assert!(ServerUrl::parse("REDISS://h/4#").unwrap().has_tls());
    }

    #[test]
    fn debug_output_has_address_and_database_only() {
        for (url, shown) in [
            ("redis://example.org/3", "example.org:6379/3"),
            ("redis://user:secret@127.0.0.1:1/0", "127.0.0.1:1/0"),
            ("valkey://[::1]:7001", "[::1]:7001/0"),
            #[cfg(unix)]
            (
                "redis+unix:///run/r.sock?db=1&user=u&pass=p%40",
                "unix:/run/r.sock/1",
            ),
        ] {
            let url = ServerUrl::parse(url).unwrap();
            assert_eq!(format!("{url:?}"), format!("ServerUrl({shown})"));
        }
    }

    #[test]
    fn an_invalid_url_is_never_shown() {
        for (url, problem) in [
            ("", UrlProblem::Scheme),
            ("secret", UrlProblem::Scheme),
            ("http://:secret@h", UrlProblem::Scheme),
            (":secret@h:6379", UrlProblem::Scheme),
            ("secret://h", UrlProblem::Scheme),
            ("redis://:sec/ret@h", UrlProblem::Syntax),
            ("redis://u:sec/ret@h", UrlProblem::Syntax),
            ("redis://u:sec?ret@h", UrlProblem::Syntax),
            ("redis://u:sec#ret@h", UrlProblem::Syntax),
            ("redis://u:123/secret@h", UrlProblem::Unescaped),
            ("redis://u:123?secret@h", UrlProblem::Unescaped),
            ("redis://u:123#secret@h", UrlProblem::Unescaped),
            ("redis://:secret@h:port", UrlProblem::Syntax),
            ("redis://:secret@h:99999", UrlProblem::Syntax),
            ("redis://:secret@", UrlProblem::Syntax),
            ("redis:///secret", UrlProblem::Host),
            ("redis://h/secret", UrlProblem::Database),
            ("redis://h/-1", UrlProblem::Database),
            ("redis://h?db=3", UrlProblem::Query),
            ("redis://h/2?db=3", UrlProblem::Query),
            ("redis://h?protocol=resp3&secret", UrlProblem::Query),
            ("redis://h?protocol=resp3&protocol=resp2", UrlProblem::Query),
            ("redis://h?Protocol=resp3", UrlProblem::Query),
            ("rediss://h?password=secret", UrlProblem::Query),
            ("redis://h#secret", UrlProblem::Fragment),
            ("redis://:secret@h#insecure", UrlProblem::Fragment),
            ("rediss://:secret@h#insecure", UrlProblem::Insecure),
            ("redis://h?protocol=secret", UrlProblem::Settings),
            ("redis://:%FFsecret@h", UrlProblem::Settings),
            ("rediss://h/#secret", UrlProblem::Fragment),
            #[cfg(unix)]
            ("unix:///secret#secret", UrlProblem::Fragment),
            #[cfg(unix)]
            ("unix://secret@host/path", UrlProblem::SocketPath),
            #[cfg(unix)]
            ("unix:///path?db=secret", UrlProblem::SocketPath),
            #[cfg(unix)]
            ("unix:///path?db=", UrlProblem::SocketPath),
            #[cfg(unix)]
            ("unix:///path?db=1&db=2", UrlProblem::Query),
            #[cfg(unix)]
            ("unix:///path?password=secret", UrlProblem::Query),
            #[cfg(unix)]
            ("unix://", UrlProblem::SocketPath),
        ] {
            let Err(error) = ServerUrl::parse(url) else {
                panic!("taken: {url}")
            };
            assert_eq!(error.problem, problem, "{url}");
            for shown in [
                error.to_string(),
                format!("{error:?}"),
                error.at(1).to_string(),
            ] {
                assert!(!shown.contains("secret"), "{url}: {shown}");
                assert!(!shown.contains("123"), "{url}: {shown}");
            }
            assert!(std::error::Error::source(&error).is_none());
        }
    }
}

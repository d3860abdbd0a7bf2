//! Maps URL schemes to backends.

use redlock_core::ConfigError;

use super::url_list;

/// A backend that can be selected by URL. Public only for the CLI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum BackendKind {
    /// Redis or Valkey.
    Redis,
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    MySql,
    /// Kubernetes Leases.
    Kubernetes,
}

impl BackendKind {
    /// Returns the backend for a URL, even if its Cargo feature is disabled.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError`] if `url` is a list of URLs or its scheme is unknown. The message
    /// lists the schemes this build supports, but omits the unknown one because it could be part of
    /// a password.
    pub fn from_url(url: &str) -> Result<Self, ConfigError> {
        if url_list::is_list(url) {
            return Err(ConfigError::new(
                "expected one URL, got several: pass each one separately",
            ));
        }
        let (scheme, _) = url.split_once("://").unwrap_or_default();
        match scheme.to_ascii_lowercase().as_str() {
            "postgres" | "postgresql" => Ok(Self::Postgres),
            "mysql" | "mariadb" => Ok(Self::MySql),
            "kubernetes" => Ok(Self::Kubernetes),
            scheme if is_redis(scheme) => Ok(Self::Redis),
            _ => Err(ConfigError::new(format!(
                "missing or unknown URL scheme{}: expected {}",
                likely_cause(url),
                enabled_schemes()
            ))),
        }
    }
}

/// Describes text that commonly ends up where a scheme should be. The URL itself may contain a
/// password, so it can't be quoted.
fn likely_cause(url: &str) -> &'static str {
    match url.trim_start().chars().next() {
        Some('#') => " (remove the comment)",
        Some('"' | '\'' | '“' | '‘' | '[') => " (remove the quotes or brackets)",
        _ => "",
    }
}

fn is_redis(scheme: &str) -> bool {
    let is_host = |scheme| matches!(scheme, "redis" | "rediss" | "valkey" | "valkeys");
    match scheme.split_once('-') {
        Some((host, topology)) => is_host(host) && matches!(topology, "cluster" | "sentinel"),
        None => is_host(scheme) || matches!(scheme, "unix" | "redis+unix" | "valkey+unix"),
    }
}

/// Lists the schemes that [`open`](crate::open) accepts, excluding aliases.
fn enabled_schemes() -> String {
    let has_redis = cfg!(any(feature = "redis-rs", feature = "fred"));
    let has_tls = cfg!(any(
        feature = "redis-tls",
        feature = "fred-tls-ring",
        feature = "fred-tls-aws-lc"
    ));
    let has_cluster = cfg!(any(feature = "redis-cluster", feature = "fred-cluster"));
    let has_sentinel = cfg!(any(feature = "redis-sentinel", feature = "fred-sentinel"));
    let schemes = [
        ("redis://", has_redis),
        ("rediss://", has_tls),
        ("redis-cluster://", has_cluster),
        ("redis-sentinel://", has_sentinel),
        ("unix://", has_redis && cfg!(unix)),
        ("postgres://", cfg!(feature = "postgres")),
        ("mysql://", cfg!(feature = "mysql")),
        ("kubernetes://", cfg!(feature = "kubernetes")),
    ];
    let enabled: Vec<_> = schemes
        .into_iter()
        .filter_map(|(scheme, is_enabled)| is_enabled.then_some(scheme))
        .collect();
    match enabled.as_slice() {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => enabled.concat(),
    }
}

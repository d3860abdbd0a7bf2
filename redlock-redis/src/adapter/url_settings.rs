//! The URL parameters that configure the node rather than its connection.

use redlock_core::RestartPolicy;
use url::Url;

use super::UrlProblem;

/// The node settings in a URL. Only public for use by this project's adapters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct UrlSettings {
    pub(crate) restart_policy: RestartPolicy,
    pub(crate) allows_eviction: bool,
    /// `false` for a client that was created without a URL, or has parsed its URL itself.
    pub(crate) is_from_url: bool,
}

impl UrlSettings {
    /// The names of the parameters.
    pub(super) const PARAMETERS: [&str; 2] = ["restart_policy", "allow_eviction"];

    pub(super) fn parse(url: &Url) -> Result<Self, UrlProblem> {
        let mut settings = Self {
            is_from_url: true,
            ..Self::default()
        };
        for (name, value) in url.query_pairs() {
            match (&*name, &*value) {
                ("restart_policy", "head_start") => {}
                ("restart_policy", "trust") => settings.restart_policy = RestartPolicy::Trust,
                ("restart_policy", _) => return Err(UrlProblem::RestartPolicy),
                ("allow_eviction", value) => {
                    settings.allows_eviction =
                        value.parse().map_err(|_| UrlProblem::AllowEviction)?;
                }
                _ => {}
            }
        }
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::{NodeUrl, UrlError};

    const URLS: [&str; 4] = [
        "redis://h/1?protocol=3&",
        "unix:///s?db=1&",
        "redis-cluster://h?node=b&",
        "redis-sentinel://h?sentinelServiceName=m&",
    ];

    fn parse(url: &str, parameters: &str) -> Result<UrlSettings, UrlError> {
        Ok(NodeUrl::parse(&format!("{url}{parameters}"))?.settings())
    }

    #[test]
    #[cfg(unix)]
    fn every_kind_of_url_accepts_node_settings() {
        let opted_out = UrlSettings {
            restart_policy: RestartPolicy::Trust,
            allows_eviction: true,
            is_from_url: true,
        };
        let unchanged = UrlSettings {
            is_from_url: true,
            ..UrlSettings::default()
        };
        for url in URLS {
            let defaults = "restart_policy=head_start&allow_eviction=false";
            assert_eq!(parse(url, defaults), Ok(unchanged), "{url}");
            let opt_outs = "restart_policy=trust&allow_eviction=true";
            assert_eq!(parse(url, opt_outs), Ok(opted_out), "{url}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn invalid_or_repeated_settings_are_rejected() {
        for url in URLS {
            let problem = UrlProblem::RestartPolicy;
            assert_eq!(parse(url, "restart_policy=off"), Err(problem.into()));
            let problem = UrlProblem::AllowEviction;
            assert_eq!(parse(url, "allow_eviction"), Err(problem.into()));
            parse(url, "restart_policy=trust&restart_policy=trust").unwrap_err();
        }
    }
}

//! Connection settings for the built-in `tokio-postgres` client.

use std::time::Duration;

use redlock_core::ConfigError;
use tokio_postgres::{
    Config,
    config::{SslMode, SslNegotiation},
};

use super::{
    TokioConnector,
    files::{PasswordFile, Pem},
    hosts::Endpoint,
    url::{Parameters, invalid},
};
use crate::table::APPLICATION_NAME;

#[derive(Clone)]
pub(crate) struct ServerSettings {
    config: Config,
    tls: TlsSettings,
    passwords: Option<PasswordFile>,
    /// Whether the application supplied certificates, which a plaintext connection would ignore.
    needs_tls: bool,
}

#[derive(Clone, Default)]
pub(super) struct TlsSettings {
    pub(super) mode: TlsMode,
    /// If unset, `verify-full` uses the system's root certificates.
    pub(super) roots: Option<Pem>,
    pub(super) certificate: Option<Pem>,
    pub(super) key: Option<Pem>,
}

/// The `sslmode` values, ordered from weakest to strictest.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TlsMode {
    Disable,
    Allow,
    #[default]
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl ServerSettings {
    pub(crate) fn connector(&self) -> Result<TokioConnector, ConfigError> {
        let is_required = self.tls.mode >= TlsMode::Require;
        let is_direct = self.config.get_ssl_negotiation() == SslNegotiation::Direct;
        let reason = if self.needs_tls && !is_required {
            "certificates were given, but TLS is not required: add sslmode=verify-full"
        } else if is_direct && !is_required {
            "sslnegotiation=direct requires TLS: add sslmode=verify-full"
        } else if is_required && !cfg!(feature = "tls") {
            "this sslmode requires the `postgres-tls-aws-lc` or `postgres-tls-ring` feature"
        } else {
            let endpoints = Endpoint::all(&self.config, self.passwords.as_ref())?;
            return TokioConnector::new(endpoints, &self.tls);
        };
        Err(ConfigError::new(reason))
    }

    pub(crate) fn connect_timeout(&self) -> Option<Duration> {
        self.config.get_connect_timeout().copied()
    }

    pub(crate) fn set_root_certificates(&mut self, pem: Vec<u8>) {
        self.tls.roots = Some(Pem::Inline(pem));
        self.needs_tls = true;
    }

    pub(crate) fn set_client_certificate(&mut self, chain: Vec<u8>, key: Vec<u8>) {
        self.tls.certificate = Some(Pem::Inline(chain));
        self.tls.key = Some(Pem::Inline(key));
        self.needs_tls = true;
    }

    pub(crate) fn new(parameters: &Parameters) -> Result<Self, ConfigError> {
        let mut config = parameters.client_config()?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            // An empty name stands for the default host.
            config.host("");
        }
        if parameters.get("keepalives_idle").is_none() {
            config.keepalives_idle(KEEPALIVE_IDLE);
        }
        let passwords = PasswordFile::new(parameters.get("passfile"));
        Ok(Self::from_parts(
            config,
            TlsSettings::new(parameters)?,
            passwords,
        ))
    }

    fn from_parts(mut config: Config, tls: TlsSettings, passwords: Option<PasswordFile>) -> Self {
        if config.get_application_name().is_none() {
            config.application_name(APPLICATION_NAME);
        }
        if config.get_keepalives_interval().is_none() {
            config.keepalives_interval(KEEPALIVE_INTERVAL);
        }
        Self {
            config,
            tls,
            passwords,
            needs_tls: false,
        }
    }
}

impl From<Config> for ServerSettings {
    fn from(mut config: Config) -> Self {
        if config.get_keepalives_idle() == Config::new().get_keepalives_idle() {
            config.keepalives_idle(KEEPALIVE_IDLE);
        }
        let mode = match config.get_ssl_mode() {
            SslMode::Disable => TlsMode::Disable,
            SslMode::Prefer => TlsMode::Prefer,
            _ => TlsMode::VerifyFull,
        };
        let tls = TlsSettings {
            mode,
            ..TlsSettings::default()
        };
        Self::from_parts(config, tls, None)
    }
}

impl TlsSettings {
    fn new(parameters: &Parameters) -> Result<Self, ConfigError> {
        let trusts_system = parameters.get("sslrootcert") == Some("system");
        let mode = match parameters.get("sslmode") {
            None if trusts_system => TlsMode::VerifyFull,
            Some("verify-full") => TlsMode::VerifyFull,
            // Anyone can get a certificate from a public CA, so the hostname must be verified.
            Some(_) if trusts_system => {
                return Err(invalid("sslrootcert=system requires sslmode=verify-full"));
            }
            Some("disable") => TlsMode::Disable,
            Some("allow") => TlsMode::Allow,
            Some("prefer") | None => TlsMode::Prefer,
            Some("require") => TlsMode::Require,
            Some("verify-ca") => TlsMode::VerifyCa,
            Some(_) => {
                return Err(invalid(
                    "sslmode or PGSSLMODE must be disable, allow, prefer, require, verify-ca or \
                     verify-full",
                ));
            }
        };
        // Default files are only looked up here. If `root.crt` were optional for each connection,
        // deleting it would turn off verification, and adding one for another server would make
        // `prefer` fall back to plaintext.
        let pem = |name, default| {
            let explicit = parameters.get(name).map(Pem::new);
            explicit.or_else(|| Pem::default_file(default))
        };
        let roots = pem("sslrootcert", "root.crt").filter(|_| !trusts_system);
        if mode != TlsMode::Disable && roots.is_some() && Pem::default_file("root.crl").is_some() {
            return Err(ConfigError::new(
                "revocation lists are unsupported: remove ~/.postgresql/root.crl",
            ));
        }
        Ok(Self {
            mode,
            roots,
            certificate: pem("sslcert", "postgresql.crt"),
            key: pem("sslkey", "postgresql.key"),
        })
    }
}

/// The idle time before keepalive probes start. They keep firewalls from dropping the connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(url: &str) -> Result<Vec<Endpoint>, ConfigError> {
        let settings = ServerSettings::new(&Parameters::parse(url, |_| None)?)?;
        Endpoint::all(&settings.config, settings.passwords.as_ref())
    }

    #[test]
    fn keepalive_has_short_defaults_that_url_can_override() {
        let seconds = |url| {
            let config = endpoints(url).unwrap().remove(0).config;
            let interval = config.get_keepalives_interval().unwrap();
            (config.get_keepalives_idle().as_secs(), interval.as_secs())
        };
        assert_eq!(seconds("postgres://h"), (15, 5));
        let url = "postgres://h?keepalives_idle=7200&keepalives_interval=9";
        assert_eq!(seconds(url), (7200, 9));
    }

    #[test]
    fn contradictory_or_invalid_settings_are_errors() {
        for query in [
            "port=1,2,3",
            "hostaddr=127.0.0.1",
            "sslmode=",
            "sslmode=required",
            "sslmode=require&sslrootcert=system",
        ] {
            let url = format!("postgres://a,b?{query}");
            assert!(endpoints(&url).is_err(), "{url}");
        }
    }
}

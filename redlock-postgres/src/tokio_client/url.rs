//! Parses connection parameters from a URL and the environment, following libpq's rules.
//!
//! The `tokio-postgres` parser doesn't report which parameters were omitted and rejects many that
//! `psql` accepts, so we parse the URL ourselves and only forward the parameters it supports.

use std::{collections::BTreeMap, ffi::OsString};

use percent_encoding::percent_decode_str;
use redlock_core::{ConfigError, input};
use tokio_postgres::Config;

use super::describe;

/// Connection parameters, keyed by their libpq names.
pub(crate) struct Parameters(BTreeMap<&'static str, String>);

impl Parameters {
    /// Parses a URL, using `env_var` to look up omitted parameters in the environment.
    pub(crate) fn parse(
        url: &str,
        env_var: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        let mut parameters = Self(BTreeMap::new());
        let (scheme, rest) = input::trim(url).split_once("://").unwrap_or_default();
        if !matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql") {
            return Err(invalid("it must begin with postgres:// or postgresql://"));
        }
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        if has_stray_at_sign(address, query) {
            return Err(invalid(
                "the credentials are ambiguous: encode `@` as %40, `/` as %2F and `?` as %3F",
            ));
        }
        parameters.parse_address(address)?;
        parameters.parse_query(query)?;
        parameters.read_environment(env_var)?;
        // Keep an empty `sslmode` so that it's rejected. A templating mistake must not disable TLS.
        let is_set = |name: &&str, value: &mut String| !value.is_empty() || *name == "sslmode";
        parameters.0.retain(is_set);
        parameters.reject_unsupported()?;
        Ok(parameters)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Builds a `Config` from the parameters that `tokio-postgres` supports.
    pub(super) fn client_config(&self) -> Result<Config, ConfigError> {
        let mut text = String::new();
        for (name, _) in CLIENT_PARAMS {
            let value = match (*name, self.get(name)) {
                ("target_session_attrs", Some("primary")) => "read-write",
                (_, Some(value)) => value,
                (_, None) => continue,
            };
            let value = value.replace('\\', r"\\").replace('\'', r"\'");
            text += &format!("{name}='{value}' ");
        }
        text.parse().map_err(|error| invalid(&describe(&error)))
    }

    /// Parses `user:password@host:port,host:port/database`, where every part is optional.
    fn parse_address(&mut self, address: &str) -> Result<(), ConfigError> {
        let (authority, database) = address.split_once('/').unwrap_or((address, ""));
        let (credentials, servers) = authority.split_once('@').unwrap_or(("", authority));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let servers: Result<(Vec<_>, Vec<_>), _> =
            servers.split(',').map(split_host_port).collect();
        let (hosts, ports) = servers?;
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", database),
        ] {
            if !value.is_empty() {
                self.0.insert(name, decode(value)?);
            }
        }
        Ok(())
    }

    fn parse_query(&mut self, query: &str) -> Result<(), ConfigError> {
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let pair = pair.split_once('=');
            let (name, value) = pair.ok_or_else(|| invalid("a parameter has no `=`"))?;
            let name = decode(name)?;
            let (name, value) = match (name.as_str(), value) {
                ("ssl", "true") | ("requiressl", "1") => ("sslmode", "require"),
                (name, value) => (canonical_name(name), value),
            };
            if let Some((name, _)) = known_params().find(|(known, _)| *known == name) {
                self.0.insert(name, decode_value(name, value)?);
            } else if !IGNORED_PARAMS.contains(&name) {
                // Don't echo the name if it could be the tail of an unescaped password.
                return Err(match query.contains("password=") || query.contains('@') {
                    true => invalid("it has an unknown parameter"),
                    false => invalid(&format!("unknown parameter `{name}`")),
                });
            }
        }
        Ok(())
    }

    fn read_environment(
        &mut self,
        env_var: impl Fn(&str) -> Option<OsString>,
    ) -> Result<(), ConfigError> {
        for (name, key) in known_params() {
            if key.is_empty() || self.0.contains_key(name) {
                continue;
            }
            if let Some(value) = env_var(key) {
                self.0.insert(name, parse_variable(key, value)?);
            }
        }
        let requires_ssl = env_var("PGREQUIRESSL").unwrap_or_default();
        if input::trim(&requires_ssl.to_string_lossy()) == "1" {
            self.0.entry("sslmode").or_insert("require".to_owned());
        }
        Ok(())
    }

    fn reject_unsupported(&self) -> Result<(), ConfigError> {
        for (name, key, harmless) in UNSUPPORTED_PARAMS {
            if self
                .get(name)
                .is_some_and(|value| !harmless.contains(&value))
            {
                return Err(ConfigError::new(format!(
                    "the PostgreSQL setting `{name}` is unsupported: remove it from the URL, and \
                     unset {key}"
                )));
            }
        }
        Ok(())
    }
}

pub(crate) fn invalid(reason: &str) -> ConfigError {
    ConfigError::new(format!("the PostgreSQL URL is invalid: {reason}"))
}

/// Returns an environment variable's value, trimmed unless that could change its meaning.
fn parse_variable(key: &str, value: OsString) -> Result<String, ConfigError> {
    let not_utf8 = |_| ConfigError::new(format!("the variable {key} is not UTF-8"));
    let value = value.into_string().map_err(not_utf8)?;
    match key {
        // Both select the database, whose name defaults to the user's.
        "PGDATABASE" | "PGUSER" => input::check_name(key, &value).map(|()| value),
        "PGPASSWORD" if value.ends_with('\r') => Err(ConfigError::new(
            "PGPASSWORD contains a carriage return: remove it, or put the percent-encoded \
             password in the URL",
        )),
        // Spaces and quotes may be part of a password.
        "PGPASSWORD" => Ok(value),
        _ => Ok(input::trim(&value).to_owned()),
    }
}

/// Returns `true` if it's unclear whether an `@` terminates the credentials. Part of the password
/// could then be mistaken for the host or database name, both of which appear in errors.
fn has_stray_at_sign(address: &str, query: &str) -> bool {
    match address.split_once('/') {
        Some((authority, database)) => authority.matches('@').count() > 1 || database.contains('@'),
        None => address.matches('@').count() > 1 || query.contains('@'),
    }
}

fn split_host_port(server: &str) -> Result<(&str, &str), ConfigError> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return Ok(server.split_once(':').unwrap_or((server, "")));
    };
    let without_port = || Some((bracketed.strip_suffix(']')?, ""));
    let parts = bracketed.split_once("]:").or_else(without_port);
    parts.ok_or_else(|| invalid("write an IPv6 address as [address] or [address]:port"))
}

/// Normalizes the aliases that SQLx and libpq accept.
fn canonical_name(name: &str) -> &str {
    match name {
        "ssl-mode" => "sslmode",
        "ssl-root-cert" | "ssl-ca" => "sslrootcert",
        "ssl-cert" => "sslcert",
        "ssl-key" => "sslkey",
        "keepalives_count" => "keepalives_retries",
        name => name,
    }
}

/// Decodes a value. SQLx encodes certificates as `file: PATH` or inline PEM, with `+` for spaces.
fn decode_value(name: &str, value: &str) -> Result<String, ConfigError> {
    if matches!(name, "sslrootcert" | "sslcert" | "sslkey") {
        if let Some(path) = value.strip_prefix("file%3A+") {
            return decode(&path.replace('+', " "));
        }
        if value.contains("-----BEGIN+") {
            return decode(&value.replace('+', " "));
        }
    }
    decode(value)
}

fn decode(text: &str) -> Result<String, ConfigError> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) if !text.contains('\0') => Ok(text.into_owned()),
        _ => Err(invalid("it contains %00 or invalid UTF-8")),
    }
}

/// Returns every parameter that has an effect, paired with its environment variable (or `""`).
fn known_params() -> impl Iterator<Item = (&'static str, &'static str)> {
    let unsupported = UNSUPPORTED_PARAMS.iter().map(|&(name, key, _)| (name, key));
    CLIENT_PARAMS
        .iter()
        .chain(NODE_PARAMS)
        .copied()
        .chain(unsupported)
}

/// The parameters that are passed to `tokio-postgres`.
const CLIENT_PARAMS: &[(&str, &str)] = &[
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("tcp_user_timeout", ""),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("keepalives_retries", ""),
];

/// The parameters that this crate implements.
const NODE_PARAMS: &[(&str, &str)] = &[
    ("passfile", "PGPASSFILE"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("schema", ""),
    ("table", ""),
    ("pgbouncer", ""),
];

/// Parameters that can request unsupported security features, along with their harmless values.
const UNSUPPORTED_PARAMS: &[(&str, &str, &[&str])] = &[
    ("service", "PGSERVICE", &[]),
    ("require_auth", "PGREQUIREAUTH", &[]),
    ("requirepeer", "PGREQUIREPEER", &[]),
    ("gssencmode", "PGGSSENCMODE", &["disable", "prefer"]),
    ("sslcrl", "PGSSLCRL", &[]),
    ("sslcrldir", "PGSSLCRLDIR", &[]),
    ("sslcertmode", "PGSSLCERTMODE", &["allow"]),
    ("sslsni", "PGSSLSNI", &["1"]),
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        &["TLSv1", "TLSv1.1", "TLSv1.2"],
    ),
    (
        "ssl_max_protocol_version",
        "PGSSLMAXPROTOCOLVERSION",
        &["TLSv1.3"],
    ),
];

/// Tuning parameters for libpq, SQLx and Prisma, which we ignore.
const IGNORED_PARAMS: &[&str] = &[
    "client_encoding",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "load_balance_hosts",
    "sslcompression",
    "statement-cache-capacity",
    "connection_limit",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
];

#[cfg(test)]
mod tests {
    use tokio_postgres::config::Host;

    use super::*;

    fn parse(url: &str, variables: &[(&str, &str)]) -> Result<Parameters, ConfigError> {
        let env_var = |key: &str| Some(variables.iter().find(|pair| pair.0 == key)?.1.into());
        Parameters::parse(url, env_var)
    }

    #[test]
    fn all_url_components_are_decoded() {
        let url = "postgresql://u:a%3F'%5Cb@h:7,[::1]/db?table=t&user=me@server&ssl-mode=allow";
        let parameters = parse(url, &[]).unwrap();
        assert_eq!(parameters.get("table"), Some("t"));
        assert_eq!(parameters.get("sslmode"), Some("allow"));
        let config = parameters.client_config().unwrap();
        assert_eq!(config.get_user(), Some("me@server"));
        assert_eq!(config.get_password(), Some(&br"a?'\b"[..]));
        assert_eq!(config.get_hosts()[1], Host::Tcp("::1".to_owned()));
        assert_eq!(config.get_ports(), [7, 5432]);
        assert_eq!(config.get_dbname(), Some("db"));
    }

    #[test]
    fn env_vars_apply_only_to_parameters_missing_from_url() {
        let parameters = parse("postgres://a", &[("PGHOST", "b"), ("PGPORT", "7")]).unwrap();
        assert_eq!(parameters.get("host"), Some("a"));
        assert_eq!(parameters.get("port"), Some("7"));
    }

    #[test]
    fn password_is_exact_and_other_variables_are_trimmed() {
        let variables = [("PGPASSWORD", " 'a' "), ("PGREQUIRESSL", "1\r")];
        let parameters = parse("postgres://a", &variables).unwrap();
        assert_eq!(parameters.get("password"), Some(" 'a' "));
        assert_eq!(parameters.get("sslmode"), Some("require"));
    }

    #[test]
    fn unsupported_security_parameters_are_rejected() {
        for (name, key, _) in UNSUPPORTED_PARAMS {
            assert!(parse(&format!("postgres://h?{name}=require"), &[]).is_err());
            assert!(parse("postgres://h", &[(key, "require")]).is_err());
        }
        assert!(parse("postgres://h?gssencmode=disable", &[]).is_ok());
    }

    #[test]
    fn errors_do_not_leak_password() {
        for url in [
            "redis://u:secret@h",
            "postgres://u:a@secret@h",
            "postgres://u:1/secret@h",
            "postgres://u:1/a?secret=b@h",
            "postgres://h?password=a@secret",
            "postgres://h?password=a&secret",
            "postgres://h?password=a&secret=b",
            "postgres://u:secret",
            "postgres://u:secret%00@h",
            "postgres://u:secret@[::1",
            "postgres://u:secret@h:port",
            "postgres://u:secret@h?unknown=1",
        ] {
            let config = parse(url, &[]).and_then(|parameters| parameters.client_config());
            let error = config.expect_err(url).to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}

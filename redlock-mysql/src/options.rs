//! Reads a URL. No error contains a part of it, because that could be the password.

use std::path::PathBuf;

use redlock_core::ConfigError;
use sqlx::{
    ConnectOptions,
    mysql::{MySqlConnectOptions, MySqlSslMode},
};
use url::{Position, Url};

use crate::table::Table;

/// The contents of a URL.
pub(crate) struct Parsed {
    pub(crate) options: MySqlConnectOptions,
    pub(crate) tls_files: Vec<PathBuf>,
    pub(crate) table: Table,
}

pub(crate) fn parse(url: &str) -> Result<Parsed, ConfigError> {
    let invalid = |reason: &str| ConfigError::new(format!("the MySQL URL {reason}"));
    let url = Url::parse(url).map_err(|_| invalid(WRONG_FORM))?;
    // After a `/`, `?` or `#` in a password, its rest would count as the database or a parameter.
    let has_stray_login = url[Position::BeforePath..].contains('@');
    let has_database = !url.path().trim_matches('/').is_empty();
    if !matches!(url.scheme(), "mysql" | "mariadb") || has_stray_login || !has_database {
        return Err(invalid(WRONG_FORM));
    }

    let mut table = Table::new(Table::DEFAULT)?;
    let mut tls_files = Vec::new();
    for (name, value) in url.query_pairs() {
        match &*name {
            "table" => table = Table::new(&value)?,
            "ssl-ca" | "ssl-cert" | "ssl-key" | "sslca" | "sslcert" | "sslkey" => {
                tls_files.push(PathBuf::from(&*value));
            }
            "ssl-mode"
            | "sslmode"
            | "socket"
            | "charset"
            | "collation"
            | "timezone"
            | "time-zone"
            | "statement-cache-capacity" => {}
            // sqlx would ignore a parameter such as `ssl=true`, and could connect without TLS.
            _ => return Err(invalid(UNKNOWN_PARAMETER)),
        }
    }
    let options = MySqlConnectOptions::from_url(&url).map_err(|_| invalid(INVALID_VALUE))?;

    let mode = options.get_ssl_mode();
    let demands_tls = !matches!(mode, MySqlSslMode::Disabled | MySqlSslMode::Preferred);
    if !tls_files.is_empty() && !demands_tls {
        return Err(invalid(OPTIONAL_TLS));
    }
    if demands_tls && !cfg!(any(feature = "tls-ring", feature = "tls-aws-lc")) {
        return Err(invalid(NO_TLS));
    }
    let options = options
        // A logger that blocks would stop the renewal of all locks.
        .disable_statement_logging()
        // The session sets its own `sql_mode`, and Vitess refuses the statement with which sqlx does.
        .pipes_as_concat(false)
        .no_engine_substitution(false)
        // PAM and the access tokens of cloud providers need it. It sends the password itself, so the
        // server must have proved its identity.
        .enable_cleartext_plugin(matches!(mode, MySqlSslMode::VerifyIdentity));
    Ok(Parsed {
        options,
        tls_files,
        table,
    })
}

const WRONG_FORM: &str = "is invalid: use mysql://user:password@host:port/database, and write \
    special characters as %XX";
const UNKNOWN_PARAMETER: &str = "has an unknown parameter: use `table`, or those of sqlx, such as \
    `ssl-mode` and `ssl-ca`";
const INVALID_VALUE: &str = "has an invalid value: `ssl-mode` takes disabled, preferred, required, \
    verify_ca or verify_identity, and all text must be UTF-8";
const OPTIONAL_TLS: &str =
    "allows plain text despite its certificates: add `ssl-mode=verify_identity`";
const NO_TLS: &str = "demands TLS: enable the feature `mysql-tls-ring` or `mysql-tls-aws-lc`";

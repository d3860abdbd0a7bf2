//! Reads URLs. `tokio-postgres` does most of this, but rejects parameters that it does not know.

use redlock_core::ConfigError;
use tokio_postgres::Config;

use crate::error::describe;

pub(crate) struct Url {
    pub(crate) config: Config,
    pub(crate) schema: Option<String>,
    pub(crate) table: Option<String>,
    pub(crate) is_pooled: bool,
}

impl Url {
    pub(crate) fn parse(url: &str) -> Result<Self, ConfigError> {
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(invalid("it must begin with postgres:// or postgresql://"));
        }
        // The rest of such a password would be taken for the host, and appear in errors.
        if url.matches('@').count() > 1 {
            return Err(invalid(
                "it contains `@` twice: write it as %40 in a user or password",
            ));
        }
        let host_begins = url.find('@').unwrap_or(0);
        let (address, query) = match url[host_begins..].find('?') {
            Some(offset) => url.split_at(host_begins + offset),
            None => (url, ""),
        };
        let mut schema = None;
        let mut table = None;
        let mut is_pooled = false;
        let mut others = Vec::new();
        for parameter in query.split(['?', '&']).filter(|text| !text.is_empty()) {
            match parameter.split_once('=') {
                Some(("schema", name)) => schema = Some(name.to_owned()),
                Some(("table", name)) => table = Some(name.to_owned()),
                Some(("pgbouncer", value)) => {
                    is_pooled = value
                        .parse()
                        .map_err(|_| invalid("pgbouncer must be true or false"))?;
                }
                Some(("sslmode", "verify-ca" | "verify-full")) => others.push("sslmode=require"),
                _ => others.push(parameter),
            }
        }
        let config = format!("{address}?{}", others.join("&")).parse();
        let config = config.map_err(|error| invalid(&describe(&error)))?;
        Ok(Self {
            config,
            schema,
            table,
            is_pooled,
        })
    }
}

fn invalid(reason: &str) -> ConfigError {
    ConfigError::new(format!("the PostgreSQL URL is invalid: {reason}"))
}

#[cfg(test)]
mod tests {
    use tokio_postgres::config::SslMode;

    use super::*;

    #[test]
    fn own_parameters_are_separated_from_those_of_the_client() {
        let text = "postgresql://u:a?b@h:7/db?table=t&sslmode=verify-full&pgbouncer=true&schema=s";
        let url = Url::parse(text).unwrap();
        assert_eq!(url.schema.as_deref(), Some("s"));
        assert_eq!(url.table.as_deref(), Some("t"));
        assert!(url.is_pooled);
        assert_eq!(url.config.get_ssl_mode(), SslMode::Require);
        assert_eq!(url.config.get_password(), Some(&b"a?b"[..]));
        assert_eq!(url.config.get_ports(), [7]);
        assert_eq!(url.config.get_dbname(), Some("db"));
    }

    #[test]
    fn errors_do_not_show_the_password() {
        for text in [
            "redis://u:secret@h",
            "postgres://u:a@secret@h",
            "postgres://u:secret",
            "postgres://u:secret@h:port",
            "postgres://u:secret@h?pgbouncer=yes",
            "postgres://u:secret@h?unknown=1",
        ] {
            let error = Url::parse(text).err().expect(text).to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}

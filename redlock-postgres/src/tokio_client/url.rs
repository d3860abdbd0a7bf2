//! Reads URLs. `tokio-postgres` does most of this, but rejects parameters that it does not know.

use redlock_core::ConfigError;
use tokio_postgres::Config;

use super::describe;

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
        if has_stray_at_sign(url) {
            return Err(invalid(
                "it is ambiguous: in a user or a password, write `@` as %40, `/` as %2F and `?` as %3F",
            ));
        }
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let mut schema = None;
        let mut table = None;
        let mut is_pooled = false;
        let mut others = Vec::new();
        for parameter in query.split('&').filter(|text| !text.is_empty()) {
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

/// Whether an `@` may not be the end of the user and password. `tokio-postgres` would take the text
/// after it for the host, and that appears in errors.
fn has_stray_at_sign(url: &str) -> bool {
    let Some((before, after)) = url.split_once('@') else {
        return false;
    };
    after.contains('@') || before.contains('?') || before.matches('/').count() > 2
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
        let text =
            "postgresql://u:a%3Fb@h:7/db?table=t&sslmode=verify-full&pgbouncer=true&schema=s";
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
            "postgres://h/db?user=me@server&password=secret",
            "postgres://h?password=a@secret",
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

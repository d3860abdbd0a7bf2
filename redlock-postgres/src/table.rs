//! The name of the table, and the SQL that contains it.

use redlock_core::ConfigError;

/// The first keys of the advisory locks that [`setup.sql`](Table::setup_sql) uses. They spell
/// "redl" and "redm".
pub(crate) const REQUESTS: i32 = 0x7265_646c;
pub(crate) const SUBSCRIBERS: i32 = 0x7265_646d;

/// A table whose name is safe to put into SQL.
///
/// It always has a schema. Otherwise, roles with different search paths could use different tables,
/// and hold the same lock.
#[derive(Clone, Debug, derive_more::Display)]
#[display("\"{schema}\".{name}")]
pub(crate) struct Table {
    schema: String,
    name: String,
}

impl Table {
    pub(crate) fn new(schema: String, name: String) -> Result<Self, ConfigError> {
        let is_in_schema = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        if !(1..=63).contains(&schema.len()) || !schema.bytes().all(is_in_schema) {
            return Err(ConfigError::new(format!(
                "the schema {schema:?} is invalid: use 1 to 63 ASCII letters, digits, `_` or `-`"
            )));
        }
        // The names of the procedures are longer, and must fit into 63 bytes.
        let is_in_name = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        let starts_with_letter = name.starts_with(|first: char| first.is_ascii_lowercase());
        if !starts_with_letter || name.len() > 48 || !name.bytes().all(is_in_name) {
            return Err(ConfigError::new(format!(
                "the table {name:?} is invalid: use up to 48 lower-case ASCII letters, digits or \
                 `_`, and begin with a letter"
            )));
        }
        Ok(Self { schema, name })
    }

    /// The channel for notifications about all locks in this table.
    pub(crate) fn channel(&self) -> String {
        let mut channel = format!("{}.{}", self.name, self.schema);
        // Tables that share a channel only cause unneeded attempts.
        channel.truncate(63);
        channel
    }

    /// Creates the table and its procedures.
    pub(crate) fn setup_sql(&self) -> String {
        include_str!("setup.sql")
            .replace("{table}", &self.to_string())
            .replace("{unqualified}", &self.name)
            .replace("{channel}", &self.channel())
            .replace("{requests}", &REQUESTS.to_string())
            .replace("{subscribers}", &SUBSCRIBERS.to_string())
    }

    /// Pins the row of a held lock.
    pub(crate) fn fence_sql(&self) -> String {
        format!(
            "SELECT 1 FROM {self} WHERE id = sha256($1) AND token = $2 \
             AND expires_at > clock_timestamp() FOR KEY SHARE"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_could_change_the_sql_are_rejected() {
        let table = |schema: &str, name: &str| Table::new(schema.into(), name.into());
        assert_eq!(
            table("My-App", "locks_2").unwrap().to_string(),
            "\"My-App\".locks_2"
        );
        for name in [
            "",
            "a\"b",
            "a'b",
            "a b",
            "a.b",
            "a;",
            "$$",
            "{table}",
            "é",
            &"a".repeat(64),
        ] {
            assert!(table(name, "locks").is_err(), "{name}");
            assert!(table("public", name).is_err(), "{name}");
        }
        for name in ["Locks", "1a", "a-b", &"a".repeat(49)] {
            assert!(table("public", name).is_err(), "{name}");
        }
    }
}

//! The table of the records, and all statements that use it.

use redlock_core::ConfigError;
use redlock_records::RecordKey;

/// The name of the table. It needs no escaping, and is the same on systems that ignore case.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) struct Table(String);

impl Table {
    pub(crate) const DEFAULT: &str = "redlocks";

    /// What [`describe`](Self::describe) returns for our table.
    pub(crate) const COLUMNS: &str = "id varbinary PRI,data longblob,keep_until bigint";

    pub(crate) fn new(name: &str) -> Result<Self, ConfigError> {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
        if !(1..=64).contains(&name.len()) || !name.bytes().all(is_allowed) {
            let message = "the name of the table is invalid: use 1 to 64 of a-z, 0-9 and _";
            return Err(ConfigError::new(message));
        }
        Ok(Self(name.to_owned()))
    }

    /// Binary columns, because a collation could treat different bytes as equal.
    pub(crate) fn create(&self) -> String {
        format!(
            "CREATE TABLE IF NOT EXISTS `{self}` (
    id VARBINARY(64) NOT NULL PRIMARY KEY,
    data LONGBLOB NOT NULL,
    keep_until BIGINT NOT NULL,
    INDEX (keep_until)
) ENGINE = InnoDB COMMENT = 'The distributed locks of redlocks. Deleting a row breaks its lock.'"
        )
    }

    /// Returns the engine and the columns, or no row if the table is missing.
    pub(crate) fn describe(&self) -> String {
        let is_ours = format!("table_schema = DATABASE() AND table_name = '{self}'");
        format!(
            "SELECT CAST(IFNULL(engine, '') AS CHAR), CAST(IFNULL((
                SELECT GROUP_CONCAT(CONCAT_WS(' ', column_name, data_type,
                    IF(column_key = 'PRI', 'PRI', NULL)) ORDER BY ordinal_position)
                FROM information_schema.columns WHERE {is_ours}), '') AS CHAR)
            FROM information_schema.tables WHERE {is_ours}"
        )
    }

    /// Returns at least one row, each with the time, whether the server is writable, and a record or
    /// NULL.
    pub(crate) fn read(&self, keys: &[RecordKey]) -> String {
        let keys = list(keys);
        format!(
            "SELECT {NOW}, {IS_WRITABLE}, id, data
            FROM (SELECT 1) AS one LEFT JOIN `{self}` FORCE INDEX (PRIMARY) ON id IN ({keys})"
        )
    }

    /// Like [`read`](Self::read), while the table is missing.
    pub(crate) fn read_nothing() -> String {
        format!("SELECT {NOW}, {IS_WRITABLE}, NULL, NULL")
    }

    /// Not `INSERT IGNORE`, which would also hide other errors than a duplicate key.
    pub(crate) fn insert(&self) -> String {
        format!("INSERT INTO `{self}` (data, keep_until, id) VALUES (?, ?, ?)")
    }

    pub(crate) fn update(&self) -> String {
        format!("UPDATE `{self}` SET data = ?, keep_until = ? WHERE id = ? AND data = ?")
    }

    pub(crate) fn keys(&self) -> String {
        format!("SELECT id FROM `{self}` FORCE INDEX (PRIMARY) WHERE id > ? ORDER BY id LIMIT ?")
    }

    /// Finds rows for [`delete_old`](Self::delete_old), except those that a transaction has locked.
    /// A deletion that waited for one would keep its other rows locked, and so delay their names.
    pub(crate) fn find_old(&self, limit: u32) -> String {
        format!(
            "SELECT id FROM `{self}` WHERE keep_until < {NOW} LIMIT {limit} FOR UPDATE SKIP LOCKED"
        )
    }

    /// Without the hint, the server would scan a small table, and lock all of its rows.
    pub(crate) fn delete_old(&self, keys: &[RecordKey]) -> String {
        let keys = list(keys);
        format!(
            "DELETE `{self}` FROM `{self}` FORCE INDEX (PRIMARY)
            WHERE id IN ({keys}) AND keep_until < {NOW}"
        )
    }
}

/// Keys are part of the text, because each number of them would be another prepared statement.
fn list(keys: &[RecordKey]) -> String {
    let keys: Vec<_> = keys.iter().map(RecordKey::as_str).collect();
    format!("'{}'", keys.join("', '"))
}

/// The start of the statement, in microseconds since 1970. No time zone affects it.
const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// Some versions report a number, and others a word. Aurora's readers set only the second variable.
const IS_WRITABLE: &str =
    "CONCAT(@@global.read_only, @@global.innodb_read_only) IN ('00', 'OFF0', 'OFFOFF')";

//! The settings of a session, and the risks of those of the server.

use std::collections::HashMap;

use redlock_core::NodeInfo;

/// Overrides the server's defaults, and returns the variables for [`risks`].
///
/// * Without `autocommit`, no grant would be committed.
/// * A statement that waits for a lock must end before the node gives up on its connection.
///   Otherwise, such connections would pile up on the server.
/// * A limit on the number of rows would hide records.
/// * A weaker isolation level could read what is rolled back later.
pub(crate) const SET_UP_SESSION: &str = "SET autocommit = 1, innodb_lock_wait_timeout = 4,
        lock_wait_timeout = 4, sql_select_limit = 18446744073709551615;
    SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ;
    SHOW GLOBAL VARIABLES WHERE variable_name IN ('innodb_flush_log_at_trx_commit', 'log_bin',
        'sync_binlog', 'wsrep_on', 'wsrep_provider', 'group_replication_single_primary_mode')";

/// Describes the settings with which a lock can have two holders. A missing table has no engine.
pub(crate) fn risks(engine: Option<&str>, variables: &HashMap<String, String>) -> NodeInfo {
    let value = |name| variables.get(name).map_or("", String::as_str);
    let mut info = NodeInfo::new();
    if engine.is_some_and(|engine| engine != "InnoDB") {
        let text = "can lose held locks in a crash, so a lock may have two holders: convert the \
                    table to InnoDB";
        info = info.with_risk("storage_engine", text);
    }
    // In MariaDB, 3 flushes even more often than 1.
    let flushes_redo_log = matches!(value("innodb_flush_log_at_trx_commit"), "1" | "3");
    let flushes_binary_log = value("log_bin") != "ON" || value("sync_binlog") == "1";
    if !flushes_redo_log || !flushes_binary_log {
        let text = "can lose held locks in a crash, so a lock may have two holders: set \
                    innodb_flush_log_at_trx_commit and sync_binlog to 1";
        info = info.with_risk("delayed_writes", text);
    }
    let is_galera = value("wsrep_on") == "ON" && value("wsrep_provider") != "none";
    if is_galera || value("group_replication_single_primary_mode") == "OFF" {
        let text = "is one of several writable members, so a lock may have two holders: send all \
                    clients to one member";
        info = info.with_risk("several_primaries", text);
    }
    info
}

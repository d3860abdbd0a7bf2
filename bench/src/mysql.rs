//! Compares uncontended locks on MySQL or MariaDB with a hand-written lease row.

use redlocks_tests::mysql::{MySql, MySqlOptions};

use crate::{
    Failure, Settings, case::Setup, client::ClientKind, report::Report, uncontended_table,
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let server = start_server()?;
    let introduction = format!(
        "Each task locks its own resource, all in one process. Server version: {}.",
        server.sql("SELECT VERSION()")?
    );
    let mut report = Report::new("MySQL", &introduction);
    let setups = [ClientKind::RedlocksMysql, ClientKind::MysqlLeaseRow].map(|kind| Setup {
        name: kind.name().to_owned(),
        kind,
        urls: vec![server.url()],
    });
    report.add(uncontended_table::measure(
        "Uncontended locks",
        &setups,
        64,
        settings,
    )?);
    Ok(report)
}

/// Starts a server that flushes every commit to disk.
pub(crate) fn start_server() -> Result<MySql, Failure> {
    let server = MySqlOptions::new()
        .set("innodb_buffer_pool_size", "128M")
        .set("innodb_flush_log_at_trx_commit", "1")
        .start()?;
    Ok(server)
}

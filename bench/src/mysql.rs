//! Free locks on MySQL or MariaDB, compared with a plain lease row.

use redlocks_tests::mysql::{MySql, MySqlOptions};

use crate::{Failure, Settings, case::Setup, client::ClientKind, free_lock, report::Report};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let server = start_server()?;
    let introduction = format!(
        "One process, with a free lock for each task. The server has the version {}.",
        server.sql("SELECT VERSION()")?
    );
    let mut report = Report::new("MySQL", &introduction);
    let setups = [ClientKind::RedlocksMysql, ClientKind::MysqlLeaseRow].map(|kind| Setup {
        name: kind.name().to_owned(),
        kind,
        urls: vec![server.url()],
    });
    report.add(free_lock::measure("Free locks", &setups, 64, settings)?);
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

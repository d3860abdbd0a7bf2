//! Free locks on PostgreSQL with a fast and a slow disk, compared with a plain lease row.

use redlocks_tests::postgres::PostgresOptions;

use crate::{Failure, Settings, case::Setup, client::ClientKind, free_lock, report::Report};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let introduction = "One process, with a free lock for each task. `commit_delay` stands for a \
                        slow disk or a synchronous standby.";
    let mut report = Report::new("PostgreSQL", introduction);
    for (title, micros) in [
        ("The local disk", "0"),
        ("A commit takes 5 ms more", "5000"),
    ] {
        let server = PostgresOptions::new()
            .set("shared_buffers", "128MB")
            .set("commit_delay", micros)
            .set("commit_siblings", "0")
            .start()?;
        let setups = [ClientKind::RedlocksPostgres, ClientKind::LeaseRow].map(|kind| Setup {
            name: kind.name().to_owned(),
            kind,
            urls: vec![server.url()],
        });
        report.add(free_lock::measure(title, &setups, 64, settings)?);
    }
    Ok(report)
}

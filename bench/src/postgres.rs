//! Compares uncontended locks on PostgreSQL with a hand-written lease row, on both a fast and a
//! slow disk.

use redlocks_tests::postgres::PostgresOptions;

use crate::{
    Failure, Settings, case::Setup, client::ClientKind, report::Report, uncontended_table,
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let introduction = "Each task locks its own resource, all in one process. `commit_delay` \
                        simulates a slow disk or a synchronous standby.";
    let mut report = Report::new("PostgreSQL", introduction);
    for (title, micros) in [("Local disk", "0"), ("5 ms added to each commit", "5000")] {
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
        report.add(uncontended_table::measure(title, &setups, 64, settings)?);
    }
    Ok(report)
}

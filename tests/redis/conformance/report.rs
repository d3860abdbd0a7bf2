//! A table of all rules and the main nodes.

use redlock_testkit::conformance::Report;

use crate::{kind::Kind, on_server::OnServer};

#[tokio::test]
#[ignore = "slow"]
async fn report() {
    let columns = [
        Report::of("memory", async || crate::memory::Memory::new()).await,
        Report::of("sqlite", async || crate::sqlite::Sqlite::new()).await,
        Report::of("redis-rs", async || OnServer::of(Kind::RedisUrl)).await,
        Report::of("fred", async || OnServer::of(Kind::FredUrl)).await,
        Report::of("python lock", async || crate::python_lock::subject()).await,
    ];
    let report = columns.into_iter().fold(Report::default(), Report::beside);
    println!("\n{report}\n");
    assert!(report.is_sound(), "{report}");
}

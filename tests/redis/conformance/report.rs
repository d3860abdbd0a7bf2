//! Runs every conformance rule on the main node types against real servers. To see the table:
//!
//! `cargo test --workspace --test redis -- --ignored --nocapture report::`

use redlock_testkit::conformance::Report;

use super::{on_server::OnServer, python_lock};
use crate::connections::kind::Kind;

#[tokio::test]
#[ignore = "slow"]
async fn exhaustive_report() {
    let columns = [
        Report::run("redis-rs", async || OnServer::from_kind(Kind::RedisUrl)).await,
        Report::run("fred", async || OnServer::from_kind(Kind::FredUrl)).await,
        Report::run("python lock", async || python_lock::subject()).await,
    ];
    let report = columns.into_iter().fold(Report::default(), Report::merge);
    println!("\n{report}\n");
    assert!(report.passed(), "{report}");
}

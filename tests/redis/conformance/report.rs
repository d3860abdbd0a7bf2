//! A table of all rules and the main nodes. This command prints it:
//!
//! `cargo test --workspace --test redis -- --ignored --nocapture report::`

use redlock_testkit::conformance::Report;

use super::{on_server::OnServer, python_lock};
use crate::connections::kind::Kind;

#[tokio::test]
#[ignore = "slow"]
async fn exhaustive_report() {
    let columns = [
        Report::run("redis-rs", async || OnServer::of(Kind::RedisUrl)).await,
        Report::run("fred", async || OnServer::of(Kind::FredUrl)).await,
        Report::run("python lock", async || python_lock::subject()).await,
    ];
    let report = columns.into_iter().fold(Report::default(), Report::merge);
    println!("\n{report}\n");
    assert!(report.passed(), "{report}");
}

//! Runs a scheduled job only once, even though every host starts it. Run the example twice in the
//! same hour to see the second run being skipped.
//!
//! `cargo run --example scheduled_job -- redis://127.0.0.1:6379`

use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    // Identify the run by its scheduled hour, which is the same on every host.
    let hour = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / 3600;
    let report = redlock.once("hourly-report", hour, Duration::from_secs(3600));
    match report.run(async |_| println!("sending the report")).await? {
        Some(()) => println!("done"),
        None => println!("another host has sent the report"),
    }
    Ok(())
}

//! A job that each host starts at the same time, and that runs only once. Start this twice within
//! an hour.
//!
//! `cargo run --example scheduled_job -- redis://127.0.0.1:6379`

use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    // The same number on all hosts: the hour for which the job was scheduled.
    let hour = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / 3600;
    let report = redlock.once("hourly-report", hour, Duration::from_secs(3600));
    match report
        .run(async |_lease| println!("sending the report"))
        .await?
    {
        Some(()) => println!("done"),
        None => println!("another host has sent the report"),
    }
    Ok(())
}

//! Runs a job every two seconds on one host, however many run this program. Start it in two
//! terminals, and stop the busy one with Ctrl-C to see the other take over.
//!
//! `cargo run --example scheduled_job --features schedule -- redis://127.0.0.1:6379`

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    // With six fields, the first one is the second.
    let schedule = redlock.schedule("report", "*/2 * * * * *");
    let run = schedule.run_with_shutdown(tokio::signal::ctrl_c(), async |tick| {
        // A failed attempt is retried, so real work should be idempotent.
        println!("sending the report for {tick}, attempt {}", tick.attempt());
    });
    run.await?;

    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

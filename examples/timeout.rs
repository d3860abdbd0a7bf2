//! Waits up to five seconds for a lock.
//!
//! `cargo run --example timeout -- redis://127.0.0.1:6379`

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    match redlock
        .lock("lock:invoice:42")
        .timeout(Duration::from_secs(5))
        .await
    {
        Ok(_guard) => println!("sending the invoice"),
        Err(error) if error.is_contended() => println!("another process is sending it"),
        Err(error) => return Err(error), // for example, Redis is unreachable
    }
    Ok(())
}

//! Let at most five processes do something at the same time.
//!
//! `cargo run --example semaphore -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let permit = redlock.semaphore("render", 5).acquire().await?;
    println!("rendering, with at most four others");
    permit.release().await;
    Ok(())
}

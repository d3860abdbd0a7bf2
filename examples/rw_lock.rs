//! Uses a reader-writer lock to allow either multiple readers or a single writer.
//!
//! `cargo run --example rw_lock -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let prices = redlock.rw_lock("prices");
    let reading = prices.read().await?;
    println!("reading the prices with shared access");
    reading.release().await;

    let writing = prices.write().await?;
    println!("changing the prices with exclusive access");
    writing.release().await;
    Ok(())
}

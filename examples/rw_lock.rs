//! Let many processes read, or one write.
//!
//! `cargo run --example rw_lock -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let prices = redlock.rw_lock("prices");
    let reading = prices.read().await?;
    println!("reading the prices, perhaps with others");
    reading.release().await;

    let writing = prices.write().await?;
    println!("changing the prices, alone");
    writing.release().await;
    Ok(())
}

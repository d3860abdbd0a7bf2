//! Uses a reader-writer lock to allow either multiple readers or a single writer.
//!
//! `cargo run --example rw_lock -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let prices = redlock.rw_lock("prices");
    let reading = prices.read().await?;
    let read = async { println!("reading the prices with shared access") };
    reading.while_held(read).await?; // stops the work if the lock is lost
    reading.release().await;

    let writing = prices.write().await?;
    let write = async { println!("changing the prices with exclusive access") };
    writing.while_held(write).await?;
    writing.release().await;
    Ok(())
}

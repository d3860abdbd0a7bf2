//! Uses a semaphore to limit an operation to five concurrent processes.
//!
//! `cargo run --example semaphore -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let permit = redlock.semaphore("render", 5).acquire().await?;
    let render = async { println!("rendering with one of five permits") };
    permit.while_held(render).await?; // stops the work if the permit is lost
    permit.release().await;
    Ok(())
}

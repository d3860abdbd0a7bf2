//! Skips the work if another process is already doing it.
//!
//! `cargo run --example skip_if_held -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let work = async |_| println!("cleaning up");
    match redlock.lock("cleanup").try_run(work).await? {
        Some(()) => println!("done"),
        None => println!("another process is cleaning up"),
    }
    Ok(())
}

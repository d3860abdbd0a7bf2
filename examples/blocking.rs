//! Uses the blocking API to acquire locks from synchronous code.
//!
//! `cargo run --example blocking --features blocking -- redis://127.0.0.1:6379`

use redlocks::{Error, blocking};

fn main() -> Result<(), Error> {
    let redlock = blocking::open(std::env::args().skip(1))?;

    let guard = redlock.lock("nightly-report")?;
    for page in 1..=3 {
        guard.check()?; // stops the work if the lock is lost
        println!("writing page {page}: no other process holds the lock");
    }
    drop(guard);

    let Some(_guard) = redlock.try_lock("cleanup")? else {
        println!("another process is cleaning up");
        return Ok(());
    };
    println!("cleaning up");
    Ok(())
}

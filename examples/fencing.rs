//! Uses a fencing token to make a database reject writes from a process that has lost its lock.
//!
//! `cargo run --example fencing --features sql -- redis://127.0.0.1:6379`

use std::error::Error;

use rusqlite::Connection;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = redlocks::open(std::env::args().skip(1))?;
    let database = Connection::open_in_memory()?;
    database.execute_batch(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, fence INTEGER);
         INSERT INTO accounts VALUES (7, 100, 0);",
    )?;

    // Fencing tokens increase monotonically, and the row stores the highest one it has seen.
    let guard = redlock.lock("account:7").fenced().await?;
    let changed = database.execute(
        "UPDATE accounts SET balance = 90, fence = ?1 WHERE id = 7 AND fence <= ?1",
        [i64::from(guard.fence())],
    )?;
    // A stale token will never be accepted again. To retry, release and reacquire the lock.
    guard.release().await;
    if changed == 0 {
        return Err("payment rejected: the database has seen a higher fencing token".into());
    }
    println!("paid");
    Ok(())
}

//! Uses a fencing token to make a database reject writes from a process that has lost its lock.
//!
//! `cargo run --example fencing --features sql -- redis://127.0.0.1:6379`

use std::error::Error;

use rusqlite::{Connection, OptionalExtension};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = redlocks::open(std::env::args().skip(1))?;
    let database = Connection::open_in_memory()?;
    database.execute_batch(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, fence INTEGER);
         INSERT INTO accounts VALUES (7, 100, 0);",
    )?;

    // Fencing tokens increase monotonically, and the row stores the highest one it has seen.
    let guard = redlock.lock("lock:account:7").fenced().await?;
    let fence = i64::from(guard.fence());

    // Store the token while reading. With a plain `SELECT`, an earlier holder could still write
    // between this read and the write below, and its update would be lost.
    let claim = "UPDATE accounts SET fence = ?1 WHERE id = 7 AND fence <= ?1 RETURNING balance";
    let balance: i64 = database
        .query_row(claim, [fence], |row| row.get(0))
        .optional()?
        .ok_or("payment rejected: the account is missing, or has a higher fencing token")?;

    // Only write if no later holder has claimed the row since.
    let write = "UPDATE accounts SET balance = ?1 WHERE id = 7 AND fence = ?2";
    let changed = database.execute(write, [balance - 10, fence])?;
    // A stale token will never be accepted again. To retry, release and reacquire the lock.
    guard.release().await;
    if changed == 0 {
        return Err("payment rejected: the database has seen a higher fencing token".into());
    }
    println!("paid");
    Ok(())
}

//! Protects a database from stale writes by checking the fencing token in every statement or
//! transaction. The example uses SQLite, but the technique works with any SQL database. See
//! `docs/fencing.md`.
//!
//! `cargo run --example fenced_sql --features sql`

use std::{error::Error, time::Duration};

use redlocks::testkit::MemoryNode;
use redlocks::{Fence, Redlock, Renewal, fencing::StaleFence};
use rusqlite::{Connection, Row, Transaction, TransactionBehavior};

/// Each document has its own lock, whose fencing token is stored in the document's row. All
/// accounts share a single lock, whose token is stored in the `fences` table.
pub const TABLES: &str = "
    CREATE TABLE documents (
        id INTEGER PRIMARY KEY, text TEXT NOT NULL, fence INTEGER NOT NULL DEFAULT 0);
    CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
    CREATE TABLE fences (resource TEXT PRIMARY KEY, fence INTEGER NOT NULL);
    INSERT INTO documents (id, text) VALUES (1, 'empty');
    INSERT INTO accounts VALUES ('savings', 100), ('current', 0);";

/// Overwrites one row, checking the fencing token in the same statement.
///
/// This is only enough if `text` doesn't depend on an earlier read. For a read-modify-write, store
/// the token when you read, as the `fencing` example does.
pub fn write(
    database: &Connection,
    id: i64,
    text: &str,
    fence: Fence,
) -> rusqlite::Result<Result<(), StaleFence>> {
    let changed = database.execute(
        "UPDATE documents SET text = ?2, fence = ?3 WHERE id = ?1 AND fence <= ?3",
        (id, text, i64::from(fence)),
    )?;
    if changed == 1 {
        return Ok(Ok(()));
    }
    // Nothing was updated: either the fence is stale, or the row is missing and this query fails.
    let find = "SELECT fence FROM documents WHERE id = ?1";
    let seen = database.query_row(find, [id], fence_from_row)?;
    Ok(Err(StaleFence::new(fence, seen)))
}

/// Updates multiple rows in a transaction that starts by checking the fencing token.
pub fn transfer(
    database: &mut Connection,
    amount: i64,
    fence: Fence,
) -> rusqlite::Result<Result<(), StaleFence>> {
    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if let Err(stale) = admit(&transaction, "accounts", fence)? {
        return Ok(Err(stale)); // rolls the transaction back
    }
    let change = "UPDATE accounts SET balance = balance + ?2 WHERE name = ?1";
    transaction.execute(change, ("savings", -amount))?;
    transaction.execute(change, ("current", amount))?;
    transaction.commit()?;
    Ok(Ok(()))
}

/// Records a lock's fencing token, unless a higher one has been seen. Other transactions for the
/// same lock block until this one completes.
pub fn admit(
    transaction: &Transaction<'_>,
    resource: &str,
    fence: Fence,
) -> rusqlite::Result<Result<(), StaleFence>> {
    let changed = transaction.execute(
        "INSERT INTO fences (resource, fence) VALUES (?1, ?2)
         ON CONFLICT (resource) DO UPDATE SET fence = excluded.fence
         WHERE fences.fence <= excluded.fence",
        (resource, i64::from(fence)),
    )?;
    if changed == 1 {
        return Ok(Ok(()));
    }
    let find = "SELECT fence FROM fences WHERE resource = ?1";
    let seen = transaction.query_row(find, [resource], fence_from_row)?;
    Ok(Err(StaleFence::new(fence, seen)))
}

fn fence_from_row(row: &Row<'_>) -> rusqlite::Result<Fence> {
    let number: i64 = row.get(0)?;
    match u64::try_from(number) {
        Ok(number) => Ok(Fence::new(number)),
        Err(_) => Err(rusqlite::Error::IntegralValueOutOfRange(0, number)),
    }
}

/// Tokio's clock is paused, so the simulated ten-second stall completes instantly.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut database = Connection::open_in_memory()?;
    database.execute_batch(TABLES)?;
    let nodes = MemoryNode::cluster(3);
    let client = || Redlock::builder().nodes(nodes.clone()).build();
    let first_client = client()?;
    let second_client = client()?;

    // Turn renewal off to simulate a paused process.
    let lock = first_client
        .lock("accounts")
        .ttl(Duration::from_secs(10))
        .renewal(Renewal::off());
    let first_guard = lock.fenced().await?;
    let first_fence = first_guard.fence();
    first_guard.check()?;
    println!("the first client holds the lock with fencing token {first_fence}, then stalls");

    let second_guard = second_client
        .lock("accounts")
        .fenced()
        .timeout(Duration::from_secs(60))
        .await?;
    let second_fence = second_guard.fence();
    println!("the second client holds the lock with fencing token {second_fence} and writes");
    write(&database, 1, "second client", second_fence)??;
    transfer(&mut database, 60, second_fence)??;

    println!("the first client resumes and tries to write");
    for result in [
        write(&database, 1, "first client", first_fence)?,
        transfer(&mut database, 100, first_fence)?,
    ] {
        let stale = result.err().ok_or("the stale write was accepted")?;
        println!("    rejected: {stale}");
    }
    // A stale token will never be accepted again, so release the lock instead of retrying.
    first_guard.release().await;

    let text: String = database.query_row("SELECT text FROM documents", [], |row| row.get(0))?;
    let find = "SELECT balance FROM accounts ORDER BY name DESC LIMIT 1";
    let savings: i64 = database.query_row(find, [], |row| row.get(0))?;
    println!("result: {text:?}, savings balance: {savings}");
    second_guard.release().await;
    Ok(())
}

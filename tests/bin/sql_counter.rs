//! A helper process that repeatedly increments a PostgreSQL counter under a lock. It takes a mode
//! (`fenced` or `unfenced`) and the server URL.
//!
//! It prints each step, and waits for a line on stdin after `locked` and `read`.

use std::{env, error::Error, time::Duration};

use redlocks::{Guard, Redlock, postgres::PostgresNode};
use tokio_postgres::{NoTls, types::Type};

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [mode, url] = &arguments[..] else {
        return Err("usage: sql_counter fenced|unfenced URL".into());
    };
    let node = PostgresNode::open(url)?;
    let fence_sql = (mode == "fenced").then(|| node.fence_sql());
    let builder = Redlock::builder().node(node).ttl(Duration::from_secs(1));
    let redlock = builder.build()?;
    loop {
        let Ok(guard) = redlock.lock("counter").await else {
            continue;
        };
        pause_after("locked");
        let outcome = increment(url, fence_sql.as_deref(), &guard).await;
        println!("{}", outcome.unwrap_or("failed"));
        guard.release().await;
    }
}

/// Increments the counter, avoiding named prepared statements because `url` may point to a pooler.
async fn increment(
    url: &str,
    fence_sql: Option<&str>,
    guard: &Guard,
) -> Result<&'static str, tokio_postgres::Error> {
    let (mut client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    let transaction = client.transaction().await?;
    if let Some(sql) = fence_sql {
        let name = guard.resource().as_str().as_bytes();
        let token = guard.token().as_bytes();
        let rows = transaction
            .query_typed(sql, &[(&name, Type::BYTEA), (&token, Type::BYTEA)])
            .await?;
        if rows.is_empty() {
            return Ok("rejected");
        }
    }
    let row = transaction.query_typed_one("SELECT value FROM counter", &[]);
    let value: i32 = row.await?.try_get(0)?;
    pause_after("read");
    // Count increments on the server, since the response to a commit can be lost.
    let sql = "UPDATE counter SET value = $1, increments = increments + 1";
    transaction
        .query_typed(sql, &[(&(value + 1), Type::INT4)])
        .await?;
    transaction.commit().await?;
    Ok("committed")
}

/// Prints `step` and waits for a line on stdin, exiting on EOF. The worker thread keeps renewing
/// the lock in the meantime.
fn pause_after(step: &str) {
    println!("{step}");
    if !matches!(std::io::stdin().lines().next(), Some(Ok(_))) {
        std::process::exit(0);
    }
}

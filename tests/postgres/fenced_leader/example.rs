use std::time::Duration;

use redlocks::{Redlock, postgres::FenceTransaction, recipes::Term};
use sqlx::PgPool;

async fn lead(redlock: Redlock, pool: PgPool) -> Result<(), redlocks::Error> {
    let body = async |term: Term| loop {
        // If the lock is lost, `run` stops this loop.
        if let Err(error) = clean_up(&redlock, &pool, &term).await {
            eprintln!("cleanup failed: {error}");
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
    };
    redlock.leader("cleanup").run(body).await
}

async fn clean_up(redlock: &Redlock, pool: &PgPool, term: &Term) -> anyhow::Result<()> {
    // `begin` isn't cancel safe, so call it in a task that `run` can't cancel.
    let pool = pool.clone();
    let mut transaction = tokio::spawn(async move { pool.begin().await }).await??;
    redlock.fence(&mut transaction, term).await?; // dropping the transaction rolls it back
    sqlx::query("DELETE FROM carts WHERE expires < now()").execute(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(())
}

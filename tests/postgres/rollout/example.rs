use std::time::Duration;

use redlocks::{Error, Redlock, recipes::Term};
use sqlx::{Connection, PgConnection};
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);

async fn campaign(redlock: &Redlock, url: &str) -> Result<(), Error> {
    let body = async |term: Term| {
        if let Err(error) = lead_with_both_locks(url, term).await {
            eprintln!("stepping down: {error}");
        }
    };
    redlock.leader("scheduler").run(body).await
}

async fn lead_with_both_locks(url: &str, term: Term) -> anyhow::Result<()> {
    // This connection is not from a pool, so dropping it releases the advisory lock.
    let mut connection = timeout(5 * TIMEOUT, PgConnection::connect(url)).await??;
    let try_lock = || sqlx::query_scalar::<_, bool>("SELECT pg_try_advisory_lock(42)");
    while !timeout(TIMEOUT, try_lock().fetch_one(&mut connection)).await?? {
        sleep(POLL_INTERVAL).await;
    }
    tokio::select! {
        result = lead(term) => result,
        result = watch(&mut connection) => result,
    }
}

/// Fails if the connection is closed or unresponsive. The advisory lock may then be gone.
async fn watch(connection: &mut PgConnection) -> anyhow::Result<()> {
    loop {
        sleep(POLL_INTERVAL).await;
        timeout(TIMEOUT, connection.ping()).await??;
    }
}

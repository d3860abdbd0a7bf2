use std::time::{SystemTime, UNIX_EPOCH};

use redlocks::{Error, Redlock};
use sqlx::PgPool;

async fn serve_tenants(redlock: &Redlock, pool: &PgPool) -> Result<(), Error> {
    let schedule = redlock.schedule("reports", "* * * * *");
    let job = async |_| send_due_reports(redlock, pool, SystemTime::now()).await;
    schedule.run(job).await
}

async fn send_due_reports(redlock: &Redlock, pool: &PgPool, now: SystemTime) -> anyhow::Result<()> {
    let select = "SELECT id, cron, time_zone, next_run_at FROM tenants WHERE next_run_at <= $1";
    let select = sqlx::query_as(select).bind(unix_time(now)?);
    let tenants: Vec<(i64, String, String, i64)> = select.fetch_all(pool).await?;
    for (id, cron, zone, due_at) in tenants {
        let sent = async {
            let next = next_run_at(redlock, &cron, &zone, now)?;
            send_report(id, &format!("{id}:{due_at}")).await?;
            // The second condition preserves a change that the tenant has made in the meantime.
            let update = "UPDATE tenants SET next_run_at = $1 WHERE id = $2 AND next_run_at = $3";
            let update = sqlx::query(update).bind(next).bind(id).bind(due_at);
            anyhow::Ok(update.execute(pool).await?)
        };
        // A failure leaves this tenant due for the next minute, and doesn't hold up the others.
        if let Err(error) = sent.await {
            eprintln!("the report for tenant {id} failed: {error:#}");
        }
    }
    Ok(())
}

/// Also call this when a tenant saves a schedule, to validate it and fill in the column.
fn next_run_at(redlock: &Redlock, cron: &str, zone: &str, now: SystemTime) -> anyhow::Result<i64> {
    let schedule = redlock.schedule("reports", cron).time_zone(zone);
    unix_time(schedule.next_tick_after(now)?)
}

fn unix_time(time: SystemTime) -> anyhow::Result<i64> {
    Ok(time.duration_since(UNIX_EPOCH)?.as_secs().try_into()?)
}

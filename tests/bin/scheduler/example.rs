use std::time::{Duration, UNIX_EPOCH};

use redlocks::Redlock;
use tokio::signal::unix::{SignalKind, signal};
use tokio_cron_scheduler::{Job, JobScheduler};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let redlock = redlocks::open(std::env::var("REDLOCK_NODES")?)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = CancellationToken::new();
    let runs = TaskTracker::new();

    // The first field is seconds, so this fires at midnight UTC.
    let job = Job::new_async("0 0 0 * * *", {
        let (redlock, shutdown, runs) = (redlock.clone(), shutdown.clone(), runs.clone());
        move |_id, _scheduler| {
            Box::pin(runs.track_future(nightly(redlock.clone(), shutdown.clone())))
        }
    })?;
    let mut scheduler = JobScheduler::new().await?;
    scheduler.add(job).await?;
    scheduler.start().await?;
    // Catch up, in case a deploy interrupted the last run or no host was up for it.
    runs.spawn(nightly(redlock.clone(), shutdown.clone()));

    terminate.recv().await;
    shutdown.cancel();
    scheduler.shutdown().await?;
    // The scheduler doesn't wait for running jobs.
    runs.close();
    runs.wait().await;
    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

/// Sends the report that was last due, unless a host has already sent it.
async fn nightly(redlock: Redlock, shutdown: CancellationToken) {
    // The tick must change when the schedule fires, which is at the start of each UTC day.
    let day = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / DAY.as_secs();
    let report = redlock.once("nightly-report", day, DAY);
    let send = async move |_| send_report(day).await;
    match report.run_with_shutdown(shutdown.cancelled(), send).await {
        Ok(Some(())) => println!("this host sent report {day}"),
        Ok(None) if shutdown.is_cancelled() => println!("shutting down"),
        Ok(None) => println!("another host sent report {day}"),
        Err(error) => eprintln!("could not confirm that report {day} was sent: {error:#}"),
    }
}

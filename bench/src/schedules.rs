//! Measures what happens when many schedules of one process are due in the same second.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant, SystemTime},
};

use futures::{FutureExt, future::try_join_all, select};
use redlocks::{Redlock, recipes::Tick};
use tokio::time::sleep;

use crate::{
    Failure, Settings,
    backend::{Backend, connect},
    report::{Report, Table, number},
    worker::runtime,
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let mut report = Report::new(
        "Many schedules",
        "One process runs empty jobs that are all due together, and takes another lock every 10 ms.",
    );
    let columns = [
        "Backend",
        "Schedules",
        "Started",
        "Last start (ms)",
        "Slowest other lock (ms)",
    ];
    let mut table = Table::new("One tick", &columns);
    let counts: &[usize] = if settings.quick { &[10] } else { &[100, 1000] };
    for (title, backend) in [
        ("Redis", Backend::redis(1)?),
        ("PostgreSQL", Backend::postgres("")?),
        ("MySQL", Backend::mysql()?),
    ] {
        for &count in counts {
            let (delays, slowest_lock) = runtime(settings.threads)?
                .block_on(async { sample(&connect(&backend.urls()).await?, count).await })?;
            let millis = |duration: Duration| number(duration.as_secs_f64() * 1000.0);
            table.row([
                title.to_owned(),
                count.to_string(),
                delays.len().to_string(),
                millis(delays.into_iter().max().unwrap_or_default()),
                millis(slowest_lock),
            ]);
        }
    }
    report.add(table);
    Ok(report)
}

/// Returns how late each schedule started one tick, and the slowest lock/unlock cycle meanwhile.
async fn sample(redlock: &Redlock, count: usize) -> Result<(Vec<Duration>, Duration), Failure> {
    let schedule = |index| redlock.schedule(format!("job-{count}-{index}"), EXPRESSION);
    // The schedules are still being adopted around the first tick.
    let measured = schedule(0).next_tick()? + INTERVAL;
    let delays = RefCell::new(Vec::new());
    let job = async |tick: Tick| {
        if tick.scheduled_at() == measured {
            delays
                .borrow_mut()
                .push(measured.elapsed().unwrap_or_default());
        }
    };
    let slowest_lock = Cell::new(Duration::ZERO);
    let other_locks = async {
        sleep(measured.duration_since(SystemTime::now())?).await;
        // Stop short of the next tick.
        while SystemTime::now() < measured + INTERVAL - Duration::from_millis(100) {
            let started = Instant::now();
            redlock.lock("other").await?.release().await;
            slowest_lock.set(slowest_lock.get().max(started.elapsed()));
            sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, Failure>(())
    };
    let schedules = try_join_all((0..count).map(|index| schedule(index).run(job)));
    select! {
        result = schedules.fuse() => return Err(format!("a schedule ended: {result:?}").into()),
        result = other_locks.fuse() => result?,
    }
    Ok((delays.take(), slowest_lock.get()))
}

const EXPRESSION: &str = "*/10 * * * * *";
const INTERVAL: Duration = Duration::from_secs(10);

//! Measures throughput and acquisition latency when more tasks wait than there are permits.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use redlocks::recipes::Semaphore;
use redlocks_tests::server::Servers;
use tokio::time::sleep;

use super::CLIENTS;
use crate::{
    Failure, Settings, backend,
    report::{Table, number},
    series::Series,
    worker::runtime,
};

pub(super) fn measure(settings: &Settings) -> Result<Table, Failure> {
    let length = Duration::from_secs(if settings.quick { 1 } else { 10 });
    let sets = [Servers::start(1)?, Servers::start(3)?];
    let title = format!(
        "{PERMITS} permits held for {HOLD:?}, {CLIENTS} clients with {TASKS} tasks each: \
         waits in ms"
    );
    let columns = [
        "Servers",
        "Permits/s",
        "Theoretical maximum",
        "Median wait",
        "p99",
    ];
    let mut table = Table::new(&title, &columns);
    for servers in &sets {
        let waits = runtime(settings.threads)?.block_on(waits(&servers.urls(), length))?;
        let rate = waits.len() as f64 / length.as_secs_f64();
        let waits: Series = waits.into_iter().collect();
        table.row([
            servers.len().to_string(),
            number(rate),
            number(PERMITS as f64 / HOLD.as_secs_f64()),
            number(waits.median()),
            number(waits.quantile(0.99)),
        ]);
    }
    Ok(table)
}

/// Returns the latency, in milliseconds, of every acquisition that completes within `length`.
async fn waits(urls: &[String], length: Duration) -> Result<Vec<f64>, Failure> {
    let clients = try_join_all((0..CLIENTS).map(|_| backend::connect(urls))).await?;
    let end = Instant::now() + length;
    let mut tasks = Vec::new();
    for client in clients {
        let semaphore = client.semaphore("busy", PERMITS);
        tasks.extend((0..TASKS).map(|_| tokio::spawn(work(semaphore.clone(), end))));
    }
    let results = try_join_all(tasks).await?;
    Ok(results.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
}

async fn work(semaphore: Semaphore, end: Instant) -> Result<Vec<f64>, redlocks::Error> {
    let mut waits = Vec::new();
    loop {
        let called = Instant::now();
        let _permit = semaphore.acquire().await?;
        if Instant::now() > end {
            return Ok(waits);
        }
        waits.push(called.elapsed().as_secs_f64() * 1000.0);
        sleep(HOLD).await;
    }
}

const PERMITS: usize = 64;
const TASKS: usize = 32;
const HOLD: Duration = Duration::from_millis(100);

//! Measures what one tick of a schedule costs a single host.

use std::time::Duration;

use futures::{FutureExt, StreamExt, channel::mpsc, select};
use redlocks::recipes::Tick;

use crate::{
    Failure, Settings,
    backend::{Backend, connect},
    relay::Relay,
    report::{Table, number},
    series::Series,
    worker::runtime,
};

pub(super) fn measure(settings: &Settings) -> Result<Table, Failure> {
    let mut table = Table::new(
        "A schedule's tick",
        &["Backend", "Median start delay (ms)", "Round trips"],
    );
    // Heartbeats follow the clock rather than the ticks, so leave them out of the count.
    for (title, backend, query) in [
        ("Redis", Backend::redis(1)?, "?restart_policy=trust"),
        ("PostgreSQL", Backend::postgres("")?, ""),
        ("MySQL", Backend::mysql()?, ""),
    ] {
        let runtime = runtime(settings.threads)?;
        let url = backend.urls().concat();
        let delay = async |delay: Duration| delay.as_secs_f64() * 1000.0;
        let delays = runtime.block_on(sample(&url, "timed", settings, delay))?;
        // The relay adds a hop, so it would distort the delay.
        let relay = Relay::start(&(url + query), backend.port())?;
        let count = async |_| relay.take_counts().await.round_trips as f64;
        let round_trips = runtime.block_on(sample(&relay.url, "counted", settings, count))?;
        table.row([title.to_owned(), number(delays), round_trips.to_string()]);
    }
    Ok(table)
}

/// Runs a schedule that fires every second, and returns the median of what `measure` returns when a
/// tick has started. Its argument is the start delay.
async fn sample(
    url: &str,
    name: &str,
    settings: &Settings,
    measure: impl AsyncFn(Duration) -> f64,
) -> Result<f64, Failure> {
    let redlock = connect(&[url.to_owned()]).await?;
    let (sender, delays) = mpsc::unbounded();
    let job = async move |tick: Tick| {
        sender.unbounded_send(tick.scheduled_at().elapsed().unwrap_or_default())
    };
    let schedule = redlock.schedule(name, "* * * * * *");
    // The first ticks prepare statements, and may have no older record to replace.
    let values = delays.then(|delay| measure(delay)).skip(2);
    let values = values.take(if settings.quick { 1 } else { 9 });
    select! {
        result = schedule.run(job).fuse() => Err(format!("the schedule ended: {result:?}").into()),
        values = values.collect::<Vec<_>>() => Ok(values.into_iter().collect::<Series>().median()),
    }
}

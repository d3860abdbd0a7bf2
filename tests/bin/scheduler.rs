//! A host that runs a schedule until SIGTERM, with a job that lasts until stdin closes.
//!
//! Usage: `scheduler async|blocking EXPRESSION`, with the nodes in `REDLOCK_NODES`. The settings
//! match those of the CLI hosts in `tests/backends/deploys.rs`.

use std::{env, io, time::Duration};

use redlocks::{blocking, recipes::Tick};
use tokio::signal::unix::{SignalKind, signal};

fn main() -> anyhow::Result<()> {
    let args: Vec<_> = env::args().skip(1).collect();
    let builder = redlocks::builder(env::var("REDLOCK_NODES")?)?.ttl(TTL);
    match &args[..] {
        [api, expression] if api == "async" => run_async(builder.build()?, expression),
        [_, expression] => run_blocking(&blocking::Redlock::new(builder)?, expression),
        _ => anyhow::bail!("usage: scheduler async|blocking EXPRESSION"),
    }
}

#[tokio::main]
async fn run_async(redlock: redlocks::Redlock, expression: &str) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    println!("ready");
    let schedule = redlock.schedule("job", expression);
    let job = async |tick| tokio::task::spawn_blocking(|| work(tick)).await;
    let schedule = schedule.start_within(START_WITHIN);
    Ok(schedule.run_with_shutdown(terminate.recv(), job).await?)
}

fn run_blocking(redlock: &blocking::Redlock, expression: &str) -> anyhow::Result<()> {
    let shutdown = blocking::Shutdown::new();
    let handler = shutdown.clone();
    ctrlc::set_handler(move || handler.request())?;
    println!("ready");
    let schedule = redlock.schedule("job", expression);
    let schedule = schedule.start_within(START_WITHIN);
    Ok(schedule.run_with_shutdown(&shutdown, work)?)
}

fn work(tick: Tick) {
    println!("started {tick}");
    io::stdin().lines().for_each(drop);
    println!("finished {tick}");
}

const TTL: Duration = Duration::from_secs(15);

/// Keeps the retry delays short.
const START_WITHIN: Duration = Duration::from_secs(400);

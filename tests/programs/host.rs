//! A program that simulates one of several hosts. It either takes part in an election, or runs a
//! job that no other host has run. It prints its activity.

use std::{
    env,
    error::Error,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use redlocks::{Redlock, recipes::Term};
use tokio::time::sleep;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [what, name, urls @ ..] = &arguments[..] else {
        return Err("usage: host leader|job|long-job NAME URL…".into());
    };
    let redlock = redlocks::open(urls)?;
    match &**what {
        "leader" => lead(&redlock, name).await,
        "job" => job(&redlock, name, Duration::from_millis(50)).await,
        "long-job" => job(&redlock, name, Duration::from_secs(3600)).await,
        other => Err(format!("unknown task: {other}").into()),
    }
}

/// Prints the fencing token and the time, again and again while this host is the leader.
async fn lead(redlock: &Redlock, name: &str) -> Result<(), Box<dyn Error>> {
    let report = async |term: Term| {
        // Read the clock first: if the guard is still valid afterwards, it was also valid at this
        // time.
        let mut now = SystemTime::now();
        while term.loss().is_valid() {
            let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
            println!("{} {micros}", term.fence());
            sleep(Duration::from_millis(5)).await;
            now = SystemTime::now();
        }
    };
    Ok(redlock.leader(name).locked(|lock| lock.ttl(TTL)).run(report).await?)
}

async fn job(redlock: &Redlock, name: &str, duration: Duration) -> Result<(), Box<dyn Error>> {
    let once = redlock.once(name, "now", Duration::from_secs(600)).locked(|lock| lock.ttl(TTL));
    let job = async |_| {
        println!("started");
        sleep(duration).await;
        println!("done");
    };
    once.run(job).await?;
    Ok(())
}

const TTL: Duration = Duration::from_millis(500);

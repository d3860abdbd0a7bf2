//! A helper process that simulates one host in a fleet. It campaigns for leadership, competes for
//! semaphore permits or runs a one-time job, and reports its activity on stdout.

use std::{
    env,
    error::Error,
    io, thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::future::join_all;
use redlocks::{Redlock, recipes::Term, redis_rs::RedisNode};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::sleep;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [mode, argument, urls @ ..] = &arguments[..] else {
        return Err("usage: host job|long-job NAME URL…, or host leader|short-leader|permits MILLISECONDS URL…".into());
    };
    let mut nodes = Vec::new();
    for url in urls {
        nodes.push(
            RedisNode::open(url)?
                .connect_timeout(LONG)
                .response_timeout(LONG),
        );
    }
    let redlock = Redlock::builder().nodes(nodes).build()?;
    let millis = || argument.parse().map(Duration::from_millis);
    match &**mode {
        "leader" => lead(&redlock, millis()?, usize::MAX).await,
        "short-leader" => lead(&redlock, millis()?, 10).await,
        "permits" => hold_permits(&redlock, millis()?).await,
        "job" => job(&redlock, argument, Duration::from_millis(50)).await,
        "long-job" => job(&redlock, argument, Duration::from_secs(3600)).await,
        other => Err(format!("unknown task: {other}").into()),
    }
}

/// Runs 8 tasks until stdin closes. Each prints its index and the intervals in which it held a
/// permit.
async fn hold_permits(redlock: &Redlock, average: Duration) -> Result<(), Box<dyn Error>> {
    let input = thread::spawn(|| io::stdin().lines().count());
    let semaphore = redlock
        .semaphore("render", 5)
        .configure_lock(|lock| lock.ttl(LONG));
    let task = async |index: u32| loop {
        // Errors indicate an outage, which counts as time spent waiting.
        let Ok(permit) = semaphore
            .acquire()
            .await
            .inspect_err(|error| eprintln!("{error}"))
        else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        let from = unix_micros();
        // Vary the hold time so that the permits don't all change hands together.
        sleep(average * (50 + (from % 101) as u32) / 100).await;
        let to = unix_micros();
        if permit.is_valid() {
            println!("{index} {from} {to}");
        }
        permit.release().await;
        if input.is_finished() {
            break;
        }
    };
    join_all((0..8).map(task)).await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    Ok(())
}

/// Campaigns for leadership. While leading, repeatedly prints the fencing token, the term's start
/// time and the current time, then steps down after `records` iterations.
async fn lead(redlock: &Redlock, ttl: Duration, records: usize) -> Result<(), Box<dyn Error>> {
    let report = async |term: Term| {
        let from = unix_micros();
        for _ in 0..records {
            sleep(Duration::from_millis(5)).await;
            // Read the clock first: if the term is still valid afterward, it was valid at `to`.
            let to = unix_micros();
            if term.loss_signal().is_valid() {
                println!("{} {from} {to}", term.fence());
            }
        }
    };
    Ok(redlock
        .leader("l")
        .configure_lock(|lock| lock.ttl(ttl))
        .run(report)
        .await?)
}

async fn job(redlock: &Redlock, name: &str, duration: Duration) -> Result<(), Box<dyn Error>> {
    let once = redlock
        .once(name, "now", LONG)
        .configure_lock(|lock| lock.ttl(JOB_TTL));
    let job = async |_| {
        println!("started");
        sleep(duration).await;
        println!("done");
    };
    // On a loaded machine, the short TTL can expire before the lock is renewed.
    while let Err(error) = once.run(job).await {
        eprintln!("{error}");
        sleep(JOB_TTL).await;
    }
    Ok(())
}

fn unix_micros() -> u128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros()
}

/// Longer than any test runs.
const LONG: Duration = Duration::from_secs(600);
const JOB_TTL: Duration = Duration::from_millis(500);

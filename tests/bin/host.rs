//! One host of several. It takes part in an election, shares a semaphore, or runs a job unless
//! another host has run it. It prints when it is at work.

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
    let [what, argument, urls @ ..] = &arguments[..] else {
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
    match &**what {
        "leader" => lead(&redlock, millis()?, usize::MAX).await,
        "short-leader" => lead(&redlock, millis()?, 10).await,
        "permits" => hold_permits(&redlock, millis()?).await,
        "job" => job(&redlock, argument, Duration::from_millis(50)).await,
        "long-job" => job(&redlock, argument, Duration::from_secs(3600)).await,
        other => Err(format!("unknown task: {other}").into()),
    }
}

/// Runs 8 tasks until the input ends. Each prints its number, and from when to when it had a
/// permit.
async fn hold_permits(redlock: &Redlock, average: Duration) -> Result<(), Box<dyn Error>> {
    let input = thread::spawn(|| io::stdin().lines().count());
    let semaphore = redlock
        .semaphore("render", 5)
        .configure_lock(|lock| lock.ttl(LONG));
    let task = async |number: u32| loop {
        // An error is an outage, and part of the wait.
        let Ok(permit) = semaphore
            .acquire()
            .await
            .inspect_err(|error| eprintln!("{error}"))
        else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        let from = micros();
        // With equal times, all permits would change hands together.
        sleep(average * (50 + (from % 101) as u32) / 100).await;
        let to = micros();
        if permit.is_valid() {
            println!("{number} {from} {to}");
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

/// Prints the fencing token, the start of the term and the time, while this host is the leader.
/// Steps down after this many records.
async fn lead(redlock: &Redlock, ttl: Duration, records: usize) -> Result<(), Box<dyn Error>> {
    let report = async |term: Term| {
        let from = micros();
        for _ in 0..records {
            sleep(Duration::from_millis(5)).await;
            // Read the clock first: if the term is still valid afterwards, it was valid at this
            // time.
            let to = micros();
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
    // On a busy machine, the short TTL can pass before the lock is renewed.
    while let Err(error) = once.run(job).await {
        eprintln!("{error}");
        sleep(JOB_TTL).await;
    }
    Ok(())
}

fn micros() -> u128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros()
}

/// Longer than a test takes.
const LONG: Duration = Duration::from_secs(600);
const JOB_TTL: Duration = Duration::from_millis(500);

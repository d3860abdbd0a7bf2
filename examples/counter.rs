//! Increments a counter in a file from many tasks, using a lock to prevent lost updates. Run two
//! copies concurrently to see that this also works across processes.
//!
//! `cargo run --example counter -- FILE TASKS TIMES URL…`

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    use std::time::Duration;

    let args: Vec<String> = std::env::args().skip(1).collect();
    let [file, tasks, times, urls @ ..] = &args[..] else {
        return Err("usage: counter FILE TASKS TIMES URL…".into());
    };
    let tasks: usize = tasks.parse()?;
    let times: usize = times.parse()?;
    let redlock = redlocks::open(urls)?;

    let mut workers = Vec::new();
    for _ in 0..tasks {
        let lock = redlock.lock("lock:counter").ttl(Duration::from_secs(10));
        let file = file.clone();
        workers.push(tokio::spawn(async move {
            for _ in 0..times {
                let guard = lock.clone().timeout(Duration::from_secs(60)).await?;
                let count: u64 = tokio::fs::read_to_string(&file).await?.trim().parse()?;
                tokio::task::yield_now().await;
                guard.check()?; // don't write if the lock has been lost since the read
                tokio::fs::write(&file, (count + 1).to_string()).await?;
                guard.release().await;
            }
            Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
        }));
    }
    for worker in workers {
        worker.await?.map_err(|error| error.to_string())?;
    }
    println!("{tasks} tasks incremented the counter {times} times each");
    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

//! The scheduler example from `docs/jobs.md`, with a job that runs until stdin closes.

include!("example.rs");

async fn send_report(day: u64) -> anyhow::Result<()> {
    println!("started report {day}");
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await?;
    println!("finished report {day}");
    Ok(())
}

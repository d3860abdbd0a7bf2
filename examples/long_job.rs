//! Cancels a long-running job if its lock is lost, for example because a majority of the nodes are
//! down.
//!
//! `cargo run --example long_job -- redis://127.0.0.1:6379`

use std::time::Duration;

use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    // If the lock is lost, `run` cancels the job the next time it yields to the runtime.
    redlock.lock("import").run(async |_| import().await).await?;
    println!("imported everything");
    Ok(())
}

async fn import() {
    for page in 1..=20 {
        println!("importing page {page}");
        sleep(Duration::from_millis(100)).await;
    }
}

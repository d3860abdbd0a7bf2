//! Elects a leader among multiple processes. Run it in two terminals, then stop the leader to watch
//! the other process take over.
//!
//! `cargo run --example leader -- redis://127.0.0.1:6379`

use std::time::Duration;

use redlocks::recipes::Term;
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let election = redlock.leader("scheduler");
    if let Some(leader) = election.current_leader().await? {
        println!("the leader is {leader}");
    }
    election.run(schedule).await
}

/// Runs only while this process is the leader. Spawn any subtasks into a `JoinSet`, because a task
/// started with `tokio::spawn` would outlive the term. If your storage rejects the fencing token,
/// return from this function to step down.
async fn schedule(term: Term) {
    for job in 1.. {
        println!(
            "this process is the leader, term {}, job {job}",
            term.fence()
        );
        sleep(Duration::from_secs(1)).await;
    }
}

//! Verifies that the simulator is deterministic: a run depends only on its seed.

use super::{
    fencing::{self, FenceCounters},
    multi_lock::{self, Persistence},
    operations,
    redis::{self, Topology},
    waiting::wakeups::{self, settings::WaitSettings},
};
use crate::harness::{Logging, Recorder, Settings, scripted, seed_count};

#[test]
#[ignore = "slow"]
fn same_seed_reproduces_run() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        assert_eq!(hashes(seed, Logging::Hash), hashes(seed, Logging::Lines));
    });
    scenario.run(seed_count(50, 100));
}

/// Memory addresses and hash map seeds differ between processes, and must not affect a run.
#[test]
#[ignore = "slow"]
fn same_seed_reproduces_run_across_processes() {
    let hashes: Vec<String> = (0..seed_count(20, 50))
        .map(|seed| format!("{:?}", hashes(seed, Logging::Hash)))
        .collect();
    let hashes = hashes.join(" ");
    if std::env::var_os(PRINT_HASHES).is_some() {
        println!("hashes: {hashes}");
        return;
    }
    let name = "determinism::same_seed_reproduces_run_across_processes";
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--include-ignored", "--nocapture"])
        .env(PRINT_HASHES, "1")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains(&format!("hashes: {hashes}\n")), "{output}");
}

/// Runs several workloads and returns each one's log hash and step count.
fn hashes(seed: u64, logging: Logging) -> [(u64, u64); 7] {
    let workloads: [fn(&Recorder); 7] = [
        |recorder| operations::run::run(recorder, Settings::valid),
        |recorder| wakeups::run(recorder, WaitSettings::draw),
        |recorder| multi_lock::run(recorder, Persistence::On),
        |recorder| fencing::run(recorder, FenceCounters::Kept),
        |recorder| redis::run(recorder, Topology::Servers(3)),
        |recorder| redis::run(recorder, Topology::Proxy),
        |recorder| redis::run(recorder, Topology::Cluster),
    ];
    workloads.map(|workload| {
        let outcome = scripted(workload).run_seed(seed, logging);
        (outcome.hash, outcome.steps)
    })
}

const PRINT_HASHES: &str = "SIM_PRINT_HASHES";

//! The fault matrix's overload column. Three processes lock a new resource on every call, while one
//! long-held lock has to survive.

use std::time::Duration;

use futures::FutureExt;
use redlock_testkit::MemoryCache;

use super::usage::{Call, Usage};
use crate::harness::{Fleet, Kind, Log, MS, Recorder, SECOND};

pub(super) fn run(recorder: &Recorder, usage: Usage) {
    const SERVICE_TIME: Duration = Duration::from_millis(4);
    const DURATION: Duration = Duration::from_secs(20);
    let sim = recorder.sim();
    let fleet = Fleet::on(sim, [1, 3][(recorder.seed() % 2) as usize], MS);
    fleet.cluster.service_time(SERVICE_TIME);
    let timeout = 2 * SECOND;
    let processes = [(); 3].map(|()| {
        fleet
            .builder(Duration::ZERO)
            .timeout(timeout)
            .build()
            .unwrap()
    });
    let cache = MemoryCache::new(sim.to_runtime());
    let mut number = 0;
    let mut start = |time, successes: &Log<()>| {
        number += 1;
        let call = Call {
            recorder: recorder.clone(),
            redlock: processes[number % 3].clone(),
            cache: cache.clone(),
            process: number % 3,
            name: format!("r{number}"),
            round: 0,
            timeout,
        };
        let sim = sim.clone();
        let successes = successes.clone();
        fleet.spawn(async move {
            if usage.call(call, || sim.sleep(time).boxed()).await.is_ok() {
                successes.add(());
            }
        });
    };

    // Calibrate with one call per process to measure how much node time a call costs.
    for _ in 0..3 {
        start(MS, &Log::default());
    }
    sim.advance(SECOND);
    let cost = SERVICE_TIME * fleet.nodes()[0].calls().total() as u32 / 3;

    let held = Log::default();
    start(DURATION - 3 * SECOND, &held);
    let served = Log::default();
    let end = sim.now().saturating_add(DURATION);
    while sim.now() < end {
        sim.advance(sim.random().between(Duration::ZERO, cost));
        start(MS, &served);
    }
    if held.len() == 0 {
        recorder.fail(Kind::LockLost, "the long-running call did not succeed");
    }
    let share = (cost * served.len() as u32).div_duration_f64(DURATION);
    let is_plain = matches!(usage, Usage::Waiting | Usage::Trying | Usage::Run);
    if share == 0.0 || (is_plain && share < 0.5) {
        recorder.fail(
            Kind::NoProgress,
            format!("throughput fell to {share:.2} of capacity"),
        );
    }
}

//! What fencing tokens and the quarantine achieve when assumptions of the lock do not hold.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use redlock_core::RestartPolicy;

use crate::{
    THREADS,
    fencing::{FenceCounters, FencingOutcome, run},
    number_from_environment, print_uncaptured, seed_count,
};

/// Calls `run` for all seeds, on several threads.
fn for_each_seed(seeds: u64, run: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds {
                        return;
                    }
                    run(seed);
                }
            });
        }
    });
}

#[test]
fn fences_grow_and_prevent_lost_updates_without_timing_assumptions() {
    if let Some(seed) = number_from_environment("SEED") {
        let outcome = run(seed, FenceCounters::Kept, true);
        for line in &outcome.log {
            print_uncaptured(format_args!("{line}"));
        }
        assert_eq!(outcome.violation, None);
        return;
    }
    let seeds = seed_count(2_000, 5_000);
    let start = Instant::now();
    let sums = Mutex::new((FencingOutcome::default(), 0));
    for_each_seed(seeds, |seed| {
        let outcome = run(seed, FenceCounters::Kept, false);
        let regression = (outcome.regressions > 0).then(|| "a fence regression".to_owned());
        if let Some(violation) = outcome.violation.or(regression) {
            panic!(
                "seed {seed}: {violation}\nreplay: SEED={seed} cargo test -p redlocks-tests --no-default-features --test simulation fences_grow -- --nocapture"
            );
        }
        let (total, seeds_with_losses) = &mut *sums.lock().unwrap();
        total.holders += outcome.holders;
        total.lost_updates += outcome.lost_updates;
        total.rejected_writes += outcome.rejected_writes;
        total.raises += outcome.raises;
        total.steps += outcome.steps;
        *seeds_with_losses += u64::from(outcome.lost_updates > 0);
    });
    let (total, seeds_with_losses) = sums.into_inner().unwrap();
    print_uncaptured(format_args!(
        "{seeds} seeds, {} steps in {:.1?}: {} holders, {} raised fences; without fences, {} updates were lost in {seeds_with_losses} seeds; with fences, {} writes were rejected",
        total.steps,
        start.elapsed(),
        total.holders,
        total.raises,
        total.lost_updates,
        total.rejected_writes
    ));
    if seeds >= 100 {
        // The test is only meaningful if the lock alone loses updates often enough.
        assert!(
            seeds_with_losses >= seeds / 5,
            "updates were lost in {seeds_with_losses} seeds"
        );
        assert!(
            total.holders >= seeds * 5 && total.rejected_writes >= seeds / 5,
            "{total:?}"
        );
    }
}

/// A client that has already seen a larger fence gets an error. For other clients, the history
/// check finds the fences out of order.
#[test]
#[ignore = "slow"]
fn lost_fence_counters_are_detected() {
    let outcomes = || (0..500).map(|seed| run(seed, FenceCounters::Lost, false));
    assert!(
        outcomes().any(|outcome| outcome.regressions > 0),
        "no client got an error"
    );
    assert!(
        outcomes().any(|outcome| outcome.violation.is_some()),
        "no history shows it"
    );
}

#[test]
fn a_seed_always_gives_the_same_fences() {
    for seed in 0..seed_count(20, 50) {
        let hash = |verbose| run(seed, FenceCounters::Kept, verbose).hash;
        assert_eq!(hash(false), hash(true), "seed {seed}");
    }
}

#[test]
fn a_quarantine_prevents_two_holders_after_empty_restarts() {
    let seeds = seed_count(100, 500);
    let sums = Mutex::new((0, 0));
    for_each_seed(seeds, |seed| {
        let quarantine = |max_ttl| RestartPolicy::Quarantine { max_ttl };
        let with_quarantine = crate::quarantine::run(seed, quarantine);
        assert_eq!(with_quarantine.overlap, None, "seed {seed}");
        let without = crate::quarantine::run(seed, |_| RestartPolicy::Trust);
        let (holds, overlaps) = &mut *sums.lock().unwrap();
        *holds += with_quarantine.holds;
        *overlaps += u64::from(without.overlap.is_some());
    });
    let (holds, overlaps) = sums.into_inner().unwrap();
    print_uncaptured(format_args!(
        "{seeds} seeds: {holds} holds with a quarantine; without it, two holders in {overlaps} seeds"
    ));
    if seeds >= 100 {
        assert!(
            overlaps >= seeds / 20,
            "there were two holders in {overlaps} seeds"
        );
        assert!(
            holds >= 10 * usize::try_from(seeds).unwrap(),
            "there were {holds} holds"
        );
    }
}

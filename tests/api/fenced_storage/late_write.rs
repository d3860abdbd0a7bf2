//! Simulates a late write: a holder checks its lock, pauses for longer than its lease, and then
//! writes after the next holder already has.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join;
use redlock_testkit::{SimCluster, SimRuntime};
use redlocks::{Fence, Redlock, fencing::StaleFence};

/// The storage that the lock protects.
pub(super) trait Store: Send + 'static {
    fn write(&mut self, text: &str, fence: Fence) -> Result<(), StaleFence>;

    fn read(&mut self) -> String;
}

/// The results of the two writes.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) value: String,
    /// The result of the first holder's late write.
    pub(super) late: Result<(), StaleFence>,
    /// The result of the next holder's write.
    pub(super) next: Result<(), StaleFence>,
    pub(super) fences: [Fence; 2],
}

impl Outcome {
    /// Asserts that the late write was rejected and the next holder's value survived.
    pub(super) fn assert_rejected(&self) {
        let [first, second] = self.fences;
        assert!(first < second, "{self:?}");
        assert_eq!(self.next, Ok(()), "{self:?}");
        assert_eq!(self.late, Err(StaleFence::new(first, second)), "{self:?}");
        assert_eq!(self.value, "second", "{self:?}");
    }

    /// Asserts that both writes were accepted, so the late one overwrote the next holder's value.
    pub(super) fn assert_lost_update(&self) {
        assert_eq!((self.late, self.next), (Ok(()), Ok(())), "{self:?}");
        assert_eq!(self.value, "first", "{self:?}");
    }
}

pub(super) fn late_write(seed: u64, store: impl Store) -> Outcome {
    let sim = SimRuntime::new(seed);
    let cluster = SimCluster::new(&sim, 3);
    let store = Arc::new(Mutex::new(store));
    let holder = |name: &'static str, start_after: Duration, pause: Duration| {
        let process = sim.client();
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .runtime(process.to_runtime());
        let redlock = redlock.build().unwrap();
        let clock = process.clone();
        let store = Arc::clone(&store);
        process.run(async move {
            clock.sleep(start_after).await;
            let lock = redlock.lock("r").fenced().ttl(LEASE);
            let guard = lock.clone().timeout(10 * LEASE).await.unwrap();
            let fence = guard.fence();
            guard.check().unwrap();
            if !pause.is_zero() {
                clock.freeze(pause);
                clock.sleep(Duration::from_millis(1)).await;
                // The lock has expired by now, but the holder doesn't check it again.
            }
            (fence, store.lock().unwrap().write(name, fence))
        })
    };
    let first = holder("first", Duration::ZERO, 3 * LEASE);
    let second = holder("second", LEASE / 10, Duration::ZERO);
    let (first, second) = sim.block_on(join(first, second));
    let ((first, late), (second, next)) = (first.unwrap(), second.unwrap());
    let value = store.lock().unwrap().read();
    Outcome {
        value,
        late,
        next,
        fences: [first, second],
    }
}

/// Enough seeds to cover a range of latencies and timeouts.
pub(super) const SEEDS: std::ops::Range<u64> = 0..20;

const LEASE: Duration = Duration::from_secs(10);

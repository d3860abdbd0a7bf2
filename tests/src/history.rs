//! Provides [`History`], which records client activity and checks it for safety violations.

mod anomaly;
mod check;
mod record;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redlock_core::{KeyState, LockNode, Resource, Runtime};

pub use self::{
    anomaly::Anomaly,
    record::{Grant, Hold, Outcome, Update, Write},
};
use self::{check::check, record::Events};

/// A log of what clients did while holding locks, to be checked at the end of a test.
///
/// It works with any lock and any nodes, including real servers, as long as all clients share a
/// clock. Threads in one process always do. Use [`add_hold`](Self::add_hold) to import holds from
/// other processes on the same machine.
///
/// The checker detects:
///
/// * **Overlaps**: two clients had valid guards for the same resource at the same time.
/// * **Lost updates**: two clients read the same counter value and both incremented it.
/// * **Fencing violations**: fencing tokens weren't unique and increasing, or a protected resource
///   accepted a write it should have rejected.
/// * **Orphans**: keys remained after all clients had finished.
///
/// There are no false positives. A killed client's hold ends at the last time it was known to be
/// valid, and an update with an [unknown](Outcome::Unknown) outcome isn't assumed to have succeeded
/// or failed.
///
/// ```
/// use redlock_core::{Redlock, Resource};
/// use redlock_testkit::{SimCluster, SimRuntime};
/// use redlocks_tests::history::History;
///
/// let sim = SimRuntime::new(1);
/// let redlock = Redlock::builder()
///     .nodes(SimCluster::new(&sim, 3).links())
///     .runtime(sim.to_runtime())
///     .build()?;
/// let history = History::new(sim.to_runtime());
///
/// sim.block_on(async {
///     let guard = redlock.lock("orders").try_acquire().await.unwrap().unwrap();
///     let hold = history.begin("client 1", guard.resource(), || guard.is_valid()).unwrap();
///     // Confirm the hold periodically while working.
///     hold.confirm(|| guard.is_valid());
///     guard.release().await;
/// });
/// assert!(history.check().is_empty());
/// # Ok::<(), redlock_core::Error>(())
/// ```
#[derive(Clone)]
pub struct History {
    clock: Arc<dyn Runtime>,
    events: Arc<Mutex<Events>>,
}

/// A handle to a hold in progress. Dropping it leaves the confirmed interval in the history.
#[derive(Debug)]
#[must_use = "without `confirm`, the hold is recorded as a single moment"]
pub struct HoldRecord {
    history: History,
    index: usize,
}

impl History {
    /// Creates an empty history. All clients must use `clock`.
    #[must_use]
    pub fn new(clock: Arc<dyn Runtime>) -> Self {
        Self {
            clock,
            events: Arc::default(),
        }
    }

    /// Records the start of a hold. Call this after acquiring the lock, with a closure that reports
    /// whether the guard is valid.
    ///
    /// Returns `None` without recording anything if the guard is no longer valid.
    pub fn begin(
        &self,
        client: impl Into<Arc<str>>,
        resource: &Resource,
        is_valid: impl FnOnce() -> bool,
    ) -> Option<HoldRecord> {
        // Read the clock first. If the guard is still valid afterward, it was valid at `now` too.
        let now = self.clock.now();
        if !is_valid() {
            return None;
        }
        let index = self.add_hold(Hold::new(client, resource.clone(), now, now));
        Some(HoldRecord {
            history: self.clone(),
            index,
        })
    }

    /// Adds a hold that was recorded elsewhere with the same clock, and returns its index.
    pub fn add_hold(&self, hold: Hold) -> usize {
        let holds = &mut self.events().holds;
        holds.push(hold);
        holds.len() - 1
    }

    /// Records that a lock was acquired with a fencing token.
    pub fn grant(&self, grant: Grant) {
        self.events().grants.push(grant);
    }

    /// Records a read-modify-write increment of a counter protected by the lock.
    pub fn update(&self, update: Update) {
        self.events().updates.push(update);
    }

    /// Records a write to a resource that checks fencing tokens.
    ///
    /// Writes must be recorded in the order the resource accepted or rejected them.
    pub fn write(&self, write: Write) {
        self.events().writes.push(write);
    }

    /// Scans `nodes` for orphaned keys belonging to `resources`. Call this after all clients have
    /// finished and cleaned up.
    ///
    /// Nodes that return an error are skipped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, any keys found so far stay recorded.
    pub async fn scan(&self, nodes: &[Arc<dyn LockNode>], resources: &[Resource]) {
        for node in nodes {
            for resource in resources {
                if let Ok(KeyState::Held { .. }) = node.inspect(resource).await {
                    let orphan = (Arc::from(node.label()), resource.clone());
                    self.events().orphans.push(orphan);
                }
            }
        }
    }

    /// Returns all anomalies in the history. A correct lock produces none.
    #[must_use]
    pub fn check(&self) -> Vec<Anomaly> {
        check(&self.events())
    }

    /// Returns the number of recorded grants. Tests should assert that it's nonzero, since an empty
    /// history passes vacuously.
    #[must_use]
    pub fn grants(&self) -> usize {
        self.events().grants.len()
    }

    /// Returns the number of recorded holds. Tests should assert that it's nonzero, since an empty
    /// history passes vacuously.
    #[must_use]
    pub fn holds(&self) -> usize {
        self.events().holds.len()
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        // Poisoning is harmless, since a panic can't leave an event half-written.
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HoldRecord {
    /// Extends the hold to the current time if the guard is valid, and returns whether it was.
    pub fn confirm(&self, is_valid: impl FnOnce() -> bool) -> bool {
        let now = self.history.clock.now();
        let valid = is_valid();
        if valid {
            self.modify(|hold| hold.to = hold.to.max(now));
        }
        valid
    }

    /// Records the hold's fencing token.
    #[must_use = "without `confirm`, the hold is recorded as a single moment"]
    pub fn fenced(self, fence: u64) -> Self {
        self.modify(|hold| hold.fence = Some(fence));
        self
    }

    fn modify(&self, modify: impl FnOnce(&mut Hold)) {
        // Holds are never removed, so the index stays valid.
        modify(&mut self.history.events().holds[self.index]);
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History")
            .field("events", &*self.events())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

//! Records what clients do while they hold locks, and checks it: [`History`].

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

/// Records what clients do while they hold locks, so that a test can check it afterwards.
///
/// It works for any lock and any nodes, including real servers. All clients must read the same
/// clock. Threads of one process do; holds of other processes on the same machine can be added with
/// [`add_hold`](Self::add_hold).
///
/// The check finds:
///
/// * **overlaps**: two holds of one resource at the same time, each confirmed by its own guard;
/// * **lost updates**: two clients that read the same value, and both wrote the next one;
/// * **wrong fences**: fencing tokens that are not unique or do not grow, and writes that a
///   protected resource should have rejected;
/// * **orphans**: keys that still exist after all clients have finished.
///
/// There are no false positives. The hold of a client that was killed ends when it was last known
/// to be valid, and an update with an [unknown](Outcome::Unknown) outcome may or may not have
/// happened.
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
///     // Work, and from time to time:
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

/// A hold that is being recorded. After it is dropped, the history keeps the part that was
/// confirmed.
#[derive(Debug)]
#[must_use = "without `confirm`, the hold is recorded as a single moment"]
pub struct HoldRecord {
    history: History,
    index: usize,
}

impl History {
    /// An empty history. All clients must read this clock.
    #[must_use]
    pub fn new(clock: Arc<dyn Runtime>) -> Self {
        Self {
            clock,
            events: Arc::default(),
        }
    }

    /// Records the start of a hold. Call this after a lock was acquired. `is_valid` returns whether
    /// the guard is valid.
    ///
    /// Returns `None` if the guard is no longer valid. Then nothing is recorded.
    pub fn begin(
        &self,
        client: impl Into<Arc<str>>,
        resource: &Resource,
        is_valid: impl FnOnce() -> bool,
    ) -> Option<HoldRecord> {
        // The clock is read first: if the guard is still valid afterwards, it was also valid at
        // this time.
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

    /// Adds a hold that was recorded elsewhere with the same clock. Returns the index of this hold.
    pub fn add_hold(&self, hold: Hold) -> usize {
        let holds = &mut self.events().holds;
        holds.push(hold);
        holds.len() - 1
    }

    /// Records that a lock was acquired with a fencing token.
    pub fn grant(&self, grant: Grant) {
        self.events().grants.push(grant);
    }

    /// Records that a client with the lock of `resource` has read a counter and written the next
    /// number.
    pub fn update(&self, update: Update) {
        self.events().updates.push(update);
    }

    /// Records a write to a resource that compares fencing tokens.
    ///
    /// Call this in the order in which the resource accepted or rejected the writes.
    pub fn write(&self, write: Write) {
        self.events().writes.push(write);
    }

    /// Searches all nodes for keys of these resources. Call this after all clients have finished
    /// and cleaned up.
    ///
    /// Nodes that do not answer are skipped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the keys that were found so far are recorded.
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

    /// The number of recorded grants. Assert that there are some: the check of an empty history
    /// proves nothing.
    #[must_use]
    pub fn grants(&self) -> usize {
        self.events().grants.len()
    }

    /// The number of recorded holds. Assert that there are some: the check of an empty history
    /// proves nothing.
    #[must_use]
    pub fn holds(&self) -> usize {
        self.events().holds.len()
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        // A panic cannot leave an event half written.
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HoldRecord {
    /// Extends the recorded hold until now, if the guard is valid. Returns whether it is.
    pub fn confirm(&self, is_valid: impl FnOnce() -> bool) -> bool {
        let now = self.history.clock.now();
        let valid = is_valid();
        if valid {
            self.change(|hold| hold.to = hold.to.max(now));
        }
        valid
    }

    /// Records the fencing token of this hold.
    #[must_use = "without `confirm`, the hold is recorded as a single moment"]
    pub fn fenced(self, fence: u64) -> Self {
        self.change(|hold| hold.fence = Some(fence));
        self
    }

    fn change(&self, change: impl FnOnce(&mut Hold)) {
        // Holds are never removed, so the index stays valid.
        change(&mut self.history.events().holds[self.index]);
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

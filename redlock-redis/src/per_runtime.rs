//! One connection for each tokio runtime: [`PerRuntime`].

use std::{
    future::pending,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_core::NodeError;
use tokio::{
    runtime::{Handle, Id},
    sync::watch,
};

use crate::error::no_runtime;

/// Stores one value, usually a connection, per tokio runtime. A connection works only while the
/// runtime that opened it is running.
///
/// Never drop a slot or spawn a task while `slots` is locked. During a runtime shutdown, either can
/// drop a [`SlotGuard`], which locks `slots` again and would deadlock.
pub(crate) struct PerRuntime<T> {
    slots: Mutex<Vec<Slot<T>>>,
    next_id: AtomicU64,
}

struct Slot<T> {
    runtime: Id,
    id: u64,
    /// Whether this slot replaces one that recently failed to connect.
    is_retry: bool,
    result: SlotResult<T>,
}

/// `None` until the task of the slot has provided a value, or failed.
type SlotResult<T> = watch::Receiver<Option<Result<T, Failure>>>;

/// The state of the current runtime's connection.
pub(crate) enum SlotState<T> {
    Ready(T),
    /// A recent attempt to connect failed.
    Failed,
    /// The value has not been provided yet.
    Unknown,
}

struct Failure {
    at: Instant,
    error: NodeError,
}

impl<T> Default for PerRuntime<T> {
    fn default() -> Self {
        Self { slots: Mutex::default(), next_id: AtomicU64::new(0) }
    }
}

impl<T: Clone + Send + Sync + 'static> PerRuntime<T> {
    /// Returns the value for this runtime. If there is none, `start` returns the task that provides it.
    ///
    /// After a failure, all callers get the same error for a tenth of a second.
    pub(crate) async fn get<F>(
        self: &Arc<Self>,
        label: &Arc<str>,
        start: impl FnOnce(SlotGuard<T>) -> F,
    ) -> Result<T, NodeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = Handle::try_current().map_err(|error| no_runtime(label, error))?;
        let (mut result, new) = self.find_or_add(runtime.id());
        if let Some(slot) = new {
            runtime.spawn(start(slot));
        }
        if result.borrow().is_none() {
            // An error means that the task has ended with its runtime.
            let _ = result.changed().await;
        }
        match &*result.borrow() {
            Some(Ok(value)) => Ok(value.clone()),
            Some(Err(failure)) => Err(failure.error.clone()),
            None => Err(no_runtime(label, "the runtime has ended")),
        }
    }

    /// Returns the result of the slot for this runtime, and its guard if the slot is new.
    fn find_or_add(self: &Arc<Self>, runtime: Id) -> (SlotResult<T>, Option<SlotGuard<T>>) {
        let mut slots = self.slots();
        let is_current = |slot: &&Slot<T>| slot.runtime == runtime && !slot.is_outdated();
        if let Some(slot) = slots.iter().find(is_current) {
            return (slot.result.clone(), None);
        }
        let outdated: Vec<_> = slots.extract_if(.., |slot| slot.is_outdated()).collect();
        let is_retry =
            outdated.iter().any(|slot| slot.runtime == runtime && slot.has_failed_within(OUTAGE));
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, result) = watch::channel(None);
        slots.push(Slot { runtime, id, is_retry, result: result.clone() });
        drop(slots);
        drop(outdated);
        (result, Some(SlotGuard { slots: Arc::downgrade(self), id, result: sender }))
    }

    /// Returns the value for this runtime if it is ready. Never starts a task.
    pub(crate) fn state(&self) -> SlotState<T> {
        let Ok(runtime) = Handle::try_current() else { return SlotState::Failed };
        let slots = self.slots();
        let Some(slot) = slots.iter().find(|slot| slot.runtime == runtime.id()) else {
            return SlotState::Unknown;
        };
        match &*slot.result.borrow() {
            Some(Ok(value)) => SlotState::Ready(value.clone()),
            Some(Err(failure)) if failure.at.elapsed() < OUTAGE => SlotState::Failed,
            None if slot.is_retry => SlotState::Failed,
            _ => SlotState::Unknown,
        }
    }

    /// Removes a value and ends its task, so that the next caller starts a new one. Returns whether the value still
    /// existed.
    pub(crate) fn remove(&self, id: u64) -> bool {
        let mut slots = self.slots();
        // A recent failure stays, so that callers do not try again at once.
        let index = slots.iter().position(|slot| slot.id == id && !slot.has_failed());
        let removed = index.map(|index| slots.swap_remove(index));
        drop(slots);
        removed.is_some()
    }

    /// Removes all values.
    pub(crate) fn clear(&self) {
        let removed = mem::take(&mut *self.slots());
        drop(removed);
    }

    fn slots(&self) -> MutexGuard<'_, Vec<Slot<T>>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Slot<T> {
    fn has_failed(&self) -> bool {
        self.has_failed_within(Duration::MAX)
    }

    fn has_failed_within(&self, time: Duration) -> bool {
        matches!(&*self.result.borrow(), Some(Err(failure)) if failure.at.elapsed() < time)
    }

    fn is_outdated(&self) -> bool {
        self.has_failed() && !self.has_failed_within(PAUSE_AFTER_FAILURE)
    }
}

/// Held by the task that provides a value. Removes the value when the task or its runtime ends.
pub(crate) struct SlotGuard<T: Clone + Send + Sync + 'static> {
    slots: Weak<PerRuntime<T>>,
    id: u64,
    result: watch::Sender<Option<Result<T, Failure>>>,
}

impl<T: Clone + Send + Sync + 'static> SlotGuard<T> {
    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn ready(&self, value: T) {
        self.result.send_replace(Some(Ok(value)));
    }

    pub(crate) fn fail(&self, error: NodeError) {
        self.result.send_replace(Some(Err(Failure { at: Instant::now(), error })));
    }

    /// Completes when the value is removed or the node is dropped.
    pub(crate) async fn closed(&self) {
        self.result.closed().await;
    }

    /// Completes when the value is removed, but not when the node is dropped: the value may still be in use.
    pub(crate) async fn removed(&self) {
        self.closed().await;
        if self.slots.strong_count() == 0 {
            pending().await
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Drop for SlotGuard<T> {
    fn drop(&mut self) {
        if let Some(slots) = self.slots.upgrade() {
            slots.remove(self.id);
        }
    }
}

/// A server that is down gets at most ten connection attempts per second, however many callers there are.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// A failure within this time after the last one belongs to the same outage.
const OUTAGE: Duration = Duration::from_secs(10);

//! The order of the tasks within one process.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    future::poll_fn,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, future::BoxFuture};

use super::trace::AcquireTrace;
use crate::{
    fanout::{Place, RedlockInner},
    held::{Guard, GuardState, ValidSettings},
    outcome::{Action, Error, Report},
    rules::{NodeSet, Responses, Retry, mutant::Mutant},
    runtime::locked,
    types::{Owner, Resource, ResourceSet, Token},
};

/// Decides which task of this process may acquire which lock: one at a time, in the order in which
/// they started to wait.
///
/// A set of resources has its own queue. It competes with locks of single resources, and with
/// overlapping sets, only on the nodes. So no task waits in one queue while it holds what another
/// queue waits for.
///
/// Calls that do not wait, such as `try_acquire`, never queue. If the permit is taken, they make
/// their attempt without it.
#[derive(Default)]
pub(crate) struct WaitQueues {
    queues: HashMap<ResourceSet, Queue>,
    next_number: u64,
}

struct Queue {
    permit: Weak<Permit>,
    shared: Arc<SharedWait>,
    waiters: BTreeMap<u64, oneshot::Sender<QueuePermit>>,
}

/// The position of a task in a queue. Dropping it leaves the queue.
pub(crate) enum Position {
    First(QueuePermit),
    Behind(QueueEntry),
}

/// What all tasks in a queue share.
#[derive(Default)]
pub(crate) struct SharedWait {
    obstacle: Mutex<Obstacle>,
    /// The place of this process in the queue on the nodes.
    pub(crate) place: Mutex<Option<Arc<Place>>>,
    /// Whether the work is in a pause of its retry policy. The next task then starts anew, with the
    /// shortest pause and all of its attempts. It still inherits the place.
    pub(crate) is_polling: AtomicBool,
}

/// Why the tasks in a queue do not have the lock.
#[derive(Clone, Default)]
pub(crate) enum Obstacle {
    /// The first attempt is still running.
    #[default]
    Unknown,
    /// An earlier task has got the lock, or others hold the permits of a recipe.
    Others,
    /// The last attempt failed.
    Failed(Box<Error>),
}

/// The wait at the nodes, including a running attempt. If the first task gives up, the next one
/// continues it. Otherwise, under overload, no task would be first for long enough to complete an
/// attempt.
pub(crate) struct Work {
    pub(crate) terms: Terms,
    pub(crate) trace: AcquireTrace,
    pub(crate) future: BoxFuture<'static, Result<Won, Error>>,
}

/// What a task wants. It continues only [`Work`] with equal terms.
#[derive(PartialEq)]
pub(crate) struct Terms {
    pub(crate) settings: ValidSettings,
    pub(crate) owner: Option<Owner>,
    pub(crate) retry: Retry,
    /// What a recipe acquires while it holds the lock. Empty for a plain lock.
    pub(crate) purpose: String,
}

/// The result of a wait.
pub(crate) struct Won {
    /// The lock that the queue belongs to.
    pub(crate) lock: Guard,
    /// What a recipe has acquired while it held that lock.
    pub(crate) more: Vec<Guard>,
}

/// The right to acquire a lock, and to hold it. Clones are the same permit. When the last one is
/// dropped, the next task gets it.
#[derive(Clone)]
pub(crate) struct QueuePermit(Arc<Permit>);

struct Permit {
    inner: Arc<RedlockInner>,
    resources: ResourceSet,
    shared: Arc<SharedWait>,
    state: Mutex<PermitState>,
}

#[derive(Default)]
struct PermitState {
    /// The lock that was acquired with this permit.
    lock: Weak<GuardState>,
    /// Whether another task has entered the queue.
    had_waiters: bool,
    /// The unfinished work of a task that has given up.
    work: Option<Work>,
    /// Grows whenever the task with the permit runs, or the permit is passed on.
    activity: u64,
    /// Wakes the task with the permit.
    waker: Option<Waker>,
}

impl RedlockInner {
    /// Enters the queue of these resources.
    pub(crate) fn enter_queue(self: &Arc<Self>, resources: &ResourceSet) -> Position {
        let mut all = locked(&self.queues);
        all.next_number += 1;
        let number = all.next_number;
        let queue = match all.queues.entry(resources.clone()) {
            Entry::Vacant(entry) => {
                return Position::First(entry.insert(Queue::new()).start(
                    self,
                    resources,
                    PermitState::default(),
                ));
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        let (sender, permit) = oneshot::channel();
        queue.waiters.insert(number, sender);
        let (current, shared) = (queue.current(), Arc::clone(&queue.shared));
        drop(all);
        if let Some(current) = current {
            current.state().had_waiters = true;
            // Schedule an expiry check, so that a leaked guard without renewal cannot block the
            // queue.
            current.lock().iter().for_each(GuardState::schedule);
        }
        let (inner, resources) = (Arc::clone(self), resources.clone());
        Position::Behind(QueueEntry {
            inner,
            resources,
            number,
            shared,
            permit,
            seen: None,
        })
    }

    /// Takes the permit if no task has it.
    pub(crate) fn try_enter_queue(
        self: &Arc<Self>,
        resources: &ResourceSet,
    ) -> Option<QueuePermit> {
        let mut all = locked(&self.queues);
        let Entry::Vacant(entry) = all.queues.entry(resources.clone()) else {
            return None;
        };
        Some(
            entry
                .insert(Queue::new())
                .start(self, resources, PermitState::default()),
        )
    }

    /// Whether a task of this process is releasing the lock.
    pub(crate) fn is_releasing(&self, resources: &ResourceSet) -> bool {
        self.current_permit(resources).is_some_and(|permit| {
            let lock = Weak::clone(&permit.state().lock);
            let was_held = !lock.ptr_eq(&Weak::new());
            was_held && lock.upgrade().is_none_or(|lock| lock.end().is_some())
        })
    }

    fn current_permit(&self, resources: &ResourceSet) -> Option<QueuePermit> {
        locked(&self.queues).queues.get(resources)?.current()
    }

    /// Handles a reset that deleted `tokens` on `nodes`. If a local holder has lost its lock as a
    /// result, the next task can proceed immediately.
    pub(crate) fn tokens_removed(&self, resource: &Resource, tokens: &[Token], nodes: NodeSet) {
        let permits: Vec<QueuePermit> = {
            let queues = locked(&self.queues);
            let queues = queues
                .queues
                .iter()
                .filter(|(set, _)| set.contains(resource));
            queues.filter_map(|(_, queue)| queue.current()).collect()
        };
        // The mutex must be unlocked by now: dropping the last clone of a permit locks it again.
        for lock in permits.iter().filter_map(QueuePermit::lock) {
            lock.tokens_removed(tokens, nodes);
        }
    }
}

impl Queue {
    fn new() -> Self {
        Self {
            permit: Weak::new(),
            shared: Arc::default(),
            waiters: BTreeMap::new(),
        }
    }

    /// The permit, unless it is just being passed on. It may be the last clone, so do not drop it
    /// while the queues are locked.
    fn current(&self) -> Option<QueuePermit> {
        self.permit.upgrade().map(QueuePermit)
    }

    /// Creates the permit for the next task.
    fn start(
        &mut self,
        inner: &Arc<RedlockInner>,
        resources: &ResourceSet,
        state: PermitState,
    ) -> QueuePermit {
        let permit = Arc::new(Permit {
            inner: Arc::clone(inner),
            resources: resources.clone(),
            shared: Arc::clone(&self.shared),
            state: Mutex::new(state),
        });
        self.permit = Arc::downgrade(&permit);
        QueuePermit(permit)
    }
}

impl Position {
    /// What this task shares with the others in the queue.
    pub(crate) fn shared(&self) -> &Arc<SharedWait> {
        match self {
            Self::First(permit) => &permit.0.shared,
            Self::Behind(entry) => &entry.shared,
        }
    }

    /// Whether an earlier task in this queue holds the lock or has been refused.
    pub(crate) fn is_blocked(&self) -> bool {
        !matches!(self.shared().obstacle(), Obstacle::Unknown)
    }

    /// Records that others hold what this queue waits for, unless an attempt has already shown why
    /// it waits.
    pub(crate) fn set_blocked(&self) {
        let mut obstacle = locked(&self.shared().obstacle);
        if matches!(*obstacle, Obstacle::Unknown) {
            *obstacle = Obstacle::Others;
        }
    }

    /// Leaves the queue, because the task did not have to wait after all. If it is the first, what
    /// earlier tasks have left is obsolete.
    pub(crate) fn leave(self) {
        let permit = match self {
            Self::First(permit) => Some(permit),
            Self::Behind(mut entry) => entry.permit.try_recv().ok().flatten(),
        };
        if let Some(permit) = permit {
            drop(permit.take_work());
            permit.0.shared.leave();
            permit.0.shared.set_obstacle(Obstacle::Unknown);
        }
    }
}

impl Obstacle {
    /// The error for a task that gives up. A running attempt is not a failure of its nodes.
    pub(crate) fn into_error(self, inner: &RedlockInner, resources: &ResourceSet) -> Error {
        let report = |responses| {
            let (errors, timeout) = (Vec::new(), Duration::ZERO);
            Box::new(Report::new(
                inner,
                Action::Acquire,
                resources,
                responses,
                errors,
                timeout,
            ))
        };
        match self {
            Self::Unknown => {
                let mut responses = Responses::new(inner.quorum);
                if Mutant::TimeoutBlamesNodes.is_on() {
                    responses.time_out();
                }
                Error::Unavailable(report(responses))
            }
            Self::Others => Error::Contended(report(Responses::not_asked(inner.quorum))),
            Self::Failed(error) => *error,
        }
    }
}

impl SharedWait {
    pub(crate) fn obstacle(&self) -> Obstacle {
        locked(&self.obstacle).clone()
    }

    pub(crate) fn set_obstacle(&self, obstacle: Obstacle) {
        *locked(&self.obstacle) = obstacle;
    }

    /// Gives up the place of this process in the queue on the nodes, if it has one.
    pub(crate) fn leave(&self) {
        let place = locked(&self.place).take();
        if let Some(place) = place {
            place.leave();
        }
    }
}

impl Drop for SharedWait {
    fn drop(&mut self) {
        self.leave();
    }
}

impl QueuePermit {
    /// Awaits `future`, and shows the tasks behind this one that it is [still
    /// polled](QueueEntry::skip_stalled_task).
    pub(crate) fn watched<F: Future + Unpin>(
        &self,
        mut future: F,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let poll = future.poll_unpin(cx);
            let mut state = self.state();
            state.activity += 1;
            let former = state.waker.replace(cx.waker().clone());
            // Dropping a waker can run any code.
            drop(state);
            drop(former);
            poll
        })
    }

    pub(crate) fn take_work(&self) -> Option<Work> {
        self.state().work.take()
    }

    /// Leaves unfinished work to the next task. Without one, it is cancelled when the permit is
    /// dropped.
    pub(crate) fn leave_work(&self, work: Work) {
        let is_polling = self.0.shared.is_polling.load(Ordering::Relaxed);
        if !is_polling && !Mutant::AttemptNotInherited.is_on() {
            self.state().work = Some(work);
        }
    }

    /// Records that `lock` was acquired with this permit.
    pub(crate) fn acquired(&self, lock: &Arc<GuardState>) {
        self.0.shared.set_obstacle(Obstacle::Others);
        let mut state = self.state();
        state.lock = Arc::downgrade(lock);
        let obsolete = (state.work.take(), state.waker.take());
        drop(state);
        drop(obsolete);
    }

    pub(crate) fn had_waiters(&self) -> bool {
        self.state().had_waiters
    }

    /// Records that the guard is gone, but the release is delayed by the minimum hold time.
    pub(crate) fn kept(&self) {
        self.state().lock = Weak::new();
    }

    /// The lock that was acquired with this permit.
    fn lock(&self) -> Option<Arc<GuardState>> {
        self.state().lock.upgrade()
    }

    fn state(&self) -> MutexGuard<'_, PermitState> {
        locked(&self.0.state)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.pass_on();
    }
}

impl Permit {
    /// Gives the next task its turn, unless that has already been done.
    fn pass_on(&self) {
        let mut all = locked(&self.inner.queues);
        let Entry::Occupied(mut entry) = all.queues.entry(self.resources.clone()) else {
            return;
        };
        let queue = entry.get_mut();
        if queue.permit.as_ptr() != self {
            return;
        }
        let Some((_, next)) = queue.waiters.pop_first() else {
            entry.remove();
            return;
        };
        let state = {
            let mut state = locked(&self.state);
            let (work, activity) = (state.work.take(), state.activity + 1);
            PermitState {
                work,
                activity,
                had_waiters: true,
                ..PermitState::default()
            }
        };
        let permit = queue.start(&self.inner, &self.resources, state);
        drop(all);
        // If the task has just left, the permit is dropped here, and goes to the one after it.
        drop(next.send(permit));
    }
}

/// A task that waits behind others. Dropping this leaves the queue.
pub(crate) struct QueueEntry {
    inner: Arc<RedlockInner>,
    resources: ResourceSet,
    number: u64,
    /// Resolves when it is the turn of this task.
    pub(crate) permit: oneshot::Receiver<QueuePermit>,
    pub(crate) shared: Arc<SharedWait>,
    /// The activity of the task with the permit when this one last woke it.
    seen: Option<u64>,
}

impl QueueEntry {
    /// Wakes the task with the permit, unless it holds the lock. If that task has not run since the
    /// previous call, its future is no longer polled, and the permit goes to the next task.
    ///
    /// A skipped task is not cancelled. When it runs again, it competes like a client in another
    /// process.
    pub(crate) fn skip_stalled_task(&mut self) {
        let seen = self.seen.take();
        let Some(current) = self.inner.current_permit(&self.resources) else {
            return;
        };
        if current
            .lock()
            .is_some_and(|lock| lock.check_end().is_none())
        {
            return;
        }
        let (activity, waker) = {
            let state = current.state();
            (state.activity, state.waker.clone())
        };
        if seen == Some(activity) {
            current.0.pass_on();
        } else {
            self.seen = Some(activity);
            waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        if Mutant::QueuePermitLeaked.is_on()
            && let Ok(Some(permit)) = self.permit.try_recv()
        {
            mem::forget(permit);
        }
        let leave = |queue: &mut Queue| queue.waiters.remove(&self.number);
        let sender = locked(&self.inner.queues)
            .queues
            .get_mut(&self.resources)
            .and_then(leave);
        // Dropping the sender may lock the queues, so they must be unlocked by now.
        drop(sender);
    }
}

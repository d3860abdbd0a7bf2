use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};

use super::{
    acquire::attempt,
    error::Error,
    guard::Guard,
    inner::RedlockInner,
    lock::Lock,
    redlock::Redlock,
    report::{Action, Report},
    settings::LockSpec,
    status::{Status, inspect},
    timer::LazyTimer,
    trace::AcquireTrace,
    wait_queue::QueuePermit,
    waiting::{Contender, STALL_CHECK, is_answered, wait_for_release},
};
use crate::{
    ConfigError, KeyState, Resource, ResourceSet, Retry, Token, Vote,
    proto::{AttemptSchedule, BlockedBy, Moment, NodeResponse, Responses},
};

impl Redlock {
    /// The lock of any one of these resources, whichever is free first. [`Guard::resource`] returns which one it is.
    ///
    /// Each attempt is an ordinary one for a single resource. So there are never more holders than resources.
    pub(crate) fn lock_any(&self, resources: Result<Vec<Resource>, ConfigError>) -> Lock {
        let resources = resources.and_then(ResourceSet::new);
        let Some(slots) = resources.as_ref().ok().filter(|slots| slots.only().is_none()) else {
            return Lock::new(&self.inner, resources);
        };
        // The extra name is never locked. It separates the local queue from that of `lock_all`,
        // whose tasks would not poll the watchers that they inherit.
        let extra = Resource::new([slots.first().as_str(), "#any"].concat());
        let queue = ResourceSet::new(slots.iter().cloned().chain(extra));
        Lock::new(&self.inner, queue).any_of(slots.iter().map(ResourceSet::from).collect())
    }
}

impl Lock {
    /// Returns the holder's token if a majority reports it within half the timeout.
    pub(crate) async fn holder(&self) -> Option<Token> {
        let (inner, resource) = (&self.inner, self.spec().ok()?.resources.first().clone());
        let timeout = self.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(Duration::MAX);
        let timer = LazyTimer::new(inner, inner.now().after(timeout / 2));
        let status = inspect(inner, resource, Duration::ZERO).boxed();
        let Either::Left((Ok(status), _)) = select(status, timer).await else { return None };
        status.token().cloned()
    }
}

/// The state of one call that acquires any one of several resources.
#[derive(Debug)]
pub(super) struct AnyOf {
    slots: Arc<[ResourceSet]>,
    /// Whether the first guess was refused, so that the attempt after it need not guess again.
    guessed_wrong: AtomicBool,
}

/// One future for each resource, which completes when the resource may be free.
///
/// A task that acquires a resource passes the watchers to the next task, so no release is missed.
pub(super) type Watchers = FuturesUnordered<BoxFuture<'static, Option<Watcher>>>;

/// Waits for one resource like the waiter of an ordinary lock, but leaves the attempts to [`AnyOf::wait`].
pub(super) struct Watcher {
    inner: Arc<RedlockInner>,
    spec: LockSpec,
    contender: Contender,
    schedule: AttemptSchedule,
    /// The value of `rtt.resets()` at the end of the previous wait.
    resets: u64,
}

impl AnyOf {
    pub(super) fn new(slots: &Arc<[ResourceSet]>) -> Self {
        Self { slots: Arc::clone(slots), guessed_wrong: AtomicBool::new(false) }
    }

    /// The fast path: tries a random resource that this process is not using, without first asking
    /// the nodes which are free. Returns `None` if that fails, or if other waiters have priority.
    pub(super) async fn guess(
        &self,
        inner: &Arc<RedlockInner>,
        spec: &LockSpec,
        deadline: Option<Moment>,
    ) -> Option<Guard> {
        if inner.yields_until(&self.slots) > inner.now() {
            return None;
        }
        drop(inner.try_enter_queue(&spec.resources)?);
        let result = self.try_random(inner, spec, deadline).await?;
        self.guessed_wrong.store(matches!(result, Err(Error::Contended(_))), Ordering::Relaxed);
        result.ok()
    }

    /// Tries each resource as it becomes free. Stops on success, at the deadline, or in an outage.
    pub(super) async fn wait(
        &self,
        inner: &Arc<RedlockInner>,
        spec: &LockSpec,
        permit: QueuePermit,
        retry: Retry,
        schedule: &mut AttemptSchedule,
    ) -> Result<Guard, Error> {
        let deadline = schedule.deadline();
        let mut watchers = permit.state().watchers.take().unwrap_or_default();
        let (mut last, mut refusals) = (None, 0_u32);
        let mut inspect_at = inner.now().after(STALL_CHECK);
        loop {
            let now = inner.now();
            // Before the deadline, and from time to time, inspect all resources: a notification may be lost.
            let look_at = schedule.latest(now).into_iter().fold(inspect_at, Moment::min);
            permit.state().last_active = look_at;
            // An inherited timer panics if its runtime has shut down.
            let next = AssertUnwindSafe(watchers.next()).catch_unwind();
            let watcher = match select(next, LazyTimer::new(inner, look_at)).await {
                Either::Left((Ok(Some(Some(watcher))), _)) => Some(watcher),
                Either::Left(_) => {
                    watchers.clear();
                    None
                }
                Either::Right(_) => None,
            };
            if let Some(error) = last.take_if(|_| schedule.is_over(inner.now())) {
                return Err(error);
            }
            let result = match &watcher {
                Some(Watcher { spec: slot, contender, .. }) => {
                    contender.permit.limit_handovers(TURN);
                    let permit = Some(contender.permit.clone());
                    attempt(inner, &spec.only(&slot.resources), deadline, permit).await
                }
                None => {
                    inspect_at = inner.now().after(STALL_CHECK);
                    self.attempt(inner, spec, deadline).await
                }
            };
            let watch = |slot, error| Watcher::start(inner, spec.only(slot), retry, error);
            let error = match result {
                Ok(guard) => {
                    watchers.extend(watcher.iter().map(|old| watch(&old.spec.resources, None)));
                    let mut state = permit.state();
                    (state.watchers, state.outage) = (Some(watchers), None);
                    return Ok(guard);
                }
                Err(error @ Error::Contended(_)) => error,
                // If the deadline cut this attempt short, the previous error is more informative.
                Err(error) => {
                    return Err(last.filter(|_| schedule.is_over(inner.now())).unwrap_or(error));
                }
            };
            permit.state().outage = (!is_answered(&error)).then(|| Box::new(error.clone()));
            if is_answered(&error) {
                schedule.answered();
            }
            spec.trace.waits();
            if let Some(mut watcher) = watcher {
                // The more often a task is refused, the sooner it reacts to a release.
                refusals = refusals.saturating_add(1);
                watcher.contender.history.set_wake_ups_lost(refusals / REFUSALS_PER_STEP);
                watchers.push(watcher.wait(error.clone()).boxed());
            } else if watchers.is_empty() {
                watchers.extend(self.shuffled(inner).map(|slot| watch(slot, Some(error.clone()))));
            }
            last = Some(error);
        }
    }

    /// Tries a random resource. If it is held, inspects all of them and tries the free ones.
    pub(super) fn attempt<'a>(
        &'a self,
        inner: &'a Arc<RedlockInner>,
        spec: &'a LockSpec,
        deadline: Option<Moment>,
    ) -> BoxFuture<'a, Result<Guard, Error>> {
        async move {
            let last_moment = deadline.unwrap_or(Moment::at(Duration::MAX));
            // If this process has just released a resource, let the clients it notified try first.
            let yields_until = inner.yields_until(&self.slots).min(last_moment);
            if yields_until > inner.now() {
                inner.runtime.sleep_until(yields_until).await;
            }
            if !self.guessed_wrong.swap(false, Ordering::Relaxed)
                && let Some(result) = self.try_random(inner, spec, deadline).await
                && !matches!(result, Err(Error::Contended(_)))
            {
                return result;
            }
            let look = |slot: &'a ResourceSet| {
                let status = inspect(inner, slot.first().clone(), Duration::ZERO);
                status.map(move |status| (slot, status))
            };
            let mut states: FuturesUnordered<_> = self.shuffled(inner).map(look).collect();
            let mut timer = LazyTimer::new(inner, last_moment);
            let (mut split, mut taken, mut unknown) = (None, None, &self.slots[0]);
            while let Either::Left((Some((slot, status)), _)) =
                select(states.next(), &mut timer).await
            {
                let status = status?;
                let permit = if inner.is_releasing(slot) {
                    wait_for_release(inner, &spec.only(slot)).await
                } else if status.state().is_held() == Some(false) {
                    inner.try_enter_queue(slot)
                } else {
                    match refusal(inner, &status) {
                        error if status.token().is_some() => taken = Some(error),
                        // No client has a majority, because of a split vote or a release in
                        // progress. The resource may be free soon.
                        error if is_answered(&error) => split = Some(error),
                        _ => unknown = slot,
                    }
                    continue;
                };
                let result = attempt(inner, &spec.only(slot), deadline, permit).await;
                let Err(Error::Contended(report)) = &result else { return result };
                match BlockedBy::of(report.responses()) {
                    // No client holds this resource, so no release will notify this task.
                    BlockedBy::SplitVote => split = result.err(),
                    _ => taken = result.err(),
                }
            }
            if let Some(error) = split.or(taken) {
                return Err(error);
            }
            // The nodes are down or the deadline has passed. Make an attempt to get the exact error.
            attempt(inner, &spec.only(unknown), deadline, None).await
        }
        .boxed()
    }

    /// `None` if tasks of this process hold or want all resources.
    async fn try_random(
        &self,
        inner: &Arc<RedlockInner>,
        spec: &LockSpec,
        deadline: Option<Moment>,
    ) -> Option<Result<Guard, Error>> {
        let enter = |slot| Some((slot, inner.try_enter_queue(slot)?));
        let (slot, permit) = self.shuffled(inner).find_map(enter)?;
        Some(attempt(inner, &spec.only(slot), deadline, Some(permit)).await)
    }

    /// All resources, starting at a random one and wrapping around.
    fn shuffled(&self, inner: &RedlockInner) -> impl Iterator<Item = &ResourceSet> {
        let slots = &self.slots;
        let first = usize::try_from(inner.random_u32()).unwrap_or_default() % slots.len();
        slots.iter().cycle().skip(first).take(slots.len())
    }
}

impl Watcher {
    /// Enters the queue of the resource at once, so that a task of this process that holds it can hand it over.
    fn start(
        inner: &Arc<RedlockInner>,
        spec: LockSpec,
        retry: Retry,
        refusal: Option<Error>,
    ) -> BoxFuture<'static, Option<Self>> {
        let (place, inner) = (inner.enter_queue(&spec.resources), Arc::clone(inner));
        // It can outlive the call that has started it.
        let spec = LockSpec { trace: AcquireTrace::default(), ..spec };
        async move {
            let (permit, refusal) = match place {
                Either::Left(permit) => (permit, refusal),
                Either::Right(mut ticket) => ((&mut ticket.permit).await.ok()?.0, None),
            };
            let (mut contender, mut schedule) =
                (Contender::new(permit), AttemptSchedule::new(retry));
            contender.let_others_go_first(&inner, &spec, &mut schedule).await;
            let watcher = Self { resets: inner.rtt.resets(), inner, spec, contender, schedule };
            match refusal {
                Some(refusal) => watcher.wait(refusal).await,
                None => Some(watcher),
            }
        }
        .boxed()
    }

    async fn wait(mut self, refusal: Error) -> Option<Self> {
        let Self { inner, spec, contender, schedule, resets } = &mut self;
        let continues = contender.wait(inner, spec, &refusal, schedule).await;
        // A late answer means that a node is slow, not hung, and its vote may be needed. So attempts
        // are not cut short until the resource has a holder again.
        let was_late = mem::replace(resets, inner.rtt.resets()) != *resets;
        let is_held = matches!(&refusal, Error::Contended(report)
            if BlockedBy::of(report.responses()).holder().is_some());
        if is_held || was_late {
            contender.permit.state().ends_split_votes = is_held;
        }
        continues.then_some(self)
    }
}

/// Builds an `Error::Contended` from the status of a lock, as if an attempt had been refused.
fn refusal(inner: &RedlockInner, status: &Status) -> Error {
    let mut responses = Responses::new(inner.quorum);
    for (index, node) in status.nodes().iter().enumerate() {
        let vote = match node.answer() {
            Ok(KeyState::Free) => Vote::not_held(),
            Ok(KeyState::Held { token, remaining }) => {
                Vote::held_by(token.fingerprint(), *remaining)
            }
            // This node failed, or had not answered when the other nodes decided the state.
            Err(_) => continue,
        };
        responses.record(index, NodeResponse::Vote(vote));
    }
    let resources = &status.resource().into();
    let report =
        Report::new(inner, Action::Acquire, resources, responses, Vec::new(), Duration::ZERO);
    Error::Contended(Box::new(report))
}

/// How long a process may pass a resource among its own tasks before others get a turn.
const TURN: Duration = Duration::from_millis(400);

/// After this many refusals, a waiter reacts sooner to a release. With fewer, more waiters would split the votes.
const REFUSALS_PER_STEP: u32 = 6;

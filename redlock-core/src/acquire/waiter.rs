//! One call that acquires a lock, from its first poll to its result.

use std::{convert::Infallible, future::pending, pin::pin, sync::Arc, thread, time::Duration};

use futures::{FutureExt, future::BoxFuture, select_biased};
use scopeguard::ScopeGuard;

use super::{
    attempt::{AttemptOptions, attempt},
    contest::Contest,
    trace::AcquireTrace,
    wait_queue::{Obstacle, Position, QueueEntry, QueuePermit, SharedWait, Terms, Won, Work},
};
use crate::{
    client::{TIME_FOR_SLOW_NODES, glance, inspect},
    events::{LongWait, Observer},
    fanout::RedlockInner,
    held::{Guard, LockSpec},
    outcome::Error,
    rules::{AttemptSchedule, BlockedBy, Retry, split_backoff},
    runtime::LazyTimer,
    types::{KeyState, Moment},
};

/// A call that acquires a lock. Recipes combine several of them into one call.
///
/// The guards that its methods return must be passed to [`finish`](Self::finish), which starts
/// their renewal.
#[derive(Clone)]
pub(crate) struct Waiter {
    inner: Arc<RedlockInner>,
    spec: LockSpec,
    retry: Retry,
    /// The timeout of the call, and when it ends.
    timeout: Option<(Duration, Moment)>,
}

impl Waiter {
    pub(crate) fn new(
        inner: &Arc<RedlockInner>,
        mut spec: LockSpec,
        retry: Retry,
        timeout: Option<Duration>,
    ) -> Self {
        spec.trace = AcquireTrace::start(inner, &spec);
        let timeout = timeout.map(|timeout| (timeout, inner.now().after(timeout)));
        Self {
            inner: Arc::clone(inner),
            spec,
            retry,
            timeout,
        }
    }

    /// A waiter for another lock, as a part of the same call.
    pub(crate) fn with_spec(&self, spec: LockSpec) -> Self {
        let spec = LockSpec {
            trace: self.spec.trace.clone(),
            ..spec
        };
        Self {
            inner: Arc::clone(&self.inner),
            spec,
            ..*self
        }
    }

    /// Waits for the lock, and acquires it.
    pub(crate) async fn acquire(&self) -> Result<Guard, Error> {
        if self.has_no_time() {
            let permit = self.try_enter_queue();
            return self
                .attempt(permit)
                .boxed()
                .await
                .map_err(|error| self.timed_out(error));
        }
        let work = |waiter: Self, shared: Arc<SharedWait>| {
            async move {
                Ok(Won {
                    lock: waiter.contest(&shared).await?,
                    more: Vec::new(),
                })
            }
            .boxed()
        };
        Ok(self
            .in_turn(self.enter_queue(), String::new(), work)
            .await?
            .lock)
    }

    /// Makes an attempt, and repeats it if competing clients have split the votes.
    pub(crate) async fn try_acquire(&self) -> Result<Guard, Error> {
        let inner = &self.inner;
        // A token chosen by the caller must not be reused, so it gets no retries.
        let retries = if self.spec.token.is_none() {
            MAX_SPLIT_VOTES
        } else {
            0
        };
        let mut splits = 0;
        loop {
            let mut permit = self.try_enter_queue();
            if permit.is_none() && inner.is_releasing(&self.spec.resources) {
                permit = self.wait_for_release().await;
            }
            match self.attempt(permit).await {
                Err(Error::Contended(report))
                    if BlockedBy::of(report.responses()) == BlockedBy::SplitVote
                        && splits < retries =>
                {
                    splits += 1;
                }
                result => return result,
            }
            let pause = split_backoff(inner.rtt.round_trip(), splits, inner.random_u32());
            self.sleep(pause).await;
        }
    }

    /// Makes a single attempt. On success, the guard keeps the permit.
    pub(crate) async fn attempt(&self, permit: Option<QueuePermit>) -> Result<Guard, Error> {
        self.attempt_with(permit, AttemptOptions::default()).await
    }

    /// Like [`attempt`](Self::attempt), but a split vote ends early. For a caller that has other
    /// options.
    pub(crate) async fn quick_attempt(&self, permit: Option<QueuePermit>) -> Result<Guard, Error> {
        self.attempt_with(
            permit,
            AttemptOptions {
                place: None,
                split_votes: Some(0),
            },
        )
        .await
    }

    async fn attempt_with(
        &self,
        permit: Option<QueuePermit>,
        options: AttemptOptions,
    ) -> Result<Guard, Error> {
        let guard = attempt(&self.inner, &self.spec, options).await?;
        if let Some(permit) = permit {
            guard.state.keep(permit);
        }
        Ok(guard)
    }

    /// Ends the call: starts the renewal of the lock, and reports the result to observers.
    pub(crate) fn finish(&self, result: Result<Guard, Error>) -> Result<Guard, Error> {
        if let Ok(guard) = &result {
            guard.state.start(&self.spec.trace);
        }
        search_for_secrets!("{:?}", result.as_ref().map(|guard| (guard, guard.lease())));
        self.spec.trace.finish(result.as_ref().err());
        result
    }

    /// Waits until this task is the first in its queue, and then polls the work of that queue until
    /// the timeout.
    ///
    /// It continues the work that the previous task has left, if that had the same settings and
    /// `purpose`. Otherwise, `start` creates the work.
    pub(crate) async fn in_turn(
        &self,
        position: Position,
        purpose: String,
        start: impl FnOnce(Self, Arc<SharedWait>) -> BoxFuture<'static, Result<Won, Error>>,
    ) -> Result<Won, Error> {
        let shared = Arc::clone(position.shared());
        let wait = pin!(async {
            let permit = self.permit(position).await?;
            let won = permit
                .watched(pin!(self.work(&permit, &shared, purpose, start)))
                .await?;
            won.lock.state.keep(permit);
            Ok(won)
        });
        match self.until_timeout(wait).await {
            Some(result) => result,
            None => Err(self.timed_out(
                shared
                    .obstacle()
                    .into_error(&self.inner, &self.spec.resources),
            )),
        }
    }

    async fn work(
        &self,
        permit: &QueuePermit,
        shared: &Arc<SharedWait>,
        purpose: String,
        start: impl FnOnce(Self, Arc<SharedWait>) -> BoxFuture<'static, Result<Won, Error>>,
    ) -> Result<Won, Error> {
        let (settings, owner) = (self.spec.settings, self.spec.owner.clone());
        let terms = Terms {
            settings,
            owner,
            retry: self.retry,
            purpose,
        };
        if let Some(work) = permit.take_work().filter(|work| work.terms == terms) {
            work.trace.redirect(&self.spec.trace);
            return poll_work(permit, work).await;
        }
        let trace = self.spec.trace.relay();
        let mut worker = self.clone();
        worker.spec.trace = trace.clone();
        poll_work(
            permit,
            Work {
                terms,
                trace,
                future: start(worker, Arc::clone(shared)),
            },
        )
        .await
    }

    /// Competes with other clients until this process has the lock. This ignores the timeout.
    pub(crate) async fn contest(&self, shared: &SharedWait) -> Result<Guard, Error> {
        let mut schedule = AttemptSchedule::new(self.retry);
        if let Some((timeout, deadline)) = self.timeout {
            // A waiter that polls makes a last attempt, early enough for healthy nodes to answer.
            let round_trips = self.inner.rtt.round_trip().saturating_mul(4);
            let reserve = round_trips.max(Duration::from_millis(2)).min(timeout / 2);
            schedule = schedule.with_attempt_at(deadline.before(reserve));
        }
        Contest::new(&self.inner, &self.spec, shared, schedule)
            .run()
            .await
    }

    /// Like [`contest`](Self::contest), but first waits behind the other tasks of this process. A
    /// recipe calls it within the work of another lock, whose queue has `shared`.
    pub(crate) async fn queue_and_contest(&self, shared: &SharedWait) -> Result<Guard, Error> {
        let permit = self.permit(self.enter_queue()).await?;
        let guard = permit.watched(pin!(self.contest(shared))).await?;
        guard.state.keep(permit);
        Ok(guard)
    }

    pub(crate) fn enter_queue(&self) -> Position {
        self.inner.enter_queue(&self.spec.resources)
    }

    /// Returns the permit if no other task of this process holds or wants the lock.
    pub(crate) fn try_enter_queue(&self) -> Option<QueuePermit> {
        self.inner.try_enter_queue(&self.spec.resources)
    }

    async fn permit(&self, position: Position) -> Result<QueuePermit, Error> {
        match position {
            Position::First(permit) => Ok(permit),
            Position::Behind(entry) => self.wait_in_queue(entry).boxed().await,
        }
    }

    /// Waits behind other tasks of this process. During an outage, a queued task sends no requests,
    /// but still gives up when its own retry policy is exhausted.
    async fn wait_in_queue(&self, mut entry: QueueEntry) -> Result<QueuePermit, Error> {
        let inner = &self.inner;
        self.spec.trace.waits();
        // A stalled task is skipped at the second check, so within half of the TTL.
        let interval = (self.spec.settings.ttl.get() / 4).min(LONGEST_CHECK_INTERVAL);
        let mut check_at = inner.now().after(interval);
        let mut schedule = AttemptSchedule::new(self.retry);
        let mut pause_ends = None;
        loop {
            let now = inner.now();
            match entry.shared.obstacle() {
                Obstacle::Failed(error) if !error.is_answered() && !error.is_contended() => {
                    if pause_ends.is_none_or(|end| end <= now) {
                        if pause_ends.is_some() && !schedule.unanswered() {
                            return Err(*error);
                        }
                        pause_ends = Some(schedule.next(now, inner.random_u32()));
                    }
                }
                _ => {
                    schedule.answered();
                    pause_ends = None;
                }
            }
            if check_at <= now {
                entry.skip_stalled_task();
                check_at = now.after(interval);
            }
            let wakes_at = pause_ends.map_or(check_at, |end| end.min(check_at));
            select_biased! {
                permit = &mut entry.permit => if let Ok(permit) = permit {
                    return Ok(permit);
                },
                () = LazyTimer::new(inner, wakes_at).fuse() => {}
            }
        }
    }

    /// Waits until a task of this process has released the lock, and returns its permit. A dropped
    /// guard releases its lock in the background, which takes only a moment.
    async fn wait_for_release(&self) -> Option<QueuePermit> {
        let mut entry = match self.enter_queue() {
            Position::First(permit) => return Some(permit),
            Position::Behind(entry) => entry,
        };
        select_biased! {
            permit = &mut entry.permit => permit.ok(),
            () = self.sleep(self.inner.node_timeout(self.spec.settings.ttl)).fuse() => None,
        }
    }

    /// Returns the keys of the lock on a majority of the nodes. `None` if too few answer, or if
    /// this process is just releasing the lock.
    pub(crate) async fn glance(&self) -> Option<Vec<KeyState>> {
        if self.inner.is_releasing(&self.spec.resources) {
            return None;
        }
        glance(&self.inner, self.spec.resources.first()).await
    }

    /// Awaits `future`. `None` if the timeout passes first.
    pub(crate) async fn until_timeout<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let timeout = async {
            match self.timeout {
                Some((_, deadline)) => LazyTimer::new(&self.inner, deadline).await,
                None => pending().await,
            }
        };
        let reports = async {
            match self.spec.trace.started() {
                // Boxed, so that a waiter needs less memory in programs without observers.
                Some(started) => self.report_long_wait(started).boxed().await,
                None => pending().await,
            }
        };
        select_biased! {
            output = future.fuse() => Some(output),
            () = timeout.fuse() => None,
            never = reports.fuse() => match never {},
        }
    }

    /// Regularly reports a long wait and the holder of the lock to observers.
    async fn report_long_wait(&self, mut since: Moment) -> Infallible {
        let (inner, resources) = (&self.inner, &self.spec.resources);
        let mut time = Duration::ZERO;
        loop {
            LazyTimer::new(inner, since.after(LONG_WAIT)).await;
            time = time.saturating_add(LONG_WAIT);
            let status = inspect(inner, resources.first().clone(), TIME_FOR_SLOW_NODES)
                .await
                .ok();
            let holder = status.as_ref().and_then(|status| status.token());
            let event = LongWait {
                resources,
                time,
                holder,
            };
            inner.observers.notify(Observer::long_wait, &event);
            since = inner.now();
        }
    }

    /// Whether the timeout is zero, which allows one attempt and no waiting.
    pub(crate) fn has_no_time(&self) -> bool {
        self.timeout.is_some_and(|(timeout, _)| timeout.is_zero())
    }

    /// The error for a timeout, if more time could have helped after the error `last`.
    pub(crate) fn timed_out(&self, last: Error) -> Error {
        match self.timeout {
            Some((timeout, _)) if last.is_retryable() => {
                let resources = self.spec.resources.clone();
                Error::TimedOut {
                    resources,
                    timeout,
                    last: Box::new(last),
                }
            }
            _ => last,
        }
    }

    /// The error for a call that gives up without a request of its own, because others come first.
    pub(crate) fn others_come_first(&self) -> Error {
        Obstacle::Others.into_error(&self.inner, &self.spec.resources)
    }

    pub(crate) const fn ttl(&self) -> Duration {
        self.spec.settings.ttl.get()
    }

    pub(crate) fn sleep(&self, time: Duration) -> impl Future<Output = ()> + use<> {
        LazyTimer::new(&self.inner, self.inner.now().after(time))
    }

    /// Returns a random index below `count`, or 0 if `count` is 0.
    pub(crate) fn random_index(&self, count: usize) -> usize {
        (self.inner.random_u32() as usize)
            .checked_rem(count)
            .unwrap_or(0)
    }
}

/// Polls work until it ends. If this future is dropped first, the next task gets the work.
async fn poll_work(permit: &QueuePermit, work: Work) -> Result<Won, Error> {
    let mut work = scopeguard::guard(work, |work| {
        // A future that has panicked must not be polled again.
        if !thread::panicking() {
            permit.leave_work(work);
        }
    });
    let result = (&mut work.future).await;
    drop(ScopeGuard::into_inner(work));
    result
}

/// How long a call waits before each report to observers.
const LONG_WAIT: Duration = Duration::from_secs(30);

/// A queued task checks the first one at least this often, however long the TTL is.
const LONGEST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of retries after split votes. Competing clients need far fewer, but the votes
/// can stay split if one of them has crashed.
const MAX_SPLIT_VOTES: u32 = 12;

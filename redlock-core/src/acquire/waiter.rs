//! One call that acquires a lock, from its first poll to its result.

use std::{convert::Infallible, future::pending, pin::pin, sync::Arc, thread, time::Duration};

use futures::{FutureExt, future::BoxFuture, select_biased};
use scopeguard::ScopeGuard;

use super::{
    attempt::{AttemptOptions, attempt},
    process_queue::ProcessWaiter,
    process_state::{Guards, InheritedWait, ProcessState, WaitReason, WaitSettings},
    spec::LockSpec,
    task_queue::{Position, QueuedTask, TaskQueues, Turn},
    trace::AcquireTrace,
};
use crate::{
    events::{LongWait, Observer},
    fanout::{Nodes, TIME_FOR_SLOW_NODES, inspect, read_majority},
    held::{Guard, HeldLocks},
    outcome::Error,
    rules::{AttemptSchedule, BlockedBy, Retry, split_backoff},
    types::{KeyState, Moment},
};

/// A call that acquires a lock. Recipes combine several of them into one call.
///
/// The guards that its methods return must be passed to [`finish`](Self::finish), which starts
/// their renewal.
#[derive(Clone)]
pub(crate) struct Waiter {
    locks: Arc<HeldLocks>,
    queues: Arc<TaskQueues>,
    spec: LockSpec,
    retry: Retry,
    /// The timeout of the call, and when it ends.
    timeout: Option<(Duration, Moment)>,
}

impl Waiter {
    pub(crate) fn new(
        locks: &Arc<HeldLocks>,
        queues: &Arc<TaskQueues>,
        mut spec: LockSpec,
        retry: Retry,
        timeout: Option<Duration>,
    ) -> Self {
        let nodes = &locks.nodes;
        spec.trace = AcquireTrace::start(nodes, &spec.resources);
        let timeout = timeout.map(|timeout| (timeout, nodes.now().after(timeout)));
        Self {
            locks: Arc::clone(locks),
            queues: Arc::clone(queues),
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
            locks: Arc::clone(&self.locks),
            queues: Arc::clone(&self.queues),
            spec,
            ..*self
        }
    }

    /// Waits for the lock, and acquires it.
    pub(crate) async fn acquire(&self) -> Result<Guard, Error> {
        if self.has_no_time() {
            let turn = self.try_enter_queue();
            let result = self.attempt(turn).boxed().await;
            return result.map_err(|error| self.timed_out(error));
        }
        let work = |waiter: Self, shared: Arc<ProcessState>| {
            async move {
                Ok(Guards {
                    lock: waiter.contest(&shared).await?,
                    more: Vec::new(),
                })
            }
            .boxed()
        };
        let guards = self
            .in_turn(self.enter_queue(), String::new(), work)
            .await?;
        Ok(guards.lock)
    }

    /// Makes an attempt, and repeats it if competing clients have split the votes.
    pub(crate) async fn try_acquire(&self) -> Result<Guard, Error> {
        let nodes = self.nodes();
        // A token chosen by the caller must not be reused, so it gets no retries.
        let retries = if self.spec.token.is_none() {
            MAX_SPLIT_VOTES
        } else {
            0
        };
        let mut splits = 0;
        loop {
            let mut turn = self.try_enter_queue();
            if turn.is_none() && self.is_releasing() {
                turn = self.wait_for_release().await;
            }
            match self.attempt(turn).await {
                Err(Error::Contended(report))
                    if BlockedBy::of(report.responses()) == BlockedBy::SplitVote
                        && splits < retries =>
                {
                    splits += 1;
                }
                result => return result,
            }
            let pause = split_backoff(nodes.rtt.round_trip(), splits, nodes.random_u32());
            self.sleep(pause).await;
        }
    }

    /// Makes a single attempt. On success, the guard keeps the turn.
    pub(crate) async fn attempt(&self, turn: Option<Turn>) -> Result<Guard, Error> {
        self.attempt_with(turn, AttemptOptions::default()).await
    }

    /// Like [`attempt`](Self::attempt), but a split vote ends early. For a caller that has other
    /// options.
    pub(crate) async fn quick_attempt(&self, turn: Option<Turn>) -> Result<Guard, Error> {
        let options = AttemptOptions {
            split_votes: Some(0),
            ..AttemptOptions::default()
        };
        self.attempt_with(turn, options).await
    }

    async fn attempt_with(
        &self,
        turn: Option<Turn>,
        options: AttemptOptions<'_>,
    ) -> Result<Guard, Error> {
        let guard = attempt(&self.locks, &self.spec, options).await?;
        if let Some(turn) = turn {
            turn.give_to(&guard);
        }
        Ok(guard)
    }

    /// Ends the call: starts the renewal of the lock, and reports the result to observers.
    pub(crate) fn finish(&self, result: Result<Guard, Error>) -> Result<Guard, Error> {
        if let Ok(guard) = &result {
            let lock = &guard.state;
            lock.start(|now| self.spec.trace.acquired(lock, now));
        }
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
        start: impl FnOnce(Self, Arc<ProcessState>) -> BoxFuture<'static, Result<Guards, Error>>,
    ) -> Result<Guards, Error> {
        let shared = Arc::clone(position.shared());
        let wait = pin!(async {
            let turn = self.turn(position).await?;
            let guards = turn
                .watched(pin!(self.work(&turn, &shared, purpose, start)))
                .await?;
            turn.give_to(&guards.lock);
            Ok(guards)
        });
        if let Some(result) = self.until_timeout(wait).await {
            return result;
        }
        let last = shared
            .reason()
            .into_error(self.nodes(), &self.spec.resources);
        Err(self.timed_out(last))
    }

    async fn work(
        &self,
        turn: &Turn,
        shared: &Arc<ProcessState>,
        purpose: String,
        start: impl FnOnce(Self, Arc<ProcessState>) -> BoxFuture<'static, Result<Guards, Error>>,
    ) -> Result<Guards, Error> {
        let key = WaitSettings {
            settings: self.spec.settings,
            owner: self.spec.owner.clone(),
            retry: self.retry,
            purpose,
        };
        if let Some(work) = turn.take_work().filter(|work| work.key == key) {
            work.trace.redirect(&self.spec.trace);
            return poll_work(turn, work).await;
        }
        let trace = self.spec.trace.relay();
        let mut worker = self.clone();
        worker.spec.trace = trace.clone();
        let future = start(worker, Arc::clone(shared));
        poll_work(turn, InheritedWait { key, trace, future }).await
    }

    /// Competes with other clients until this process has the lock. This ignores the timeout.
    pub(crate) async fn contest(&self, shared: &ProcessState) -> Result<Guard, Error> {
        let mut schedule = AttemptSchedule::new(self.retry);
        if let Some((timeout, deadline)) = self.timeout {
            // A waiter that polls makes a last attempt, early enough for healthy nodes to answer.
            let round_trips = self.nodes().rtt.round_trip().saturating_mul(4);
            let reserve = round_trips.max(Duration::from_millis(2)).min(timeout / 2);
            schedule = schedule.with_attempt_at(deadline.before(reserve));
        }
        let deadline = self.timeout.map(|(_, deadline)| deadline);
        ProcessWaiter::new(&self.locks, &self.spec, shared, schedule, deadline)
            .run()
            .await
    }

    /// Like [`contest`](Self::contest), but first waits behind the other tasks of this process. A
    /// recipe calls it within the work of another lock, whose queue has `shared`.
    pub(crate) async fn queue_and_contest(&self, shared: &ProcessState) -> Result<Guard, Error> {
        let turn = self.turn(self.enter_queue()).await?;
        let guard = turn.watched(pin!(self.contest(shared))).await?;
        turn.give_to(&guard);
        Ok(guard)
    }

    pub(crate) fn enter_queue(&self) -> Position {
        self.queues.enter(&self.spec.resources)
    }

    /// Returns the turn if no other task of this process holds or wants the lock.
    pub(crate) fn try_enter_queue(&self) -> Option<Turn> {
        self.queues.try_enter(&self.spec.resources)
    }

    /// Whether a task of this process is releasing the lock.
    fn is_releasing(&self) -> bool {
        self.queues
            .is_releasing(&self.spec.resources, self.nodes().now())
    }

    fn nodes(&self) -> &Nodes {
        &self.locks.nodes
    }

    async fn turn(&self, position: Position) -> Result<Turn, Error> {
        match position {
            Position::First(turn) => Ok(turn),
            Position::Behind(entry) => self.wait_in_queue(entry).boxed().await,
        }
    }

    /// Waits behind other tasks of this process. During an outage, a queued task sends no requests,
    /// but still gives up when its own retry policy is exhausted.
    async fn wait_in_queue(&self, mut entry: QueuedTask) -> Result<Turn, Error> {
        let nodes = self.nodes();
        self.spec.trace.waits();
        // A stalled task is skipped at the second check, so within half of the TTL.
        let interval = (self.spec.settings.ttl.get() / 4).min(LONGEST_CHECK_INTERVAL);
        let mut check_at = nodes.now().after(interval);
        let mut schedule = AttemptSchedule::new(self.retry);
        let mut pause_ends = None;
        loop {
            let now = nodes.now();
            match entry.shared.reason() {
                WaitReason::Failed(error) if !error.is_answered() && !error.is_contended() => {
                    if pause_ends.is_none_or(|end| end <= now) {
                        if pause_ends.is_some() && !schedule.unanswered() {
                            return Err(*error);
                        }
                        pause_ends = Some(schedule.next(now, nodes.random_u32()));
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
                turn = &mut entry.turn => if let Ok(turn) = turn {
                    return Ok(turn);
                },
                () = nodes.timer(wakes_at).fuse() => {}
            }
        }
    }

    /// Waits until a task of this process has released the lock, and returns its turn. A dropped
    /// guard releases its lock in the background, which takes only a moment.
    async fn wait_for_release(&self) -> Option<Turn> {
        let mut entry = match self.enter_queue() {
            Position::First(turn) => return Some(turn),
            Position::Behind(entry) => entry,
        };
        select_biased! {
            turn = &mut entry.turn => turn.ok(),
            () = self.sleep(self.nodes().node_timeout(self.spec.settings.ttl)).fuse() => None,
        }
    }

    /// Returns the keys of the lock on a majority of the nodes. `None` if too few answer, or if
    /// this process is just releasing the lock.
    pub(crate) async fn read_majority(&self) -> Option<Vec<KeyState>> {
        if self.is_releasing() {
            return None;
        }
        read_majority(self.nodes(), self.spec.resources.first()).await
    }

    /// Awaits `future`. `None` if the timeout passes first.
    pub(crate) async fn until_timeout<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let timeout = async {
            match self.timeout {
                Some((_, deadline)) => self.nodes().timer(deadline).await,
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
        let nodes = self.nodes();
        let resources = &self.spec.resources;
        let mut time = Duration::ZERO;
        loop {
            nodes.timer(since.after(LONG_WAIT)).await;
            time = time.saturating_add(LONG_WAIT);
            let status = inspect(
                nodes,
                resources.first().clone(),
                self.locks.settings.drift,
                TIME_FOR_SLOW_NODES,
            );
            let status = status.await.ok();
            let holder = status.as_ref().and_then(|status| status.token());
            let event = LongWait {
                resources,
                time,
                holder,
            };
            nodes.observers.notify(Observer::long_wait, &event);
            since = nodes.now();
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
        WaitReason::Others.into_error(self.nodes(), &self.spec.resources)
    }

    pub(crate) const fn ttl(&self) -> Duration {
        self.spec.settings.ttl.get()
    }

    pub(crate) fn sleep(&self, time: Duration) -> impl Future<Output = ()> + use<> {
        self.nodes().timer(self.nodes().now().after(time))
    }

    /// Returns a random index below `count`, or 0 if `count` is 0.
    pub(crate) fn random_index(&self, count: usize) -> usize {
        (self.nodes().random_u32() as usize)
            .checked_rem(count)
            .unwrap_or(0)
    }
}

/// Polls work until it ends. If this future is dropped first, the next task gets the work.
async fn poll_work(turn: &Turn, work: InheritedWait) -> Result<Guards, Error> {
    let mut work = scopeguard::guard(work, |work| {
        // A future that has panicked must not be polled again.
        if !thread::panicking() {
            turn.leave_work(work);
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

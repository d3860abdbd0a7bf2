use std::{convert::Infallible, mem, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{Either, select},
};

use super::{
    acquire::attempt,
    error::Error,
    guard::Guard,
    inner::RedlockInner,
    report::{Action, Report},
    settings::LockSpec,
    status::{TIME_FOR_SLOW_NODES, inspect},
    subscriptions::{SubscriptionEvent, Subscriptions},
    timer::LazyTimer,
    wait_queue::{QueuePermit, QueueTicket},
};
use crate::{
    Observer, ResourceSet, Retry,
    events::LongWait,
    proto::{
        AttemptSchedule, Moment, Responses, WaitContext, WaitHistory, WaitPlan, mutant::Mutant,
    },
};

/// A call that waits until a lock is free.
pub(super) struct Waiter<'a> {
    pub(super) inner: &'a Arc<RedlockInner>,
    pub(super) spec: &'a LockSpec,
    pub(super) retry: Retry,
    /// The timeout of the call, and when it ends.
    pub(super) timeout: Option<(Duration, Moment)>,
}

impl Waiter<'_> {
    /// Waits until the lock is free, and acquires it. The caller may already have the `permit`. If it has also made an
    /// attempt with it, it passes the error as `failed`.
    ///
    /// Ends earlier if the timeout passes, or if too few nodes answer in all attempts that the retry policy allows.
    pub(super) async fn acquire(
        self,
        permit: Option<QueuePermit>,
        failed: Option<Error>,
    ) -> Result<Guard, Error> {
        let Self { inner, spec, .. } = self;
        let acquired = pin!(self.compete(permit, failed));
        let result = if let Some(started) = spec.trace.started() {
            // Boxed, so that a waiter needs less memory in programs without observers.
            match select(acquired, report_long_wait(inner, &spec.resources, started).boxed()).await
            {
                Either::Left((result, _)) => result,
                Either::Right((never, _)) => match never {},
            }
        } else {
            acquired.await
        };
        result.map_err(|last| match self.timeout {
            Some((timeout, deadline))
                if last.is_retryable()
                    && (matches!(last, Error::Contended(_)) || inner.now() >= deadline) =>
            {
                Error::TimedOut { resources: spec.named(), timeout, last: Box::new(last) }
            }
            _ => last,
        })
    }

    async fn compete(
        &self,
        permit: Option<QueuePermit>,
        mut failed: Option<Error>,
    ) -> Result<Guard, Error> {
        let Self { inner, spec, retry, timeout } = *self;
        let deadline = timeout.map(|(_, deadline)| deadline);
        let mut schedule = match timeout {
            None => AttemptSchedule::new(retry),
            Some((Duration::ZERO, _)) => {
                return match failed {
                    Some(error) => Err(error),
                    None => attempt(inner, spec, None, permit).boxed().await,
                };
            }
            Some((timeout, deadline)) => {
                // Reserve enough time before the deadline for healthy nodes to answer a final attempt.
                let last = inner.rtt.round_trip().saturating_mul(4).max(Duration::from_millis(2));
                let reserve = last.min(inner.node_timeout(spec.settings.ttl)).min(timeout / 2);
                AttemptSchedule::until(deadline, reserve, retry)
            }
        };
        if let Some(any_of) = &spec.any_of
            && let Some(guard) = any_of.guess(inner, spec, deadline).await
        {
            return Ok(guard);
        }
        let permit = match permit.map_or_else(|| inner.enter_queue(&spec.resources), Either::Left) {
            Either::Left(permit) => permit,
            Either::Right(ticket) => wait_in_queue(inner, spec, ticket, &mut schedule).await?,
        };
        let mut contender = Contender::new(permit.clone());
        contender.let_others_go_first(inner, spec, &mut schedule).await;
        let mut contended = None;
        loop {
            // The steps are boxed, so that a task in the queue needs little memory.
            let result = match (failed.take(), &spec.any_of) {
                (Some(error), _) => Err(error),
                (None, Some(any_of)) => {
                    let wait = any_of.wait(inner, spec, permit.clone(), retry, &mut schedule);
                    permit.watched(wait.boxed()).await
                }
                (None, None) => attempt(inner, spec, deadline, Some(permit.clone())).boxed().await,
            };
            let error = match result {
                Err(error) if should_retry(&error, &schedule) => error,
                result => return result,
            };
            let is_contended = matches!(error, Error::Contended(_));
            permit.state().outage = (!is_answered(&error)).then(|| Box::new(error.clone()));
            spec.trace.waits();
            if !permit.watched(contender.wait(inner, spec, &error, &mut schedule).boxed()).await {
                // If the deadline cut the last attempt short, the previous error is more informative.
                return Err(contended.filter(|_| schedule.is_over(inner.now())).unwrap_or(error));
            }
            contended = is_contended.then_some(error);
        }
    }
}

/// Regularly reports a long wait and the holder of the lock to observers.
async fn report_long_wait(
    inner: &Arc<RedlockInner>,
    resources: &ResourceSet,
    mut since: Moment,
) -> Infallible {
    let mut time = Duration::ZERO;
    loop {
        inner.runtime.sleep_until(since.after(LONG_WAIT)).await;
        time = time.saturating_add(LONG_WAIT);
        let status = inspect(inner, resources.first().clone(), TIME_FOR_SLOW_NODES).await.ok();
        let holder = status.as_ref().and_then(|status| status.token());
        let event = LongWait { resources, time, holder };
        inner.observers.notify(Observer::waiting_long, &event);
        since = inner.now();
    }
}

/// Whether a majority of the nodes answered, which means that the error is not an outage.
pub(super) fn is_answered(error: &Error) -> bool {
    match error {
        Error::Contended(report) => report.responses().is_answered(),
        // A majority that has granted the lock may have failed later, when it had to confirm the fencing token.
        Error::Unavailable(report) => {
            let responses = report.responses();
            let granted = responses.granted().len();
            responses.is_answered() && granted < responses.quorum().majority()
        }
        _ => false,
    }
}

fn should_retry(error: &Error, schedule: &AttemptSchedule) -> bool {
    // Retry even permanent errors if a majority answered earlier: a server was reconfigured during
    // the wait, and may be fixed again.
    error.is_retryable() || (schedule.was_answered() && matches!(error, Error::Unavailable(_)))
}

/// Waits behind other tasks of this process, and returns the permit.
async fn wait_in_queue(
    inner: &Arc<RedlockInner>,
    spec: &LockSpec,
    mut ticket: QueueTicket,
    schedule: &mut AttemptSchedule,
) -> Result<QueuePermit, Error> {
    // The end of the current retry pause. During an outage, a queued task sends no requests, but
    // still gives up when its own retry policy is exhausted.
    let mut pause = None;
    let (mut stall_check, mut is_stalled) = (inner.now().after(STALL_CHECK), false);
    loop {
        spec.trace.waits();
        let now = inner.now();
        let outage = ticket.outage();
        let mut gives_up = schedule.is_over(now);
        if outage.is_none() {
            schedule.answered();
            pause = None;
        } else if pause.is_none_or(|pause| pause <= now) {
            gives_up |= pause.is_some() && !schedule.unanswered();
            pause = Some(schedule.next(now, inner.random_u32()));
        }
        if gives_up {
            return Err(outage.unwrap_or_else(|| not_asked(inner, spec)));
        }
        let times = [pause, schedule.deadline()];
        let wakes_at = times.into_iter().flatten().fold(stall_check, Moment::min);
        let timer = LazyTimer::new(inner, wakes_at);
        if let Either::Left((Ok((permit, _)), _)) = select(&mut ticket.permit, timer).await {
            return Ok(permit);
        }
        let now = inner.now();
        if now < stall_check {
            continue;
        }
        // Require two checks in a row: just after a process pause, a healthy task also looks
        // stalled.
        let stalled = ticket.stalled_permit();
        let was_stalled = mem::replace(&mut is_stalled, stalled.is_some());
        let is_first = is_stalled && !was_stalled;
        // After a pause, the task with the permit may have to end its attempt, clean up and subscribe.
        let soon = inner.node_timeout(spec.settings.ttl).saturating_mul(3).max(SECOND_STALL_CHECK);
        stall_check = now.after(if is_first { soon } else { STALL_CHECK });
        if was_stalled && let Some(permit) = stalled {
            permit.pass_on();
        }
    }
}

/// Waits until a task of this process has released the lock, and returns its permit. A dropped guard releases its lock in
/// the background, which takes only a moment.
pub(super) async fn wait_for_release(
    inner: &Arc<RedlockInner>,
    spec: &LockSpec,
) -> Option<QueuePermit> {
    let mut ticket = match inner.enter_queue(&spec.resources) {
        Either::Left(permit) => return Some(permit),
        Either::Right(ticket) => ticket,
    };
    let timeout = LazyTimer::new(inner, inner.now().after(inner.node_timeout(spec.settings.ttl)));
    match select(&mut ticket.permit, timeout).await {
        Either::Left((permit, _)) => permit.ok().map(|(permit, _)| permit),
        Either::Right(_) => None,
    }
}

/// The error for a task that timed out in the local queue without sending any request.
pub(super) fn not_asked(inner: &RedlockInner, spec: &LockSpec) -> Error {
    let responses = Responses::not_asked(inner.quorum);
    let (action, resources) = (Action::Acquire, &spec.named());
    let report = Report::new(inner, action, resources, responses, Vec::new(), Duration::ZERO);
    Error::Contended(Box::new(report))
}

/// The task of this process that competes with other clients for a lock.
pub(super) struct Contender {
    pub(super) permit: QueuePermit,
    /// `None` until the first attempt has failed.
    subscriptions: Option<Subscriptions>,
    /// When the retry policy makes the next attempt.
    poll_at: Moment,
    pub(super) history: WaitHistory,
}

impl Contender {
    pub(super) fn new(permit: QueuePermit) -> Self {
        let mut subscriptions = permit.state().subscriptions.take();
        if let Some(subscriptions) = &mut subscriptions {
            subscriptions.discard();
        }
        let (poll_at, history) = (Moment::ORIGIN, WaitHistory::default());
        Self { permit, subscriptions, poll_at, history }
    }

    /// Delays the first attempt, so that other processes that were notified of the last release can
    /// try first.
    pub(super) async fn let_others_go_first(
        &mut self,
        inner: &RedlockInner,
        spec: &LockSpec,
        schedule: &mut AttemptSchedule,
    ) {
        let until = self.permit.state().yields_until;
        if until <= inner.now() {
            return;
        }
        spec.trace.waits();
        self.poll_at = schedule.next(inner.now(), inner.random_u32());
        self.permit.watched(inner.runtime.sleep_until(until.min(self.poll_at))).await;
    }

    /// Waits after an attempt that has failed with this error. Returns whether to try again.
    pub(super) async fn wait(
        &mut self,
        inner: &Arc<RedlockInner>,
        spec: &LockSpec,
        error: &Error,
        schedule: &mut AttemptSchedule,
    ) -> bool {
        let now = inner.now();
        if schedule.is_over(now) {
            return false;
        }
        if is_answered(error) {
            schedule.answered();
        } else if !matches!(error, Error::Contended(_)) && !schedule.unanswered() {
            return false;
        }
        if self.poll_at <= now {
            self.poll_at = schedule.next(now, inner.random_u32());
        }
        let poll_at = self.poll_at;
        let Error::Contended(report) = error else {
            // Nodes that do not answer send no notifications.
            self.permit.state().last_active = poll_at;
            inner.runtime.sleep_until(poll_at).await;
            return self.continues(inner, spec, schedule);
        };
        // If the process was paused during the attempt, the answers are old.
        let responses = &report.responses().older_by(now.since(report.deadline));
        // The client that has the lock will notify others when it releases it.
        self.permit.state().notification_owed = false;
        let enough = inner.quorum.blocking_minority();
        let subscriptions = match &mut self.subscriptions {
            Some(subscriptions) => subscriptions,
            none => {
                let subscriptions = none.insert(Subscriptions::new(inner, &spec.resources));
                let until = now.after(inner.node_timeout(spec.settings.ttl)).min(poll_at);
                subscriptions.connect(inner, enough, until).await;
                // Retry at once: the lock may have been released before the subscription began.
                if !subscriptions.connected.is_empty()
                    && !Mutant::SubscribesAfterLastAttempt.is_on()
                {
                    return true;
                }
                subscriptions
            }
        };
        if Mutant::NotificationDuringAttemptDropped.is_on() {
            subscriptions.discard();
        }
        let mut is_subscribed = subscriptions.connected.len() >= enough;
        let context = WaitContext {
            now,
            poll_at,
            subscribed: is_subscribed,
            last_attempt_at: schedule.latest(now).unwrap_or(Moment::at(Duration::MAX)),
            round_trip: inner.rtt.round_trip(),
            random: inner.random_u32(),
        };
        let mut plan = WaitPlan::after(responses, context, self.history);
        self.permit.state().last_active = plan.due();
        while plan.due() > inner.now() {
            let timer = LazyTimer::new(inner, plan.due());
            let Either::Left(((node, event), _)) = select(pin!(subscriptions.next()), timer).await
            else {
                break;
            };
            let (now, connected) = (inner.now(), subscriptions.connected.len() >= enough);
            match event {
                SubscriptionEvent::Notification(notification) => {
                    plan.notified(node, notification, now);
                }
                SubscriptionEvent::Connected if connected && !is_subscribed => {
                    plan.resubscribed(now);
                }
                SubscriptionEvent::Connected | SubscriptionEvent::Disconnected => {}
            }
            is_subscribed = connected;
        }
        self.history = plan.history();
        self.continues(inner, spec, schedule)
    }

    /// Returns whether there is time for another attempt. Also marks this task as active for the
    /// duration of that attempt, so that queued tasks do not consider it stalled.
    fn continues(&self, inner: &RedlockInner, spec: &LockSpec, schedule: &AttemptSchedule) -> bool {
        let now = inner.now();
        let node_timeout = inner.node_timeout(spec.settings.ttl);
        self.permit.state().last_active = now.after(node_timeout);
        !schedule.is_over(now)
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        if let Some(subscriptions) = self.subscriptions.take() {
            self.permit.leave_subscriptions(subscriptions);
        }
    }
}

const LONG_WAIT: Duration = Duration::from_secs(30);

/// How often the next task in a queue checks whether the task with the permit is stalled.
pub(super) const STALL_CHECK: Duration = Duration::from_secs(5);
const SECOND_STALL_CHECK: Duration = Duration::from_millis(500);

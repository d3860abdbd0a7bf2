use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use futures::{FutureExt, channel::oneshot};

use super::{
    release::{ReleaseSpec, RunningRelease},
    renewal::Key,
    settings::{LockSpec, ValidSettings},
};
use crate::{
    acquire::{AcquireTrace, QueuePermit},
    fanout::{LockId, RedlockInner},
    rules::{HeldLock, LateResponse, LockEnd, Loss, NodeSet, mutant::Mutant},
    runtime::{DropSignal, locked},
    types::{LossReason, Moment, NodeResponse, Token, Ttl},
};

/// The state of a held lock, shared by its guard, its loss signals and its background jobs.
pub(crate) struct GuardState {
    pub(crate) inner: Arc<RedlockInner>,
    pub(crate) id: Arc<LockId>,
    /// Each renewal uses the TTL of these settings.
    pub(crate) settings: ValidSettings,
    /// The end of the minimum hold time. An earlier release is delayed until then.
    keep_until: Moment,
    /// When the lock got its guard. From then on, its end is reported.
    pub(crate) observed_since: OnceLock<Moment>,
    pub(crate) is_end_reported: AtomicBool,
    state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) held: HeldLock,
    /// The TTL of the last extension that made the lock longer.
    pub(crate) ttl: Ttl,
    pub(crate) renew_at: Option<Moment>,
    /// Where the lock is in the [`RenewalQueue`](super::renewal::RenewalQueue).
    pub(crate) scheduled: Option<Key>,
    /// Wakes the tasks that wait for the end of the lock.
    end_signal: DropSignal,
    /// The wait queue's permit, which passes to the next task of this process when the lock ends.
    permit: Option<QueuePermit>,
}

impl GuardState {
    /// A lock that was requested at `started` and has been granted.
    pub(crate) fn new(
        inner: &Arc<RedlockInner>,
        id: &Arc<LockId>,
        held: HeldLock,
        spec: &LockSpec,
        started: Moment,
    ) -> Arc<Self> {
        let ValidSettings {
            ttl,
            renewal,
            mut hold_at_least,
            ..
        } = spec.settings;
        if Mutant::MinHoldIgnored.is_on() {
            hold_at_least = Duration::ZERO;
        }
        Arc::new(Self {
            inner: Arc::clone(inner),
            id: Arc::clone(id),
            settings: spec.settings,
            keep_until: started.after(hold_at_least),
            observed_since: OnceLock::new(),
            is_end_reported: AtomicBool::new(false),
            state: Mutex::new(State {
                held,
                ttl,
                renew_at: renewal.map(|renewal| renewal.next(started, id.token.hash_code())),
                scheduled: None,
                end_signal: DropSignal::default(),
                permit: None,
            }),
        })
    }

    /// Activates the lock for its new guard: reports it to observers and schedules its renewal.
    pub(crate) fn start(self: &Arc<Self>, trace: &AcquireTrace) {
        self.report_start(trace);
        let permit = self.state().permit.clone();
        let is_awaited = permit.is_some_and(|permit| permit.had_waiters());
        if self.settings.renewal.is_some() || self.inner.observers.is_enabled() || is_awaited {
            self.schedule();
        }
    }

    /// Keeps the permit until the lock ends.
    pub(crate) fn keep(self: &Arc<Self>, permit: QueuePermit) {
        self.state().permit = Some(permit.clone());
        permit.acquired(self);
    }

    /// Schedules the next renewal, if there is one, and the check whether the lock has ended. Does
    /// nothing before the lock is [started](Self::start).
    pub(crate) fn schedule(self: &Arc<Self>) {
        // Without a runtime, the end of the lock is noticed when the guard is used.
        if self.observed_since.get().is_some() && self.inner.background.start().is_ok() {
            self.inner.renewals.schedule(self, self.due());
        }
    }

    /// Locks the state. Never hold the returned guard across an `await`.
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Records an answer that arrived after the lock was granted.
    pub(crate) fn late_response(&self, node: usize, response: NodeResponse) -> LateResponse {
        if let Some(fence) = response.fence() {
            // This counter may be larger than the fence of this lock, and is the better hint for
            // the next one.
            self.inner.fences.seen(self.id.resources.first(), fence);
        }
        self.inner
            .warn_if_volatile(node, response, self.settings.ttl);
        self.state().held.late_response(node, response)
    }

    /// When the loss is reported if the lock is not extended.
    pub(crate) fn report_loss_at(&self) -> Moment {
        let valid_until = self.state().held.valid_until();
        if Mutant::LossNeverReported.is_on() {
            return Moment::at(Duration::MAX);
        }
        if Mutant::LossReportedLate.is_on() {
            return valid_until.after(self.settings.report_early * 4);
        }
        valid_until.before(self.settings.report_early)
    }

    /// How the lock has ended, if it has. Reads the clock, and marks an expired lock as lost.
    pub(crate) fn check_end(self: &Arc<Self>) -> Option<LockEnd> {
        let now = self.inner.now();
        let loss = self.state().held.expire(now, self.settings.report_early);
        if let Some(loss) = loss {
            self.mark_lost(loss);
        }
        self.end()
    }

    /// How the lock ended, if it has. Unlike `check_end`, this does not check the clock for expiry.
    pub(crate) fn end(&self) -> Option<LockEnd> {
        self.state().held.end()
    }

    /// Why the lock was lost, if it was. This does not check the clock for expiry.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        let LockEnd::Lost(reason) = self.end()? else {
            return None;
        };
        Some(reason)
    }

    /// Why the lock was lost, if it was. Reads the clock, and marks an expired lock as lost.
    pub(crate) fn check_loss(self: &Arc<Self>) -> Option<LossReason> {
        self.check_end().and_then(|_| self.loss())
    }

    /// Reports the loss, and releases the remaining keys when the grace has passed.
    pub(crate) fn mark_lost(self: &Arc<Self>, loss: Loss) -> LossReason {
        let permit = self.take_permit();
        if !loss.release.is_empty() {
            let grace = if Mutant::GraceCutShort.is_on() {
                Duration::ZERO
            } else {
                self.inner.settings.grace
            };
            // An expiry is reported a little early. The grace still counts from the end of the
            // validity.
            let (now, valid_until) = (self.inner.now(), self.state().held.valid_until());
            let is_early = !grace.is_zero() && valid_until <= now.after(self.settings.report_early);
            let ended = if is_early { now.max(valid_until) } else { now };
            let start = self.keep_until.max(ended.after(grace));
            // The release starts before the notification, because notified tasks may wait for it.
            self.inner
                .background
                .run(self.release_after(start, loss.release, permit));
        }
        if !Mutant::LossSignalWithheld.is_on() {
            self.notify_end(self.state());
        }
        loss.reason
    }

    /// Marks the lock as released. Returns the nodes to send the release to, or `None` if the lock
    /// had already ended.
    pub(crate) fn finish(&self, now: Moment) -> Option<NodeSet> {
        let mut state = self.state();
        // Observers see a release that comes too late as a loss.
        let nodes = match state.held.expire(now, Duration::ZERO) {
            Some(loss) => Some(loss.release),
            None => state.held.finish(),
        };
        self.notify_end(state);
        nodes
    }

    /// Detaches the lock, which stays held without this guard.
    pub(crate) fn detach(&self) {
        let mut state = self.state();
        if Mutant::DetachReportedAsLoss.is_on() {
            state.held.expire(Moment::at(Duration::MAX), Duration::ZERO);
        }
        state.held.detach();
        self.notify_end(state);
        drop(self.take_permit());
    }

    /// Records that a reset deleted `tokens` on `nodes`. Marks the lock as lost if that cost it its
    /// majority.
    pub(crate) fn tokens_removed(self: &Arc<Self>, tokens: &[Token], nodes: NodeSet) {
        if !tokens.contains(&self.id.token) {
            return;
        }
        let loss = self.state().held.tokens_removed(nodes);
        if let Some(loss) = loss {
            // The next task need not wait for the release of the remaining keys.
            drop(self.take_permit());
            self.mark_lost(loss);
        }
    }

    pub(crate) fn take_permit(&self) -> Option<QueuePermit> {
        self.state().permit.take()
    }

    /// When the request for the lock was sent.
    pub(crate) fn requested_at(&self) -> Moment {
        self.keep_until.before(self.settings.hold_at_least)
    }

    /// Whether the minimum hold time has yet to pass.
    pub(crate) fn is_kept(&self, now: Moment) -> bool {
        now < self.keep_until
    }

    /// Releases these nodes in the background, when the minimum hold time has passed.
    pub(crate) fn release_in_background(self: &Arc<Self>, nodes: NodeSet, now: Moment) {
        let permit = self.take_permit();
        if self.is_kept(now) {
            permit.iter().for_each(QueuePermit::kept);
            // If the program exits before the minimum hold time is over, the keys are left to
            // expire.
            self.inner
                .background
                .run(self.release_after(self.keep_until, nodes, permit));
        } else {
            let release = self.release_after(self.keep_until, nodes, permit);
            self.inner.background.release(&self.id, release.boxed());
        }
    }

    fn release_after(
        self: &Arc<Self>,
        start: Moment,
        nodes: NodeSet,
        permit: Option<QueuePermit>,
    ) -> impl Future<Output = ()> + Send + 'static + use<> {
        let mut spec = self.release_spec(nodes, start, permit);
        let (inner, id) = (Arc::clone(&self.inner), Arc::clone(&self.id));
        async move {
            spec.started = inner.now();
            if start > spec.started {
                inner.runtime.sleep_until(start).await;
                spec.started = inner.now();
            }
            RunningRelease::start(&inner, &id, spec)
                .complete(inner, id)
                .await;
        }
    }

    /// Builds the parameters for a release on these nodes that starts at `now`.
    pub(crate) fn release_spec(
        &self,
        nodes: NodeSet,
        now: Moment,
        permit: Option<QueuePermit>,
    ) -> ReleaseSpec {
        let expired_at = self.state().held.expired_everywhere_at();
        let node_timeout = self.inner.node_timeout(self.settings.ttl);
        ReleaseSpec {
            nodes,
            started: now,
            expired_at,
            node_timeout,
            permit,
        }
    }

    /// Returns a future that resolves when the lock ends, or `None` if it has already ended.
    pub(crate) fn subscribe_end(&self) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state();
        state
            .held
            .end()
            .is_none()
            .then(|| state.end_signal.subscribe())
    }

    /// Notifies waiting tasks and observers that the lock has ended. Unlocks the mutex first,
    /// because wakers can run arbitrary code.
    fn notify_end(&self, mut state: MutexGuard<'_, State>) {
        let (signal, scheduled) = (
            std::mem::take(&mut state.end_signal),
            state.scheduled.take(),
        );
        let (end, valid_until) = (state.held.end(), state.held.valid_until());
        drop(state);
        if let Some(key) = scheduled {
            self.inner.renewals.remove(key);
        }
        drop(signal);
        self.report_end(end, valid_until);
    }
}

//! Reports the progress of acquire calls and the life cycle of held locks to observers.

use std::sync::{
    Arc, Mutex, OnceLock, Weak,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

use crate::{
    events::{
        AcquireFailed, AcquireFailure, Acquired, Adopted, AttemptFinished, ExtendFailed,
        ExtendSource, Extended, HandedOn, KeyRestored, Lost, Observer, Released, WaitFinished,
        WaitStarted,
    },
    fanout::{LockId, RedlockInner},
    held::{GuardState, LockSpec},
    outcome::Error,
    rules::{Attempt, BlockedBy, Extension, LockEnd},
    runtime::locked,
    types::{Moment, ResourceSet},
};

/// Tracks one acquire call and its attempts. Dropping it before it has [finished](Self::finish)
/// reports the call as cancelled.
#[derive(Clone, Default)]
pub(crate) enum AcquireTrace {
    /// There are no observers.
    #[default]
    Off,
    Call(Arc<AcquireCall>),
    /// The trace of work that can outlive its call. It reports to the call that currently has the
    /// work.
    Relay(Arc<Mutex<Weak<AcquireCall>>>),
}

pub(crate) struct AcquireCall {
    inner: Arc<RedlockInner>,
    resources: ResourceSet,
    started: Moment,
    attempts: AtomicU32,
    waits_since: OnceLock<Moment>,
    is_finished: AtomicBool,
}

impl AcquireTrace {
    pub(crate) fn start(inner: &Arc<RedlockInner>, spec: &LockSpec) -> Self {
        if !inner.observers.is_enabled() {
            return Self::Off;
        }
        Self::Call(Arc::new(AcquireCall {
            inner: Arc::clone(inner),
            resources: spec.resources.clone(),
            started: inner.now(),
            attempts: AtomicU32::new(0),
            waits_since: OnceLock::new(),
            is_finished: AtomicBool::new(false),
        }))
    }

    /// Creates a relay that reports to this call.
    pub(crate) fn relay(&self) -> Self {
        self.call().map_or(Self::Off, |call| {
            Self::Relay(Arc::new(Arc::downgrade(&call).into()))
        })
    }

    /// Makes a relay report to another call.
    pub(crate) fn redirect(&self, to: &Self) {
        if let (Self::Relay(target), Self::Call(call)) = (self, to) {
            *locked(target) = Arc::downgrade(call);
        }
    }

    fn call(&self) -> Option<Arc<AcquireCall>> {
        match self {
            Self::Off => None,
            Self::Call(call) => Some(Arc::clone(call)),
            Self::Relay(target) => locked(target).upgrade(),
        }
    }

    /// When the call began. `None` without observers.
    pub(crate) fn started(&self) -> Option<Moment> {
        self.call().map(|call| call.started)
    }

    /// Reports that the call has started to wait, unless that has already been reported.
    pub(crate) fn waits(&self) {
        if let Some(call) = self.call()
            && call.waits_since.set(call.inner.now()).is_ok()
        {
            let event = WaitStarted {
                resources: &call.resources,
            };
            call.inner.observers.notify(Observer::wait_started, &event);
        }
    }

    /// Reports a finished attempt.
    pub(crate) fn attempted(
        &self,
        lock: &LockId,
        attempt: &Attempt,
        failure: Option<AcquireFailure>,
    ) {
        let Some(call) = self.call() else { return };
        let responses = attempt.responses();
        let is_contended = failure == Some(AcquireFailure::Contended);
        let event = AttemptFinished {
            resources: &lock.resources,
            token: lock.token.fingerprint(),
            number: call.attempts.fetch_add(1, Ordering::Relaxed) + 1,
            failure,
            holder: BlockedBy::of(responses).holder(),
            remaining: responses.majority_free_in().filter(|_| is_contended),
            responses,
            took: call.inner.now().since(attempt.started()),
        };
        call.inner
            .observers
            .notify(Observer::attempt_finished, &event);
    }

    /// Marks the call as finished, and reports its error, if any.
    pub(crate) fn finish(&self, error: Option<&Error>) {
        let Some(call) = self.call() else { return };
        call.is_finished.store(true, Ordering::Relaxed);
        if let Some(error) = error {
            call.failed(error.acquire_failure());
        }
    }
}

impl AcquireCall {
    fn failed(&self, reason: AcquireFailure) {
        let now = self.inner.now();
        self.wait_finished(now);
        let event = AcquireFailed {
            resources: &self.resources,
            reason,
            attempts: self.attempts.load(Ordering::Relaxed),
            waited: now.since(self.started),
        };
        self.inner
            .observers
            .notify(Observer::acquire_failed, &event);
    }

    fn wait_finished(&self, now: Moment) {
        if let Some(since) = self.waits_since.get() {
            let event = WaitFinished {
                resources: &self.resources,
                time: now.since(*since),
            };
            self.inner.observers.notify(Observer::wait_finished, &event);
        }
    }
}

impl Drop for AcquireCall {
    fn drop(&mut self) {
        if !*self.is_finished.get_mut() {
            self.failed(AcquireFailure::Cancelled);
        }
    }
}

impl GuardState {
    /// Reports that the lock has been acquired by this call, or adopted.
    pub(crate) fn report_start(&self, call: &AcquireTrace) {
        let inner = &self.inner;
        if !inner.observers.is_enabled() {
            // A loss is logged even now. The time of the request saves a clock reading.
            self.observed_since.get_or_init(|| self.requested_at());
            return;
        }
        let started = inner.now();
        let held = self.state().held.clone();
        let resources = &self.id.resources;
        let token = self.id.token.fingerprint();
        let validity = held.remaining(started);
        let fence = held.fence();
        if let Some(call) = call.call() {
            let attempts = call.attempts.load(Ordering::Relaxed);
            let waited = started.since(call.started);
            let event = Acquired {
                resources,
                token,
                attempts,
                waited,
                validity,
                fence,
            };
            call.wait_finished(started);
            inner.observers.notify(Observer::acquired, &event);
        } else {
            let event = Adopted {
                resources,
                token,
                validity,
                fence,
            };
            inner.observers.notify(Observer::adopted, &event);
        }
        self.observed_since.get_or_init(|| started);
    }

    /// Reports an extension. `new_end` is `None` if it failed, which leaves the expiry unchanged.
    pub(crate) fn report_extension(
        &self,
        extension: &Extension,
        by: ExtendSource,
        old_end: Moment,
        new_end: Option<Moment>,
    ) {
        if self.observed_since.get().is_none() || !self.inner.observers.is_enabled() {
            return;
        }
        let (resources, token) = (&self.id.resources, self.id.token.fingerprint());
        let (now, responses) = (self.inner.now(), extension.responses());
        let (observers, margin) = (&self.inner.observers, old_end.since(now));
        if let Some(validity) = new_end.map(|end| end.since(now)) {
            let event = Extended {
                resources,
                token,
                by,
                margin,
                validity,
                responses,
            };
            observers.notify(Observer::extended, &event);
        } else {
            let event = ExtendFailed {
                resources,
                token,
                by,
                margin,
                responses,
            };
            observers.notify(Observer::extend_failed, &event);
        }
    }

    /// Reports that a missing key was restored, if the lock is still held.
    pub(crate) fn report_restored_key(&self, node: usize) {
        if self.observed_since.get().is_some() && !self.is_end_reported.load(Ordering::Relaxed) {
            let (resources, token) = (&self.id.resources, self.id.token.fingerprint());
            let event = KeyRestored {
                resources,
                token,
                label: &self.inner.labels[node],
            };
            self.inner.observers.notify(Observer::key_restored, &event);
        }
    }

    /// Reports the end of the lock, at most once.
    pub(crate) fn report_end(&self, end: Option<LockEnd>, valid_until: Moment) {
        let (Some(started), Some(end)) = (self.observed_since.get(), end) else {
            return;
        };
        let is_wanted = matches!(end, LockEnd::Lost(_)) || self.inner.observers.is_enabled();
        if self.is_end_reported.swap(true, Ordering::Relaxed) || !is_wanted {
            return;
        }
        let now = self.inner.now();
        let (resources, token) = (&self.id.resources, self.id.token.fingerprint());
        let (held, margin) = (now.since(*started), valid_until.since(now));
        match end {
            LockEnd::Lost(reason) => {
                let lost = Lost {
                    resources,
                    token,
                    reason,
                    held,
                    margin,
                };
                self.inner.observers.notify(Observer::lost, &lost);
            }
            LockEnd::Released => {
                let event = Released {
                    resources,
                    token,
                    held,
                    margin,
                };
                self.inner.observers.notify(Observer::released, &event);
            }
            LockEnd::Detached => {
                let event = HandedOn {
                    resources,
                    token,
                    held,
                    margin,
                };
                self.inner.observers.notify(Observer::handed_on, &event);
            }
        }
    }
}

use std::{
    borrow::Cow,
    collections::HashMap,
    fmt, mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use redlock_core::{
    AcquireFailed, AcquireFailure, Acquired, AttemptFinished, ExtendFailed, Extended, Fingerprint,
    KeyRestored, LongWait, Lost, NodeFailed, Observer, ReleaseFinished, Released, Resource,
    ResourceSet, WaitFinished, WaitStarted, Warning, proto::Responses,
};
use tracing::{Span, debug, debug_span, info, trace, warn};

use crate::label_values;

/// Logs events and spans with the crate `tracing`, under the target `redlocks`.
///
/// A held lock is a span, `held`, and the events of the lock belong to it. Other events belong to the current span of
/// the caller.
///
/// | level | events |
/// |---|---|
/// | warn | lost locks, failing nodes, failed extensions, failed acquires unless another client held the lock, [warnings](redlock_core::Warning) |
/// | info | every 30 seconds of a wait, with the holder; a key that was restored on a node |
/// | debug | locks, extensions, releases, waits; the span |
/// | trace | each attempt, the answers to each release |
///
/// A node that is down fails every request. So repeated warnings are limited to one in ten seconds for each kind of
/// failure of a node, and for each reason for failed acquires. The others are logged at level debug. If several
/// extensions of a lock fail in a row, only the first is a warning.
///
/// Resource names are logged, but only the first 16 of a larger set. Tokens are logged as a fingerprint of 16
/// hexadecimal digits, which cannot release the lock.
#[derive(Debug, Default)]
pub struct TracingObserver {
    held: Mutex<HashMap<Fingerprint, HeldSpan>>,
    warnings: LogRateLimiter,
}

#[derive(Clone, Debug)]
struct HeldSpan {
    span: Span,
    /// Whether the last extension has failed.
    is_failing: bool,
}

impl TracingObserver {
    /// Creates an observer. Several redlocks can share it.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Locks the map of spans. Poisoning is ignored, because a panic cannot leave it inconsistent.
    ///
    /// While the map is locked, do not create, enter or drop a span: that runs code of the subscriber.
    fn held(&self) -> MutexGuard<'_, HashMap<Fingerprint, HeldSpan>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, event: &Acquired<'_>) -> Span {
        let (name, hash) = (name_of(event.resources), TokenHash(event.token));
        let span = debug_span!(target: "redlocks", "held", resource = &*name, token = %hash);
        let held = HeldSpan { span: span.clone(), is_failing: false };
        let previous = self.held().insert(event.token, held);
        drop(previous);
        span
    }

    /// The span of a lock, or a disabled span if there is none.
    fn span(&self, token: Fingerprint) -> Span {
        let held = self.held().get(&token).cloned();
        held.map_or_else(Span::none, |held| held.span)
    }

    fn end(&self, token: Fingerprint) -> Span {
        let held = self.held().remove(&token);
        held.map_or_else(Span::none, |held| held.span)
    }
}

/// The name of a single resource, or a list of the first names of a set.
fn name_of(resources: &ResourceSet) -> Cow<'_, str> {
    if let Some(only) = resources.only() {
        return Cow::Borrowed(only.as_str());
    }
    let names: Vec<&str> = resources.iter().take(MAX_NAMES).map(Resource::as_str).collect();
    Cow::Owned(match resources.len().saturating_sub(MAX_NAMES) {
        0 => format!("{names:?}"),
        more => format!("{names:?} and {more} more"),
    })
}

const MAX_NAMES: usize = 16;

/// Formats a fingerprint as 16 hexadecimal digits.
#[derive(derive_more::Display)]
#[display("{:016x}", _0.bits())]
struct TokenHash(Fingerprint);

/// Formats the number of nodes with each answer.
struct VoteCounts<'a>(&'a Responses);

impl fmt::Display for VoteCounts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (granted, nodes) = (self.0.granted().len(), self.0.quorum().nodes());
        let (refused, failed) = (self.0.refused().len(), self.0.failed().len());
        write!(f, "{granted} of {nodes} granted, {refused} refused, {failed} failed")
    }
}

/// Logs an event with its resources and the hash of its token.
macro_rules! log {
    ($level:ident, $event:ident, $message:literal $(, $($field:tt)+)?) => {{
        let (resource, token) = (&*name_of($event.resources), TokenHash($event.token));
        $level!(target: "redlocks", resource, %token, $($($field)+,)? $message);
    }};
}

#[deny(clippy::missing_trait_methods)]
impl Observer for TracingObserver {
    fn warned(&self, warning: &Warning) {
        warn!(target: "redlocks", "{warning}");
    }

    fn attempted(&self, event: &AttemptFinished<'_>) {
        let AttemptFinished { number, took, .. } = *event;
        let outcome = event.failure.map_or("granted", AcquireFailure::name);
        let (responses, holder) = (VoteCounts(event.responses), event.holder.map(TokenHash));
        let holder = holder.as_ref().map(tracing::field::display);
        let remaining = event.remaining.map(tracing::field::debug);
        log!(trace, event, "attempt", number, outcome, %responses, ?took, holder, remaining);
    }

    fn waiting(&self, event: &WaitStarted<'_>) {
        debug!(target: "redlocks", resource = &*name_of(event.resources), "waiting");
    }

    fn waiting_long(&self, event: &LongWait<'_>) {
        let (resource, time) = (&*name_of(event.resources), event.time);
        let holder = event.holder.map(|token| TokenHash(token.fingerprint()));
        let holder = holder.as_ref().map(tracing::field::display);
        let owner = event.holder.and_then(redlock_core::Token::owner);
        info!(target: "redlocks", resource, ?time, holder, owner, "still waiting");
    }

    fn waited(&self, event: &WaitFinished<'_>) {
        let (resource, time) = (&*name_of(event.resources), event.time);
        debug!(target: "redlocks", resource, ?time, "waited");
    }

    fn acquired(&self, event: &Acquired<'_>) {
        let Acquired { attempts, waited, validity, .. } = *event;
        let fence = event.fence.map(redlock_core::Fence::get);
        let _span = self.begin(event).entered();
        log!(debug, event, "acquired", attempts, ?waited, ?validity, fence);
    }

    fn gave_up(&self, event: &AcquireFailed<'_>) {
        let AcquireFailed { attempts, waited, .. } = *event;
        let (resource, reason) = (&*name_of(event.resources), event.reason.name());
        let is_expected =
            matches!(event.reason, AcquireFailure::Contended | AcquireFailure::Cancelled);
        if is_expected || !self.warnings.should_log("not acquired", reason, Instant::now()) {
            debug!(target: "redlocks", resource, reason, attempts, ?waited, "not acquired");
        } else {
            warn!(target: "redlocks", resource, reason, attempts, ?waited, "not acquired");
        }
    }

    fn adopted(&self, event: &Acquired<'_>) {
        let (validity, fence) = (event.validity, event.fence.map(redlock_core::Fence::get));
        self.begin(event).in_scope(|| log!(debug, event, "adopted", ?validity, fence));
    }

    fn extended(&self, event: &Extended<'_>) {
        let Extended { margin, validity, .. } = *event;
        let (by, responses) = (event.by.name(), VoteCounts(event.responses));
        self.held().entry(event.token).and_modify(|held| held.is_failing = false);
        self.span(event.token)
            .in_scope(|| log!(debug, event, "extended", by, ?margin, ?validity, %responses));
    }

    fn not_extended(&self, event: &ExtendFailed<'_>) {
        let (by, margin) = (event.by.name(), event.margin);
        let responses = VoteCounts(event.responses);
        let mark_failing = |held: &mut HeldSpan| mem::replace(&mut held.is_failing, true);
        let was_failing = self.held().get_mut(&event.token).is_some_and(mark_failing);
        let _span = self.span(event.token).entered();
        if was_failing {
            log!(debug, event, "not extended", by, ?margin, %responses);
        } else {
            log!(warn, event, "not extended", by, ?margin, %responses);
        }
    }

    fn healed(&self, event: &KeyRestored<'_>) {
        let node = event.label;
        self.span(event.token).in_scope(|| log!(info, event, "key restored", node));
    }

    fn lost(&self, event: &Lost<'_>) {
        let Lost { held, margin, .. } = *event;
        let reason = label_values::loss(event.reason);
        self.end(event.token).in_scope(|| log!(warn, event, "lost", reason, ?held, ?margin));
    }

    fn released(&self, event: &Released<'_>) {
        let Released { held, margin, .. } = *event;
        self.end(event.token).in_scope(|| log!(debug, event, "released", ?held, ?margin));
    }

    fn handed_on(&self, event: &Released<'_>) {
        let Released { held, margin, .. } = *event;
        self.end(event.token).in_scope(|| log!(debug, event, "detached", ?held, ?margin));
    }

    fn freed(&self, event: &ReleaseFinished<'_>) {
        let (outcome, responses) =
            (label_values::release(event.outcome), VoteCounts(event.responses));
        log!(trace, event, "release finished", outcome, %responses);
    }

    fn node_failed(&self, event: &NodeFailed<'_>) {
        let NodeFailed { resources, error, .. } = *event;
        let (resource, node) = (resources.map(name_of), error.label());
        let resource = resource.as_deref();
        let kind = label_values::failure(error.kind());
        if self.warnings.should_log(kind, node, Instant::now()) {
            warn!(target: "redlocks", resource, node, kind, %error, "node failed");
        } else {
            debug!(target: "redlocks", resource, node, kind, %error, "node failed");
        }
    }
}

/// Limits repeated warnings, so that a node that is down does not flood the log.
#[derive(Debug, Default)]
struct LogRateLimiter(Mutex<HashMap<&'static str, HashMap<String, Instant>>>);

impl LogRateLimiter {
    /// Returns whether to log an event about a subject: at most once in each [`INTERVAL`]. If so, a new interval
    /// starts now.
    fn should_log(&self, event: &'static str, subject: &str, now: Instant) -> bool {
        // Ignore poisoning: a panic cannot leave the map inconsistent.
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let logged = logged.entry(event).or_default();
        let is_due = logged.get(subject).is_none_or(|last| now >= *last + INTERVAL);
        if is_due {
            logged.insert(subject.to_owned(), now);
        }
        is_due
    }
}

const INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_logged_once_in_an_interval_for_each_subject() {
        let (limiter, start) = (LogRateLimiter::default(), Instant::now());
        let should_log = |event, subject, seconds| {
            limiter.should_log(event, subject, start + Duration::from_secs(seconds))
        };
        assert!(should_log("down", "a", 0));
        assert!(!should_log("down", "a", 9));
        assert!(should_log("down", "b", 9));
        assert!(should_log("late", "a", 9));
        assert!(should_log("down", "a", 10), "the interval starts with the logged event");
        assert!(!should_log("down", "a", 19));
        assert!(!should_log("late", "a", 0), "the clock may go back");
    }
}

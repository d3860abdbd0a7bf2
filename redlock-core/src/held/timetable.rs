//! Decides when the renewal task has to attend to a lock: to renew it, to check it after a restart,
//! or to report its loss.

use std::{sync::MutexGuard, time::Duration};

use super::{
    extend::Urgency,
    guard_state::{GuardState, RouteState, State},
    renewal::{RenewalKey, Route},
    restart_watch::Epoch,
};
use crate::types::Moment;

/// A lock's due times on one route. It holds the lock's mutex, so the times are consistent with each
/// other, and can't change until it is dropped.
pub(super) struct Timetable<'a> {
    lock: &'a GuardState,
    state: MutexGuard<'a, State>,
    route: Route,
}

impl<'a> Timetable<'a> {
    pub(super) fn new(lock: &'a GuardState, route: Route) -> Self {
        let state = lock.state();
        Self { lock, state, route }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.held.end().is_some()
    }

    /// Records the lock's position in the queue, and returns the previous one.
    pub(super) fn replace_key(&mut self, key: RenewalKey) -> Option<RenewalKey> {
        self.state.route_mut(self.route).scheduled.replace(key)
    }

    /// Returns when the lock next has to be renewed, checked or reported as lost.
    pub(super) fn due(&self, epoch: Epoch) -> Moment {
        let earlier = [self.state.progress_deadline, self.renew_at(epoch)];
        let earlier = earlier.into_iter().flatten();
        earlier.fold(self.expiry_due(), Moment::min)
    }

    /// Returns `false` if the lock is only queued in case of a restart. It then stays valid for as
    /// long as it would outside the queue, and its keys are left to expire.
    pub(super) fn reports_expiry(&self) -> bool {
        self.lock.settings.renewal.is_some() || (self.route == Route::Main && self.state.is_watched)
    }

    pub(super) fn expiry_due(&self) -> Moment {
        if self.reports_expiry() {
            self.state.report_loss_at(&self.lock.settings)
        } else {
            self.state.held.valid_until()
        }
    }

    pub(super) fn needs_renewal(&self, epoch: Epoch, now: Moment) -> bool {
        self.renew_at(epoch).is_some_and(|renew_at| renew_at <= now)
    }

    /// Returns the latest time a deferred renewal can start, leaving one node timeout for the
    /// renewal itself and another in reserve. A restart check can't be deferred.
    pub(super) fn latest_renewal(&self, epoch: Epoch) -> Moment {
        if self.route_state().checked < epoch {
            return Moment::ORIGIN;
        }
        let report_loss_at = self.state.report_loss_at(&self.lock.settings);
        report_loss_at.saturating_sub(self.node_timeout() * 2)
    }

    /// Records the start of a renewal, which is also the check for every restart up to `epoch`.
    pub(super) fn begin_renewal(&mut self, epoch: Epoch, now: Moment) -> Urgency {
        let urgency = if self.route_state().checked < epoch {
            Urgency::RestartCheck
        } else {
            Urgency::Routine
        };
        // Schedule a retry first, in case this renewal panics or its runtime shuts down. It is due
        // only after the node timeout, so that it does not start while this renewal is running.
        self.plan_retry(now.saturating_add(self.node_timeout()), 0);
        let route = self.state.route_mut(self.route);
        route.checked = route.checked.max(epoch);
        debug_assert!(self.renew_at(epoch) >= Some(now), "the lock is still due");
        urgency
    }

    /// Schedules the retry of a renewal or restart check that failed at `failed_at`.
    pub(super) fn plan_retry(&mut self, failed_at: Moment, jitter: u32) {
        let retry_at = match self.lock.settings.renewal {
            Some(schedule) => schedule.retry_after_failure(failed_at, jitter),
            None => failed_at.saturating_add(CHECK_RETRY_DELAY),
        };
        self.state.route_mut(self.route).renew_at = Some(retry_at);
    }

    /// Returns when the next renewal or restart check is due. The check doesn't depend on the
    /// planned time, because a renewal that was answered before the restart must not postpone it.
    fn renew_at(&self, epoch: Epoch) -> Option<Moment> {
        let route = self.route_state();
        if route.checked < epoch {
            Some(epoch.began())
        } else {
            route.renew_at
        }
    }

    fn route_state(&self) -> &RouteState {
        self.state.route(self.route)
    }

    fn node_timeout(&self) -> Duration {
        self.lock.nodes().node_timeout(self.lock.settings.ttl)
    }
}

/// How soon a lock without renewal retries a failed restart check.
const CHECK_RETRY_DELAY: Duration = Duration::from_millis(500);

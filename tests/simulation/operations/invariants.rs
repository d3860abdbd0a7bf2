//! The invariant checker for the randomized workload.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redlock_core::{Drift, Guard, LossReason, Moment, Resource, Token, Ttl};
use redlock_testkit::{MemoryNode, SimClient, SimRuntime};

use super::tracked_hold::{HoldEnd, LossListener, Reservation, TrackedHold};
use crate::harness::{CLOCK_ERROR, FreezeLog, Kind, Recorder, Settings, Violation};

/// Checks after every step that all clients' locks are consistent with each other and with the
/// nodes.
pub(crate) struct Invariants {
    sim: SimRuntime,
    recorder: Recorder,
    nodes: Vec<MemoryNode>,
    settings: Arc<Settings>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    holds: BTreeMap<u64, TrackedHold>,
    hold_count: u64,
    reservations: Vec<Reservation>,
    freezes: FreezeLog,
}

impl Invariants {
    pub(crate) fn new(
        recorder: &Recorder,
        nodes: &[MemoryNode],
        settings: &Arc<Settings>,
    ) -> Arc<Self> {
        let sim = recorder.sim().clone();
        let nodes = nodes.to_vec();
        let settings = Arc::clone(settings);
        Arc::new(Self {
            sim,
            recorder: recorder.clone(),
            nodes,
            settings,
            state: Mutex::default(),
        })
    }

    /// Allows frozen clients to report losses late.
    pub(crate) fn allow_freezes(&self, freezes: &FreezeLog) {
        self.state().freezes = freezes.clone();
    }

    /// Starts tracking a newly acquired lock and returns the hold's number.
    pub(crate) fn acquired(
        &self,
        client: &SimClient,
        client_number: usize,
        guard: &Guard,
        min_hold: Duration,
    ) -> u64 {
        let number = self.sim.without_stalls(|| {
            let mut state = self.state();
            state.hold_count += 1;
            let number = state.hold_count;
            let (client, acquired, lease) = (client.clone(), client.now(), guard.lease());
            let until = lease.valid_until().unwrap_or_default();
            let hold = TrackedHold {
                client,
                client_number,
                resource: lease.resource().clone(),
                token: lease.token().clone(),
                signal: guard.loss_signal(),
                started: until.saturating_sub(self.validity(lease.ttl())),
                acquired,
                min_hold,
                until,
                invalid_since: None,
                end: None,
                listener: LossListener::None,
                stalled: self.sim.stalled(),
            };
            state.holds.insert(number, hold);
            number
        });
        self.recorder.acquired(client_number, guard);
        self.check();
        number
    }

    /// Records that a task is now awaiting `lost()` on this hold.
    pub(crate) fn loss_listener_added(&self, number: u64) {
        if let Some(hold) = self.state().holds.get_mut(&number) {
            hold.listener = LossListener::Waiting;
        }
    }

    /// Records that the loss listener was notified. Returns whether the lock had already expired,
    /// which is only allowed if the process was paused.
    pub(crate) fn loss_reported(&self, number: u64, reason: Option<LossReason>) -> bool {
        let mut late = false;
        let violation = self.sim.without_stalls(|| {
            let mut state = self.state();
            let hold = state.holds.get_mut(&number)?;
            hold.listener = LossListener::Notified;
            let client = hold.client_number;
            let resource = &hold.resource;
            match (reason, hold.end) {
                (Some(_), Some(HoldEnd::Detached)) => {
                    return Some(Violation::new(
                        Kind::FalseLoss,
                        format!("client {client} detached {resource}, but a loss was reported"),
                    ));
                }
                (None, None) => {
                    return Some(Violation::new(
                        Kind::FalseLoss,
                        format!("`lost` returned while client {client} held {resource}"),
                    ));
                }
                (None, Some(_)) => return None,
                (Some(_), _) => {}
            }
            if hold.signal.is_valid() {
                return Some(Violation::new(
                    Kind::FalseLoss,
                    format!("client {client}'s loss of {resource} was reported too early"),
                ));
            }
            late = hold.until <= hold.client.now();
            self.recorder.saw("loss");
            None
        });
        self.recorder.report(violation);
        late
    }

    /// Records that the holder is about to release or detach the lock.
    pub(crate) fn ending(&self, number: u64, end: HoldEnd) {
        self.check();
        self.sim.without_stalls(|| {
            let mut state = self.state();
            let State {
                holds,
                reservations,
                ..
            } = &mut *state;
            let Some(hold) = holds.get_mut(&number) else {
                return;
            };
            // A lock that's already lost can't be detached.
            let detached = end == HoldEnd::Detached && hold.signal.is_valid();
            hold.end = Some(if detached { end } else { HoldEnd::Released });
            // The grace period only protects a holder that is unaware of having lost the lock.
            reservations.retain(|reservation| reservation.number != number);
            let min_hold = hold.min_hold.min(self.validity(ttl(self.settings.ttl)));
            if end == HoldEnd::Released && !min_hold.is_zero() && self.settings.checks_nodes {
                let until = hold.client.true_time(hold.started.saturating_add(min_hold));
                reservations.push(hold.reservation(number, until, "within the minimum hold time"));
            }
        });
    }

    /// Stops tracking a hold.
    pub(crate) fn ended(&self, number: u64) {
        self.check();
        let hold = self.state().holds.remove(&number);
        drop(hold);
    }

    /// Stops tracking all holds.
    pub(crate) fn end_all(&self) {
        let holds = std::mem::take(&mut self.state().holds);
        drop(holds);
    }

    /// Checks that it's safe to poll a `run` closure: no other client may hold the resource, and a
    /// quorum must keep the key for at least the drift allowance plus the grace period.
    pub(crate) fn body_polled(&self, client: usize, resource: &Resource, token: &Token) {
        self.recorder.saw("body polled");
        let Settings { stalls, grace, .. } = *self.settings;
        let kept_for = if stalls == 0.0 {
            let drift = Drift::default().allowance(ttl(self.settings.ttl));
            // Drifting clocks may use up the whole drift allowance.
            let drift = if self.settings.clock_error == 0.0 {
                drift
            } else {
                Duration::ZERO
            };
            self.reliable_grace() + drift
        } else if grace > self.settings.max_stall() {
            // Require no margin, because the client may have stalled since it read its clock.
            Duration::ZERO
        } else {
            return;
        };
        let violation = self.sim.without_stalls(|| {
            let state = self.state();
            let mut others = state.holds.values().filter(|hold| {
                hold.resource == *resource && hold.token != *token && hold.signal.is_valid()
            });
            if let Some(other) = others.next() {
                let other = other.client_number;
                return Some(Violation::new(
                    Kind::BodyOverlapsHolder,
                    format!("client {client} ran its closure while client {other} held {resource}"),
                ));
            }
            let until = self.sim.now().saturating_add(kept_for);
            let is_held = !self.settings.checks_nodes || self.is_kept(resource, token, until);
            (!is_held).then(|| {
                Violation::new(
                    Kind::BodyWithoutLock,
                    format!("client {client} ran its closure without the lock"),
                )
            })
        });
        self.recorder.report(violation);
    }

    pub(crate) fn check(&self) {
        let violation = self.sim.without_stalls(|| self.find_violation());
        self.recorder.report(violation);
    }

    fn find_violation(&self) -> Option<Violation> {
        if self.sim.steps() > MAX_STEPS {
            return Some(Violation::new(
                Kind::NoProgress,
                format!("the run did not finish within {MAX_STEPS} steps"),
            ));
        }
        let mut state = self.state();
        let State {
            holds,
            reservations,
            freezes,
            ..
        } = &mut *state;
        let now = self.sim.now();
        if !reservations.is_empty() {
            reservations.retain(|reservation| reservation.until > now);
        }
        for (&number, hold) in holds {
            let client = hold.client_number;
            let resource = &hold.resource;
            let remaining = hold.signal.remaining();
            if remaining.is_zero() {
                if hold.invalid_since.is_none() {
                    hold.invalid_since = Some(now);
                    reservations.extend(self.grace_after(number, hold, now));
                }
                if self.is_late(hold, freezes, now) {
                    return Some(Violation::new(
                        Kind::UnreportedLoss,
                        format!("client {client}'s loss of {resource} was not reported in time"),
                    ));
                }
                continue;
            }
            hold.until = hold.client.now().saturating_add(remaining);
            if hold.invalid_since.is_some() {
                // Another client may have held the lock in the meantime.
                return Some(Violation::new(
                    Kind::WrongValidity,
                    format!("client {client}'s lock on {resource} became valid again"),
                ));
            }
            if hold.until > hold.acquired.saturating_add(self.settings.max_hold) {
                return Some(Violation::new(
                    Kind::WrongValidity,
                    format!("client {client} holds {resource} for longer than `max_hold`"),
                ));
            }
            if let Some(reservation) = reservations.iter().find(|other| other.forbids(hold)) {
                let other = reservation.client_number;
                let reason = reservation.reason;
                return Some(Violation::new(
                    Kind::AcquiredTooEarly,
                    format!("client {client} holds {resource} {reason} of client {other}"),
                ));
            }
            if self.settings.checks_nodes && !self.is_kept_by_quorum(hold) {
                return Some(Violation::new(
                    Kind::ValidWithoutQuorum,
                    format!(
                        "client {client}'s lock on {resource} is valid for longer than a quorum of keys"
                    ),
                ));
            }
        }
        None
    }

    /// Returns whether a quorum keeps the key through the lock's validity and grace period.
    fn is_kept_by_quorum(&self, hold: &TrackedHold) -> bool {
        let until = hold
            .client
            .true_time(hold.until)
            .saturating_add(self.reliable_grace());
        self.is_kept(&hold.resource, &hold.token, until)
    }

    fn is_kept(&self, resource: &Resource, token: &Token, until: Moment) -> bool {
        let keeps = |node: &&MemoryNode| {
            node.key_expiry(resource, token)
                .is_some_and(|end| end >= until)
        };
        self.nodes.iter().filter(keeps).count() > self.nodes.len() / 2
    }

    /// Returns the grace period that follows a lost lock, during which no other client may hold it.
    fn grace_after(&self, number: u64, hold: &TrackedHold, now: Moment) -> Option<Reservation> {
        if hold.end.is_some() || self.settings.grace.is_zero() || !self.settings.checks_nodes {
            return None;
        }
        let until = now
            .min(hold.client.true_time(hold.until))
            .saturating_add(self.reliable_grace());
        Some(hold.reservation(number, until, "within the grace period"))
    }

    /// Returns how long the grace period lasts, in true time, on the fastest possible node clock.
    fn reliable_grace(&self) -> Duration {
        if self.settings.clock_error == 0.0 {
            return self.settings.grace;
        }
        self.settings.grace.mul_f64(1.0 - 2.1 * CLOCK_ERROR)
    }

    /// Returns whether an invalid lock's loss should have been reported by now.
    fn is_late(&self, hold: &TrackedHold, freezes: &FreezeLog, now: Moment) -> bool {
        let Some(invalid_since) = hold.invalid_since else {
            return false;
        };
        if hold.listener != LossListener::Waiting || hold.end.is_some() {
            return false;
        }
        let until = hold.client.true_time(hold.until);
        let due = invalid_since.min(until.max(hold.client.true_time(hold.acquired)));
        let paused = freezes.frozen(hold.client_number, due.saturating_sub(LOSS_LEAD_TIME), now)
            + (self.sim.stalled() - hold.stalled)
            + self.settings.step_time * MAX_WAKEUP_STEPS;
        now.duration_since(due) > paused
    }

    fn validity(&self, ttl: Ttl) -> Duration {
        Drift::default().validity(ttl)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn ttl(ttl: Duration) -> Ttl {
    Ttl::new(ttl).expect("settings should be valid")
}

/// Far more steps than any run needs.
const MAX_STEPS: u64 = 1_000_000;

/// How far ahead of expiry a loss is reported.
const LOSS_LEAD_TIME: Duration = Duration::from_millis(2);

/// How many other tasks may be polled before the notified task runs.
const MAX_WAKEUP_STEPS: u32 = 60;

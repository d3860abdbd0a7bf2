//! The mutual exclusion checker, which detects excess holders and acquisitions within another
//! holder's promised validity.

use std::collections::BTreeMap;

use redlock_core::{Guard, LossReason, LossSignal, Moment, Token};

use super::{CLOCK_ERROR, Kind, Violation};

/// How a holder shares a resource with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Exclusive,
    /// One permit from a semaphore with the given capacity.
    Permit(usize),
    Read,
    Write,
}

/// A guard held by a task or process.
pub(super) struct Hold {
    holder: usize,
    access: Access,
    token: Token,
    signal: LossSignal,
    /// The resource stays held until this time, even without the guard.
    kept_until: Moment,
    /// The latest expiry that `remaining` has reported. The holder may rely on it even after a
    /// loss.
    promised_until: Moment,
}

/// The holders of each resource, according to their guards.
#[derive(Default)]
pub(super) struct Holders {
    holds: BTreeMap<String, Vec<Hold>>,
    /// Whether nodes can lose data, which can cost a lock its quorum within its promised validity.
    pub(super) allow_data_loss: bool,
}

impl Hold {
    pub(super) fn new(holder: usize, guard: &Guard, access: Access, kept_until: Moment) -> Self {
        Self {
            holder,
            access,
            token: guard.token().clone(),
            signal: guard.loss_signal(),
            kept_until,
            promised_until: Moment::ORIGIN,
        }
    }

    fn is_held(&self, now: Moment) -> bool {
        self.signal.is_valid() || now < self.kept_until
    }

    /// Returns the loss reason if the lock was lost and its promised validity hasn't yet elapsed.
    fn early_loss(&self, now: Moment) -> Option<LossReason> {
        // `reason` mutates a lock that has expired unnoticed, so only call it before expiry.
        let has_ended_early = !self.signal.is_valid() && now < self.promised_until;
        has_ended_early.then(|| self.signal.reason())?
    }
}

impl Holders {
    pub(super) fn remove(&mut self, holder: usize) {
        for holds in self.holds.values_mut() {
            holds.retain(|hold| hold.holder != holder);
        }
    }

    /// Records each guard's currently promised validity and discards finished holds.
    pub(super) fn record_promises(&mut self, now: Moment) {
        self.holds.retain(|_, holds| {
            for hold in holds.iter_mut() {
                // The holder's clock may be fast.
                let remaining = hold.signal.remaining().mul_f64(1.0 - CLOCK_ERROR);
                hold.promised_until = hold.promised_until.max(now.saturating_add(remaining));
            }
            holds.retain(|hold| hold.is_held(now) || hold.early_loss(now).is_some());
            !holds.is_empty()
        });
    }

    /// Waives the promised validity, since a holder that releases a lost lock no longer relies on
    /// it.
    pub(super) fn give_up(&mut self, token: &Token) {
        for hold in self.holds.values_mut().flatten() {
            if hold.token == *token {
                hold.promised_until = Moment::ORIGIN;
            }
        }
    }

    /// Adds a hold and returns a violation if it conflicts with the others. Checking on acquisition
    /// is sufficient because an invalid guard never becomes valid again.
    pub(super) fn add(&mut self, name: &str, hold: Hold, now: Moment) -> Option<Violation> {
        let is_promised = |hold: &Hold| match hold.early_loss(now) {
            Some(LossReason::QuorumLost) => !self.allow_data_loss,
            reason => reason.is_some(),
        };
        let holds = self.holds.entry(name.to_owned()).or_default();
        holds.push(hold);
        holds.retain(|hold| hold.is_held(now) || is_promised(hold));
        let held: Vec<_> = holds.iter().filter(|hold| hold.is_held(now)).collect();
        if let Some(message) = conflict(name, &held) {
            return Some(Violation::new(Kind::TooManyHolders, message));
        }
        let message = conflict(name, &Vec::from_iter(&*holds))?;
        let message = format!("{message}, within the promised validity of a lost lock");
        Some(Violation::new(Kind::AcquiredTooEarly, message))
    }
}

/// Describes the conflict between these holds, if there is one.
fn conflict(name: &str, holds: &[&Hold]) -> Option<String> {
    let count = holds.len();
    let conflict = holds.iter().find_map(|hold| match hold.access {
        Access::Exclusive if count > 1 => Some("at the same time".to_owned()),
        Access::Write if count > 1 => Some("at the same time as a writer".to_owned()),
        Access::Permit(permits) if count > permits => Some(format!("with {permits} permits")),
        _ => None,
    })?;
    let holders: Vec<_> = holds.iter().map(|hold| hold.holder).collect();
    Some(format!("{holders:?} hold {name} {conflict}"))
}

#[test]
fn only_excess_holders_are_violations() {
    use Access::{Exclusive, Permit, Read, Write};

    use super::{Fleet, MS};

    let cases: [&[Access]; 4] = [
        &[Exclusive; 2],
        &[Permit(2); 3],
        &[Read, Read, Write],
        &[Write, Read],
    ];
    for accesses in cases {
        let fleet = Fleet::new(1, MS);
        let guard = fleet.acquire(fleet.process().lock("r"));
        let mut holders = Holders::default();
        let first_conflict = accesses.iter().position(|&access| {
            let hold = Hold::new(0, &guard, access, Moment::ORIGIN);
            holders.add("r", hold, fleet.sim.now()).is_some()
        });
        assert_eq!(first_conflict, Some(accesses.len() - 1), "{accesses:?}");
    }
}

#[test]
fn acquiring_within_promised_validity_is_a_violation() {
    use super::{Fleet, MS, SECOND};

    for (delay, expected) in [(SECOND, Some(Kind::AcquiredTooEarly)), (10 * SECOND, None)] {
        let fleet = Fleet::new(1, MS);
        let mut holders = Holders::default();
        let hold = |guard| Hold::new(0, guard, Access::Exclusive, Moment::ORIGIN);
        let redlock = fleet.process();
        let first = fleet.acquire(redlock.lock("r"));
        holders.add("r", hold(&first), fleet.sim.now());
        holders.record_promises(fleet.sim.now());
        let _reset = fleet.sim.block_on(redlock.reset("r")).unwrap();
        fleet.sim.advance(delay);
        let second = fleet.acquire(fleet.process().lock("r"));
        let violation = holders.add("r", hold(&second), fleet.sim.now());
        assert_eq!(violation.map(|violation| violation.kind), expected);
    }
}

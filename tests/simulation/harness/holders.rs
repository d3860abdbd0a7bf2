//! The checks for too many holders, and for a holder that comes before the promised end of another.

use std::collections::BTreeMap;

use redlock_core::{Guard, LossReason, LossSignal, Moment, Token};

use super::{CLOCK_ERROR, Kind, Violation};

/// How a holder shares a resource with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Exclusive,
    /// One of this many permits.
    Permit(usize),
    Read,
    Write,
}

/// One guard of a task or a process.
pub(super) struct Hold {
    holder: usize,
    access: Access,
    token: Token,
    signal: LossSignal,
    /// The resource is held until then even without the guard.
    kept_until: Moment,
    /// The latest end that `remaining` has reported. The holder may rely on it after a loss.
    promised_until: Moment,
}

/// The holders of each resource, according to their guards.
#[derive(Default)]
pub(super) struct Holders {
    holds: BTreeMap<String, Vec<Hold>>,
    /// If nodes lose their data, a lock can lose its majority before the promised end.
    pub(super) nodes_lose_data: bool,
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

    /// Why the lock was lost, if it has ended that way before its promised end.
    fn early_loss(&self, now: Moment) -> Option<LossReason> {
        // `reason` would change a lock that has expired unnoticed, but this one has not expired.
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

    /// Records what each guard promises now, and forgets the holds that have ended.
    pub(super) fn note_promises(&mut self, now: Moment) {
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

    /// A holder that releases a lost lock no longer relies on it.
    pub(super) fn give_up(&mut self, token: &Token) {
        for hold in self.holds.values_mut().flatten() {
            if hold.token == *token {
                hold.promised_until = Moment::ORIGIN;
            }
        }
    }

    /// Adds a hold, and returns a violation if there are now too many. Checking here is enough,
    /// because an invalid guard never becomes valid again.
    pub(super) fn add(&mut self, name: &str, hold: Hold, now: Moment) -> Option<Violation> {
        let is_promised = |hold: &Hold| match hold.early_loss(now) {
            Some(LossReason::QuorumLost) => !self.nodes_lose_data,
            reason => reason.is_some(),
        };
        let holds = self.holds.entry(name.to_owned()).or_default();
        holds.push(hold);
        holds.retain(|hold| hold.is_held(now) || is_promised(hold));
        let held: Vec<_> = holds.iter().filter(|hold| hold.is_held(now)).collect();
        if let Some(message) = excess(name, &held) {
            return Some(Violation::new(Kind::TooManyHolders, message));
        }
        let message = excess(name, &Vec::from_iter(&*holds))?;
        let message = format!("{message}, before the promised end of a lost lock");
        Some(Violation::new(Kind::AcquiredTooEarly, message))
    }
}

/// Describes these holds if they exclude each other.
fn excess(name: &str, holds: &[&Hold]) -> Option<String> {
    let count = holds.len();
    let excess = holds.iter().find_map(|hold| match hold.access {
        Access::Exclusive if count > 1 => Some("at the same time".to_owned()),
        Access::Write if count > 1 => Some("at the same time as a writer".to_owned()),
        Access::Permit(permits) if count > permits => Some(format!("with {permits} permits")),
        _ => None,
    })?;
    let holders: Vec<_> = holds.iter().map(|hold| hold.holder).collect();
    Some(format!("{holders:?} hold {name} {excess}"))
}

#[test]
fn only_surplus_holders_are_violations() {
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
        let first_surplus = accesses.iter().position(|&access| {
            let hold = Hold::new(0, &guard, access, Moment::ORIGIN);
            holders.add("r", hold, fleet.sim.now()).is_some()
        });
        assert_eq!(first_surplus, Some(accesses.len() - 1), "{accesses:?}");
    }
}

#[test]
fn a_holder_before_the_promised_end_of_a_lost_lock_is_a_violation() {
    use super::{Fleet, MS, SECOND};

    for (pause, expected) in [(SECOND, Some(Kind::AcquiredTooEarly)), (10 * SECOND, None)] {
        let fleet = Fleet::new(1, MS);
        let mut holders = Holders::default();
        let hold = |guard| Hold::new(0, guard, Access::Exclusive, Moment::ORIGIN);
        let redlock = fleet.process();
        let first = fleet.acquire(redlock.lock("r"));
        holders.add("r", hold(&first), fleet.sim.now());
        holders.note_promises(fleet.sim.now());
        let _reset = fleet.sim.block_on(redlock.reset("r")).unwrap();
        fleet.sim.advance(pause);
        let second = fleet.acquire(fleet.process().lock("r"));
        let violation = holders.add("r", hold(&second), fleet.sim.now());
        assert_eq!(violation.map(|violation| violation.kind), expected);
    }
}

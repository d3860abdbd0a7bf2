//! The check for too many holders.

use std::collections::BTreeMap;

use redlock_core::{LossSignal, Moment};

use super::{Kind, Violation};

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
    pub(super) holder: usize,
    pub(super) access: Access,
    pub(super) signal: LossSignal,
    /// The resource is held until then even without the guard.
    pub(super) kept_until: Moment,
}

/// The holders of each resource, according to their guards.
#[derive(Default)]
pub(super) struct Holders(BTreeMap<String, Vec<Hold>>);

impl Holders {
    pub(super) fn remove(&mut self, holder: usize) {
        for holds in self.0.values_mut() {
            holds.retain(|hold| hold.holder != holder);
        }
    }

    /// Adds a hold, and returns a violation if there are now too many. Checking here is enough,
    /// because an invalid guard never becomes valid again.
    pub(super) fn add(&mut self, name: &str, hold: Hold, now: Moment) -> Option<Violation> {
        let holds = self.0.entry(name.to_owned()).or_default();
        holds.push(hold);
        holds.retain(|hold| hold.signal.is_valid() || now < hold.kept_until);
        let count = holds.len();
        let excess = holds.iter().find_map(|hold| match hold.access {
            Access::Exclusive if count > 1 => Some("at the same time".to_owned()),
            Access::Write if count > 1 => Some("at the same time as a writer".to_owned()),
            Access::Permit(permits) if count > permits => Some(format!("with {permits} permits")),
            _ => None,
        })?;
        let holders: Vec<_> = holds.iter().map(|hold| hold.holder).collect();
        let message = format!("{holders:?} hold {name} {excess}");
        Some(Violation::new(Kind::TooManyHolders, message))
    }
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
            let hold = Hold {
                holder: 0,
                access,
                signal: guard.loss(),
                kept_until: Moment::ORIGIN,
            };
            holders.add("r", hold, fleet.sim.now()).is_some()
        });
        assert_eq!(first_surplus, Some(accesses.len() - 1), "{accesses:?}");
    }
}

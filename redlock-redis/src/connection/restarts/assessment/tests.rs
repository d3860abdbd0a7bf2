//! Checks every change between two layouts of a cluster with three slots and four processes.

use super::*;
use crate::connection::restarts::Heartbeats;

const OLD: Duration = Duration::from_secs(3600);

/// The process that owns each slot.
type Layout = [u16; 3];

fn layouts() -> impl Iterator<Item = Layout> {
    (0..64).map(|digits| [digits % 4, digits / 4 % 4, digits / 16])
}

/// Describes `layout` as a handshake would. `port` locates a process, and `hidden` replaces the
/// identity of one.
fn handshake(layout: Layout, port: fn(u16) -> u16, hidden: Option<(u16, Identity)>) -> ServerInfo {
    let mut server = ServerInfo::default();
    for process in (0..4).filter(|process| layout.contains(process)) {
        let slots = (0..3).filter(|slot| layout[usize::from(*slot)] == process);
        let identity = match hidden {
            Some((hidden, identity)) if hidden == process => identity,
            _ => Identity::Known {
                id: ServerId::new(process.into()),
                min_age: OLD,
            },
        };
        server.masters.push(MasterInfo {
            address: Some(Address {
                host: String::new(),
                port: port(process),
            }),
            slots: slots.map(|slot| slot..=slot).collect(),
            identity,
        });
    }
    server
}

/// Every way in which at most one master can fail to identify itself.
fn concealments() -> impl Iterator<Item = Option<(u16, Identity)>> {
    let anonymous = Identity::Anonymous { min_age: OLD };
    let identities = [anonymous, Identity::Unavailable, Identity::Unresponsive];
    let hide = move |process| identities.map(|identity| Some((process, identity)));
    (0..4).flat_map(hide).chain([None])
}

/// What a client has concluded after it has seen `before`, and then `after` twice. The first look
/// at `after` misses the `hidden` master.
struct Outcome {
    is_paused: [bool; 3],
    is_checked: bool,
    is_reported: bool,
}

fn observe(
    before: Layout,
    after: Layout,
    port: fn(u16) -> u16,
    hidden: Option<(u16, Identity)>,
) -> Outcome {
    let mut outcome = Outcome {
        is_paused: [false; 3],
        is_checked: false,
        is_reported: false,
    };
    let mut known = Vec::new();
    for (layout, hidden) in [(before, None), (after, hidden), (after, None)] {
        let mut server = handshake(layout, port, hidden);
        server.is_repeat = !known.is_empty();
        let assessment = assess(&known, &server, false);
        outcome.is_checked |= assessment.needs_check;
        outcome.is_reported |= assessment.has_restarted;
        known.clear();
        for Verdict { master, pause, .. } in assessment.verdicts {
            for (slot, is_paused) in (0..).zip(&mut outcome.is_paused) {
                *is_paused |= master.slots.contains(slot) && pause >= HEAD_START;
            }
            known.push(master);
        }
    }
    outcome
}

fn for_each_change(mut check: impl FnMut(Layout, Layout, Option<(u16, Identity)>, Outcome)) {
    // Either every process has its own address, as in a failover, or two share one, as in a
    // restart.
    let ports: [fn(u16) -> u16; 2] = [|process| process, |process| process.min(2)];
    for before in layouts() {
        for after in layouts() {
            for (port, hidden) in ports
                .into_iter()
                .flat_map(|it| concealments().map(move |hidden| (it, hidden)))
            {
                let has_clash =
                    |layout: Layout| port(3) == 2 && layout.contains(&2) && layout.contains(&3);
                if !has_clash(before) && !has_clash(after) {
                    check(before, after, hidden, observe(before, after, port, hidden));
                }
            }
        }
    }
}

#[test]
fn slots_that_pass_to_a_new_process_are_paused_and_checked() {
    for_each_change(|before, after, hidden, outcome| {
        let is_new = |process: &u16| !before.contains(process);
        let has_vanished = before.iter().any(|process| !after.contains(process));
        if !has_vanished || !after.iter().any(is_new) {
            return;
        }
        let case = format!("{before:?} to {after:?}, hiding {hidden:?}");
        assert!(outcome.is_checked && outcome.is_reported, "{case}");
        for (slot, process) in after.iter().enumerate() {
            // One of several new processes may have been added, if its slots come from a survivor.
            let is_only_new = after.iter().all(|other| other == process || !is_new(other));
            // While a successor hides its ID, its predecessor looks like a survivor too.
            let is_disguised = hidden.is_some_and(|(hidden, _)| is_new(&hidden));
            let is_orphaned = !after.contains(&before[slot]) && !is_disguised;
            if !is_new(process) || is_only_new || is_orphaned {
                let is_paused = outcome.is_paused[slot];
                assert_eq!(is_paused, is_new(process), "slot {slot}: {case}");
            }
        }
    });
}

#[test]
fn resharding_is_not_mistaken_for_a_restart() {
    for_each_change(|before, after, hidden, outcome| {
        let has_new = after.iter().any(|process| !before.contains(process));
        if has_new && before.iter().any(|process| !after.contains(process)) {
            return;
        }
        let case = format!("{before:?} to {after:?}, hiding {hidden:?}");
        assert!(!outcome.is_reported, "{case}");
        for (process, is_paused) in after.iter().zip(outcome.is_paused) {
            // A master that is hidden at first sight may have just come back.
            let is_suspect = !before.contains(process) && hidden.is_some_and(|it| it.0 == *process);
            assert!(is_suspect || !is_paused, "{case}");
        }
        assert!(has_new || !outcome.is_checked, "{case}");
    });
}

#[test]
fn heartbeats_never_stop_once_a_server_has_identified_itself() {
    let anonymous = Identity::Anonymous { min_age: OLD };
    let hidden = handshake([0; 3], |port| port, Some((0, anonymous)));
    assert_eq!(Heartbeats::Untried.after(&hidden), Heartbeats::Off);
    for (layout, hidden) in layouts().flat_map(|it| concealments().map(move |hidden| (it, hidden)))
    {
        let server = handshake(layout, |port| port, hidden);
        assert_eq!(Heartbeats::On.after(&server), Heartbeats::On);
        if server.identities().any(|identity| identity.id().is_some()) {
            assert_eq!(Heartbeats::Off.after(&server), Heartbeats::On);
            assert_eq!(Heartbeats::Untried.after(&server), Heartbeats::On);
        }
    }
}

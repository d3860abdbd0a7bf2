//! Verifies that the checker accepts valid histories and reports each kind of anomaly, using
//! handwritten and randomly generated histories.

use std::{cell::Cell, time::Duration};

use proptest::prelude::*;
use redlock_core::{Moment, Token, Ttl};
use redlock_testkit::{MemoryNode, NodeExt, SimRuntime};

use super::*;

fn at(millis: u64) -> Moment {
    Moment::from_duration(Duration::from_millis(millis))
}

fn resource() -> Resource {
    Resource::new("r").unwrap()
}

fn history() -> (History, SimRuntime) {
    let sim = SimRuntime::new(0);
    (History::new(sim.to_runtime()), sim)
}

fn hold(client: &str, from: u64, to: u64) -> Hold {
    Hold::new(client, resource(), at(from), at(to))
}

fn hold_anomalies(holds: impl IntoIterator<Item = Hold>) -> Vec<String> {
    let (history, _) = history();
    for hold in holds {
        history.add_hold(hold);
    }
    history.check().iter().map(ToString::to_string).collect()
}

#[test]
fn consecutive_holds_are_allowed() {
    assert!(hold_anomalies([hold("b", 20, 30), hold("a", 0, 10), hold("a", 11, 19)]).is_empty());
    let other = Hold::new("b", Resource::new("other").unwrap(), at(5), at(15));
    assert!(
        hold_anomalies([hold("a", 0, 10), other]).is_empty(),
        "holds on different resources should not conflict"
    );
}

#[test]
fn overlapping_holds_are_reported() {
    let overlap = |at| format!(r#"a and b both held "r" at {at}ms"#);
    assert_eq!(
        hold_anomalies([hold("a", 0, 10), hold("b", 9, 20)]),
        [overlap(9)]
    );
    assert_eq!(
        hold_anomalies([hold("a", 0, 10), hold("b", 10, 20)]),
        [overlap(10)]
    );
    assert_eq!(
        hold_anomalies([hold("b", 3, 4), hold("a", 0, 10)]),
        [overlap(3)]
    );
    // A long hold is compared with all later holds, not just the next one.
    let found = hold_anomalies([hold("a", 0, 100), hold("c", 10, 20), hold("b", 50, 60)]);
    assert_eq!(found.len(), 2);
    assert_eq!(found[1], overlap(50));
}

#[test]
fn hold_ends_at_its_last_confirmation() {
    let (history, sim) = history();
    let valid = Cell::new(true);
    let first = history.begin("a", &resource(), || valid.get()).unwrap();
    sim.advance(Duration::from_millis(10));
    assert!(first.confirm(|| valid.get()));
    valid.set(false);
    sim.advance(Duration::from_millis(10));
    assert!(!first.confirm(|| valid.get()));
    assert!(history.begin("c", &resource(), || false).is_none());
    // The first hold ends at its last confirmation, so it does not overlap with this one.
    let second = history.begin("b", &resource(), || true).unwrap();
    assert!(history.check().is_empty());
    assert_eq!(history.holds(), 2);

    drop((first, second));
    let third = history.begin("c", &resource(), || true);
    drop(third);
    assert_eq!(history.check().len(), 1, "b and c should overlap");
}

#[test]
fn non_increasing_fence_is_reported() {
    let fenced = |fences: [u64; 3]| {
        let holds = [hold("a", 0, 10), hold("b", 11, 20), hold("a", 21, 30)];
        hold_anomalies(
            holds
                .into_iter()
                .zip(fences)
                .map(|(hold, fence)| hold.fenced(fence)),
        )
    };
    assert!(fenced([1, 2, 3]).is_empty());
    assert!(
        fenced([1, 5, 9]).is_empty(),
        "gaps between fences should be allowed"
    );
    assert_eq!(fenced([1, 3, 2]), [r#"fence for "r" went from 3 to 2"#]);
    assert_eq!(fenced([7, 7, 8]), [r#"fence for "r" went from 7 to 7"#]);
    let unfenced = [
        hold("a", 0, 10).fenced(5),
        hold("b", 11, 20),
        hold("c", 21, 30).fenced(4),
    ];
    assert_eq!(hold_anomalies(unfenced).len(), 1);
}

fn update_anomalies(updates: &[(u64, Outcome)]) -> Vec<Anomaly> {
    let (history, _) = history();
    for (client, &(read, outcome)) in updates.iter().enumerate() {
        history.update(Update::new(client.to_string(), resource(), read, outcome));
    }
    history.check()
}

#[test]
fn lost_update_is_reported() {
    use Outcome::{Done, Refused, Unknown};
    assert!(
        update_anomalies(&[(0, Done), (1, Done), (2, Unknown), (2, Done), (3, Refused)]).is_empty()
    );
    let found = update_anomalies(&[(0, Done), (1, Done), (0, Done)]);
    assert_eq!(
        found[0].to_string(),
        r#"0 and 2 both incremented 0 while holding "r""#
    );
    assert_eq!(found.len(), 1);
}

fn grant_anomalies(grants: &[(u64, u64, u64)]) -> Vec<String> {
    let (history, _) = history();
    for &(requested, granted, fence) in grants {
        history.grant(Grant::new(
            "a",
            resource(),
            fence,
            at(requested),
            at(granted),
        ));
    }
    assert_eq!(history.grants(), grants.len());
    history.check().iter().map(ToString::to_string).collect()
}

#[test]
fn duplicate_and_decreasing_grant_fences_are_reported() {
    assert!(grant_anomalies(&[(0, 1, 5), (2, 3, 6), (4, 5, 9)]).is_empty());
    // Concurrent requests can be granted in any order.
    assert!(grant_anomalies(&[(0, 5, 6), (1, 2, 5), (2, 3, 7), (6, 7, 8)]).is_empty());
    let duplicate = [r#"a and a both got fence 5 for "r""#];
    assert_eq!(grant_anomalies(&[(0, 1, 5), (2, 3, 5)]), duplicate);
    assert_eq!(grant_anomalies(&[(0, 5, 5), (1, 4, 5)]), duplicate);
    let decreased = [r#"fence for "r" went from 5 to 4"#];
    assert_eq!(grant_anomalies(&[(2, 3, 4), (0, 1, 5)]), decreased);
}

fn write_anomalies(writes: &[(u64, Outcome)]) -> Vec<String> {
    let (history, _) = history();
    for &(fence, outcome) in writes {
        history.write(Write::new("a", resource(), fence, outcome));
    }
    history.check().iter().map(ToString::to_string).collect()
}

#[test]
fn wrongly_accepted_and_rejected_writes_are_reported() {
    use Outcome::{Done, Refused, Unknown};
    assert!(write_anomalies(&[(1, Done), (1, Done), (3, Done), (2, Refused)]).is_empty());
    let stale = [r#""r" accepted fence 2 from a after fence 3"#];
    assert_eq!(write_anomalies(&[(3, Done), (2, Done)]), stale);
    let refused = [r#""r" rejected fence 3 from a, which was not stale"#];
    assert_eq!(write_anomalies(&[(3, Done), (3, Refused)]), refused);
    // The write with fence 5 may or may not have succeeded, so both outcomes are allowed.
    assert!(write_anomalies(&[(5, Unknown), (4, Refused)]).is_empty());
    assert!(write_anomalies(&[(5, Unknown), (4, Done)]).is_empty());
}

#[test]
fn scan_reports_orphans_and_skips_crashed_nodes() {
    let (history, sim) = history();
    let nodes = ["up", "down"].map(|label| MemoryNode::new(label, sim.to_runtime()));
    let token = Token::from_bytes(*b"t").unwrap();
    let ttl = Ttl::new(Duration::from_secs(1)).unwrap();
    for node in &nodes {
        sim.block_on(node.acquire(&resource(), &token, ttl))
            .unwrap();
    }
    nodes[1].crash();
    let shared = nodes
        .clone()
        .map(|node| Arc::new(node) as Arc<dyn LockNode>);
    sim.block_on(history.scan(&shared, &[resource(), Resource::new("free").unwrap()]));
    let found: Vec<String> = history.check().iter().map(ToString::to_string).collect();
    assert_eq!(found, [r#"up still has a key for "r""#]);
}

proptest! {
    /// Compares the checker with a brute-force search over all pairs.
    #[test]
    fn overlap_check_matches_brute_force(
        holds in prop::collection::vec((0_u64..40, 0_u64..6), 0..12),
    ) {
        let overlaps = |&(a, b): &((u64, u64), (u64, u64))| a.0 <= b.0 + b.1 && b.0 <= a.0 + a.1;
        let pairs = holds.iter().enumerate().flat_map(|(index, &one)| {
            holds[index + 1..].iter().map(move |&other| (one, other))
        });
        let expected = pairs.filter(overlaps).count() > 0;
        let found = hold_anomalies(holds.iter().map(|&(from, len)| hold("a", from, from + len)));
        prop_assert_eq!(!found.is_empty(), expected);
    }

    /// Compares the checker with the definition: if one hold ends before another begins, the later
    /// hold has the higher fence.
    #[test]
    fn fence_order_check_matches_brute_force(
        holds in prop::collection::vec((0_u64..40, 0_u64..6, 0_u64..8), 0..10),
    ) {
        let wrong = holds.iter().any(|one| holds.iter().any(|other| {
            one.0 + one.1 < other.0 && other.2 <= one.2
        }));
        let (history, _) = history();
        for &(from, length, fence) in &holds {
            history.add_hold(hold("a", from, from + length).fenced(fence));
        }
        let fences = |anomaly: &Anomaly| matches!(anomaly, Anomaly::FenceOrder { .. });
        prop_assert_eq!(history.check().iter().any(fences), wrong);
    }
}

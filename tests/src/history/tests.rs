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

fn check_holds(holds: impl IntoIterator<Item = Hold>) -> Vec<String> {
    let (history, _) = history();
    for hold in holds {
        history.add_hold(hold);
    }
    history.check().iter().map(ToString::to_string).collect()
}

#[test]
fn consecutive_holds_are_allowed() {
    assert!(check_holds([hold("b", 20, 30), hold("a", 0, 10), hold("a", 11, 19)]).is_empty());
    let other = Hold::new("b", Resource::new("other").unwrap(), at(5), at(15));
    assert!(
        check_holds([hold("a", 0, 10), other]).is_empty(),
        "different resources"
    );
}

#[test]
fn overlapping_holds_are_reported() {
    let overlap = |at| format!(r#"a and b both held "r" at {at}ms"#);
    assert_eq!(
        check_holds([hold("a", 0, 10), hold("b", 9, 20)]),
        [overlap(9)]
    );
    assert_eq!(
        check_holds([hold("a", 0, 10), hold("b", 10, 20)]),
        [overlap(10)]
    );
    assert_eq!(
        check_holds([hold("b", 3, 4), hold("a", 0, 10)]),
        [overlap(3)]
    );
    // A long hold is compared with all later holds, not just the next one.
    let found = check_holds([hold("a", 0, 100), hold("c", 10, 20), hold("b", 50, 60)]);
    assert_eq!(found.len(), 2);
    assert_eq!(found[1], overlap(50));
}

#[test]
fn a_hold_ends_at_its_last_confirmation() {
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
    assert_eq!(history.check().len(), 1, "b and c at the same moment");
}

#[test]
fn a_fence_that_does_not_grow_is_reported() {
    let fenced = |fences: [u64; 3]| {
        let holds = [hold("a", 0, 10), hold("b", 11, 20), hold("a", 21, 30)];
        check_holds(
            holds
                .into_iter()
                .zip(fences)
                .map(|(hold, fence)| hold.fenced(fence)),
        )
    };
    assert!(fenced([1, 2, 3]).is_empty());
    assert!(
        fenced([1, 5, 9]).is_empty(),
        "attempts with an unknown outcome skip numbers"
    );
    assert_eq!(
        fenced([1, 3, 2]),
        [r#"the fence of "r" was 3, and later 2"#]
    );
    assert_eq!(
        fenced([7, 7, 8]),
        [r#"the fence of "r" was 7, and later 7"#]
    );
    let unfenced = [
        hold("a", 0, 10).fenced(5),
        hold("b", 11, 20),
        hold("c", 21, 30).fenced(4),
    ];
    assert_eq!(check_holds(unfenced).len(), 1);
}

fn check_updates(updates: &[(u64, Outcome)]) -> Vec<Anomaly> {
    let (history, _) = history();
    for (client, &(read, outcome)) in updates.iter().enumerate() {
        history.update(Update::new(client.to_string(), resource(), read, outcome));
    }
    history.check()
}

#[test]
fn two_successful_updates_of_one_number_are_reported() {
    use Outcome::{Done, Refused, Unknown};
    assert!(
        check_updates(&[(0, Done), (1, Done), (2, Unknown), (2, Done), (3, Refused)]).is_empty()
    );
    let found = check_updates(&[(0, Done), (1, Done), (0, Done)]);
    assert_eq!(
        found[0].to_string(),
        r#"0 and 2 both read 0 under "r" and wrote the next"#
    );
    assert_eq!(found.len(), 1);
}

fn check_grants(grants: &[(u64, u64, u64)]) -> Vec<String> {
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
fn equal_and_decreasing_fences_of_grants_are_reported() {
    assert!(check_grants(&[(0, 1, 5), (2, 3, 6), (4, 5, 9)]).is_empty());
    // Requests at the same time can be granted in any order.
    assert!(check_grants(&[(0, 5, 6), (1, 2, 5), (2, 3, 7), (6, 7, 8)]).is_empty());
    let twice = [r#"a and a both got fence 5 for "r""#];
    assert_eq!(check_grants(&[(0, 1, 5), (2, 3, 5)]), twice);
    assert_eq!(check_grants(&[(0, 5, 5), (1, 4, 5)]), twice);
    let decreased = [r#"the fence of "r" was 5, and later 4"#];
    assert_eq!(check_grants(&[(2, 3, 4), (0, 1, 5)]), decreased);
}

fn check_writes(writes: &[(u64, Outcome)]) -> Vec<String> {
    let (history, _) = history();
    for &(fence, outcome) in writes {
        history.write(Write::new("a", resource(), fence, outcome));
    }
    history.check().iter().map(ToString::to_string).collect()
}

#[test]
fn wrongly_accepted_and_rejected_writes_are_reported() {
    use Outcome::{Done, Refused, Unknown};
    assert!(check_writes(&[(1, Done), (1, Done), (3, Done), (2, Refused)]).is_empty());
    let stale = [r#""r" accepted fence 2 of a after fence 3"#];
    assert_eq!(check_writes(&[(3, Done), (2, Done)]), stale);
    let refused = [r#""r" rejected fence 3 of a, which was the newest"#];
    assert_eq!(check_writes(&[(3, Done), (3, Refused)]), refused);
    // The write with fence 5 may have happened or not, so both of these are allowed.
    assert!(check_writes(&[(5, Unknown), (4, Refused)]).is_empty());
    assert!(check_writes(&[(5, Unknown), (4, Done)]).is_empty());
}

#[test]
fn remaining_keys_are_reported_and_crashed_nodes_are_skipped() {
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
    assert_eq!(found, [r#"up still has a key of "r""#]);
}

proptest! {
    /// Compares the checker with a brute-force search over all pairs.
    #[test]
    fn an_overlap_is_reported_exactly_if_two_holds_share_a_moment(
        holds in prop::collection::vec((0_u64..40, 0_u64..6), 0..12),
    ) {
        let shares = |&(a, b): &((u64, u64), (u64, u64))| a.0 <= b.0 + b.1 && b.0 <= a.0 + a.1;
        let pairs = holds.iter().enumerate().flat_map(|(index, &one)| {
            holds[index + 1..].iter().map(move |&other| (one, other))
        });
        let expected = pairs.filter(shares).count() > 0;
        let found = check_holds(holds.iter().map(|&(from, lasts)| hold("a", from, from + lasts)));
        prop_assert_eq!(!found.is_empty(), expected);
    }

    /// Compares the check with the definition: if one hold ends before another begins, the later
    /// one has the larger fence.
    #[test]
    fn a_wrong_order_of_fences_is_reported_exactly_if_there_is_one(
        holds in prop::collection::vec((0_u64..40, 0_u64..6, 0_u64..8), 0..10),
    ) {
        let wrong = holds.iter().any(|one| holds.iter().any(|other| {
            one.0 + one.1 < other.0 && other.2 <= one.2
        }));
        let (history, _) = history();
        for &(from, lasts, fence) in &holds {
            history.add_hold(hold("a", from, from + lasts).fenced(fence));
        }
        let fences = |anomaly: &Anomaly| matches!(anomaly, Anomaly::FenceOrder { .. });
        prop_assert_eq!(history.check().iter().any(fences), wrong);
    }
}

//! The iterators of `list` and `reset_all`: pages, failing nodes and early drops.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use redlock_core::{Delivery, Error, FailureKind, ListedLock, NodeError, Runtime, TokioRuntime};
use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind, SimRuntime};
use redlocks::blocking::{ListingError, Redlock};

const LONG: Duration = Duration::from_secs(60);
const PER_NODE: usize = 40;
const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

struct Setup {
    nodes: Vec<Arc<FaultyNode<MemoryNode>>>,
    redlock: Redlock,
    /// The clock that times delayed requests. It only moves when a test advances it.
    delays: SimRuntime,
}

/// Three nodes with enough locks for several pages.
fn setup() -> Setup {
    let runtime: Arc<dyn Runtime> = Arc::new(TokioRuntime::new());
    let delays = SimRuntime::new(1);
    let node = |label| {
        let node = MemoryNode::new(label, Arc::clone(&runtime));
        Arc::new(FaultyNode::with_runtime(node, delays.to_runtime()))
    };
    let nodes: Vec<_> = ["a", "b", "c"].map(node).into();
    let builder = redlock_core::Redlock::builder()
        .ttl(LONG)
        .node_timeout(LONG / 4);
    let redlock = Redlock::new(builder.nodes(nodes.clone())).unwrap();
    for number in 0..PER_NODE {
        let _ = redlock
            .lock(format!("order:{number}"))
            .unwrap()
            .into_lease();
    }
    assert!(redlock.flush(LONG).unwrap());
    Setup {
        nodes,
        redlock,
        delays,
    }
}

impl Setup {
    /// How many pages were requested.
    fn pages(&self) -> u64 {
        self.nodes
            .iter()
            .map(|node| node.inner().calls().list)
            .sum()
    }

    fn keys(&self) -> usize {
        self.nodes
            .iter()
            .map(|node| node.inner().keys().len())
            .sum()
    }
}

fn on_tokio<T>(body: impl FnOnce() -> T) -> T {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(async { body() })
}

fn count_on(label: &str, listed: &[ListedLock]) -> usize {
    let resources = listed
        .iter()
        .filter(|one| one.label() == label)
        .map(ListedLock::resource);
    resources.collect::<BTreeSet<_>>().len()
}

/// The number of resources listed on each node, and the number of errors. Only node `b` may fail.
struct Counts {
    a: usize,
    b: usize,
    c: usize,
    errors_of_b: usize,
}

fn count(listing: impl Iterator<Item = Result<ListedLock, ListingError>>) -> Counts {
    let (listed, errors): (Vec<_>, Vec<_>) = listing.partition(Result::is_ok);
    let listed: Vec<_> = listed.into_iter().map(Result::unwrap).collect();
    for error in &errors {
        let Err(ListingError::Node(error)) = error else {
            panic!("{error:?}")
        };
        assert_eq!(NodeError::label(error), "b");
    }
    let [a, b, c] = ["a", "b", "c"].map(|label| count_on(label, &listed));
    Counts {
        a,
        b,
        c,
        errors_of_b: errors.len(),
    }
}

#[test]
fn pages_are_requested_when_they_are_needed() {
    let setup = setup();
    let mut listing = setup.redlock.list("order:").unwrap();
    assert_eq!(setup.pages(), 0);
    for _ in 0..6 {
        listing.next().unwrap().unwrap();
    }
    // At most two pages per node: the first, and the second if the first was used up.
    assert!(setup.pages() <= 6, "{} pages", setup.pages());
    let rest = listing.by_ref().count();
    assert_eq!(rest, 3 * PER_NODE - 6);
    assert!(listing.next().is_none() && listing.next().is_none());
}

#[test]
fn a_listing_continues_after_the_error_of_a_node() {
    let setup = setup();
    setup.nodes[1].script(RequestKind::List, [DOWN]);
    let counts = count(setup.redlock.list("order:").unwrap());
    assert_eq!(
        (counts.a, counts.b, counts.c, counts.errors_of_b),
        (PER_NODE, 0, PER_NODE, 1)
    );
}

/// The number of errors depends on which node answers first, so the test tries both orders. A
/// failing node causes one error per lock that it listed, plus one if another node listed a lock
/// first.
#[test]
fn a_reset_reports_each_lock_that_a_node_lists_and_does_not_delete() {
    let [others, failing] = [&[0, 2][..], &[1]];
    for (delayed, errors) in [(others, PER_NODE), (failing, PER_NODE + 1)] {
        let setup = setup();
        let fault = |kind| {
            if kind == RequestKind::Release {
                DOWN
            } else {
                Fault::None
            }
        };
        setup.nodes[1].set_rule(move |kind, _| fault(kind));
        for node in delayed {
            setup.nodes[*node].script(RequestKind::List, [Fault::DelayRequest(LONG)]);
        }
        let mut reset = setup.redlock.reset_all("order:").unwrap();
        let first = reset.next().unwrap();
        setup.delays.advance(LONG);
        let counts = count([first].into_iter().chain(reset));
        assert_eq!(
            (counts.a, counts.b, counts.c),
            (PER_NODE, 0, PER_NODE),
            "{delayed:?}"
        );
        // Once a node has failed, it is only asked to delete the locks that it listed itself.
        assert_eq!(counts.errors_of_b, errors, "{delayed:?}");
        assert_eq!(setup.keys(), PER_NODE);
    }
}

#[test]
fn dropping_a_reset_keeps_the_remaining_locks() {
    let setup = setup();
    let mut reset = setup.redlock.reset_all("order:").unwrap();
    assert_eq!(setup.keys(), 3 * PER_NODE);
    reset.next().unwrap().unwrap();
    drop(reset);
    assert!(
        (1..3 * PER_NODE).contains(&setup.keys()),
        "{} keys",
        setup.keys()
    );
    assert_eq!(
        setup
            .redlock
            .reset_all("order:")
            .unwrap()
            .filter(Result::is_err)
            .count(),
        0
    );
    assert_eq!(setup.keys(), 0);
}

#[test]
fn a_listing_ends_with_an_error_inside_an_async_runtime() {
    let setup = setup();
    let Setup { redlock, .. } = &setup;
    let mut listing = redlock.list("order:").unwrap();
    listing.next().unwrap().unwrap();
    let pages = setup.pages();
    on_tokio(|| {
        let refused = |error: Error| assert!(matches!(error, Error::CannotBlock(_)), "{error}");
        refused(redlock.inspect("r").unwrap_err());
        refused(redlock.is_locked("r").unwrap_err());
        refused(redlock.reset("r").unwrap_err());
        refused(redlock.list("").unwrap_err());
        refused(redlock.reset_all("order:").unwrap_err());
        // The iterator ends after the error, so that a loop that ignores errors ends, too.
        let rest: Vec<_> = listing.by_ref().collect();
        let [Err(error)] = &rest[..] else {
            panic!("{rest:?}")
        };
        assert!(matches!(
            error,
            ListingError::CannotBlock(Error::CannotBlock(_))
        ));
        assert_eq!(
            error.to_string(),
            "cannot block inside an async runtime: use the async API instead"
        );
    });
    assert!(listing.next().is_none());
    assert_eq!(
        (setup.pages(), setup.keys()),
        (pages, 3 * PER_NODE),
        "no request was sent"
    );
}

#[test]
fn a_listing_outlives_its_redlock() {
    let Setup { redlock, .. } = setup();
    let listing = redlock.list("order:").unwrap();
    drop(redlock);
    let count = std::thread::spawn(|| listing.filter(Result::is_ok).count());
    assert_eq!(count.join().unwrap(), 3 * PER_NODE);
}

//! Tests the blocking `list` and `reset_all` iterators on in-memory nodes: pagination, node
//! failures and dropping an iterator early.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use redlock_core::{Delivery, Error, FailureKind, ListedLock, NodeError, Runtime, TokioRuntime};
use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind, SimRuntime};
use redlocks::blocking::{ListingError, Redlock};

const LONG: Duration = Duration::from_secs(60);
const LOCKS_PER_NODE: usize = 40;
const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

struct Setup {
    nodes: Vec<Arc<FaultyNode<MemoryNode>>>,
    redlock: Redlock,
    /// The clock for delayed requests. It only moves when a test advances it.
    delays: SimRuntime,
}

/// Creates three nodes with enough locks to fill several pages.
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
    for index in 0..LOCKS_PER_NODE {
        let _ = redlock.lock(format!("order:{index}")).unwrap().into_lease();
    }
    assert!(redlock.flush(LONG).unwrap());
    Setup {
        nodes,
        redlock,
        delays,
    }
}

impl Setup {
    /// Returns the number of pages requested so far.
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
        .filter(|lock| lock.label() == label)
        .map(ListedLock::resource);
    resources.collect::<BTreeSet<_>>().len()
}

/// The number of resources listed on each node, and the number of errors. Only node `b` may fail.
struct Counts {
    a: usize,
    b: usize,
    c: usize,
    b_errors: usize,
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
        b_errors: errors.len(),
    }
}

#[test]
fn pages_are_fetched_lazily() {
    let setup = setup();
    let mut listing = setup.redlock.list("order:").unwrap();
    assert_eq!(setup.pages(), 0);
    for _ in 0..6 {
        listing.next().unwrap().unwrap();
    }
    // Each node has served its first page and, if that was exhausted, at most one more.
    assert!(setup.pages() <= 6, "{} pages", setup.pages());
    let rest = listing.by_ref().count();
    assert_eq!(rest, 3 * LOCKS_PER_NODE - 6);
    assert!(listing.next().is_none() && listing.next().is_none());
}

#[test]
fn listing_continues_after_node_error() {
    let setup = setup();
    setup.nodes[1].script(RequestKind::List, [DOWN]);
    let counts = count(setup.redlock.list("order:").unwrap());
    assert_eq!(
        (counts.a, counts.b, counts.c, counts.b_errors),
        (LOCKS_PER_NODE, 0, LOCKS_PER_NODE, 1)
    );
}

/// A failing node yields one error for each lock it listed, plus one if another node listed a lock
/// first. Since the count depends on which node responds first, both orders are tested.
#[test]
fn reset_all_reports_each_failed_deletion() {
    let [others, failing] = [&[0, 2][..], &[1]];
    for (delayed, errors) in [(others, LOCKS_PER_NODE), (failing, LOCKS_PER_NODE + 1)] {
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
            (LOCKS_PER_NODE, 0, LOCKS_PER_NODE),
            "{delayed:?}"
        );
        // Once a node has failed, it is only asked to delete the locks that it listed itself.
        assert_eq!(counts.b_errors, errors, "{delayed:?}");
        assert_eq!(setup.keys(), LOCKS_PER_NODE);
    }
}

#[test]
fn dropping_reset_all_keeps_remaining_locks() {
    let setup = setup();
    let mut reset = setup.redlock.reset_all("order:").unwrap();
    assert_eq!(setup.keys(), 3 * LOCKS_PER_NODE);
    reset.next().unwrap().unwrap();
    drop(reset);
    assert!(
        (1..3 * LOCKS_PER_NODE).contains(&setup.keys()),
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
fn listing_fails_inside_async_runtime() {
    let setup = setup();
    let Setup { redlock, .. } = &setup;
    let mut listing = redlock.list("order:").unwrap();
    listing.next().unwrap().unwrap();
    let pages = setup.pages();
    on_tokio(|| {
        let assert_cannot_block =
            |error: Error| assert!(matches!(error, Error::CannotBlock { .. }), "{error}");
        assert_cannot_block(redlock.inspect("r").unwrap_err());
        assert_cannot_block(redlock.is_locked("r").unwrap_err());
        assert_cannot_block(redlock.reset("r").unwrap_err());
        assert_cannot_block(redlock.list("").unwrap_err());
        assert_cannot_block(redlock.reset_all("order:").unwrap_err());
        // The iterator must stop after the error, or a loop that ignores errors would spin forever.
        let rest: Vec<_> = listing.by_ref().collect();
        let [Err(error)] = &rest[..] else {
            panic!("{rest:?}")
        };
        assert!(matches!(
            error,
            ListingError::CannotBlock(Error::CannotBlock { .. })
        ));
        assert_eq!(
            error.to_string(),
            "cannot block inside an async runtime: use the async API instead"
        );
    });
    assert!(listing.next().is_none());
    assert_eq!(
        (setup.pages(), setup.keys()),
        (pages, 3 * LOCKS_PER_NODE),
        "no request should have been sent"
    );
}

#[test]
fn listing_outlives_its_redlock() {
    let Setup { redlock, .. } = setup();
    let listing = redlock.list("order:").unwrap();
    drop(redlock);
    let count = std::thread::spawn(|| listing.filter(Result::is_ok).count());
    assert_eq!(count.join().unwrap(), 3 * LOCKS_PER_NODE);
}

//! Verifies, against in-memory nodes, that concurrent tries share their reads of a semaphore's
//! permits without ever refusing a free permit or hiding an outage.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::join_all, poll};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{Error, Guard, Redlock, Renewal, recipes::Semaphore};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{
    spawn,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::support::{MS, Nodes, SECOND, paused_runtime, run_with_timeout};

const PERMITS: usize = 60;
const READ_TIME: Duration = Duration::from_millis(10);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn concurrent_refusals_share_a_few_reads() {
    for node_count in [1, 3] {
        let full = Full::new(node_count).await;
        assert_all_refused((0..100).map(|_| full.spawn_try())).await;
        assert!((1..=3).contains(&full.reads()), "{}", full.reads());
        assert!(full.nodes.memory(0).calls().acquire <= 100);
    }
}

#[tokio::test(start_paused = true)]
async fn paused_node_does_not_make_every_permit_look_free() {
    for restarted in 0..3 {
        let full = Full::new(3).await;
        full.nodes.memory(restarted).crash_with_data_loss();
        full.nodes.memory(restarted).restart();
        let healthy = full.nodes.memory((restarted + 1) % 3);
        let before = healthy.calls().acquire;
        let start = Instant::now();
        assert_all_refused((0..100).map(|_| full.spawn_try())).await;
        assert!(start.elapsed() < SECOND / 2, "{:?}", start.elapsed());
        let attempts = healthy.calls().acquire - before;
        assert!(attempts <= 100, "{attempts} attempts");
    }
}

#[tokio::test(start_paused = true)]
async fn refused_readers_share_a_few_reads() {
    let full = Full::new(3).await;
    let _writer = client(&full.nodes).rw_lock("s").write().await.unwrap();
    let before = full.reads();
    assert_all_refused((0..100).map(|_| spawn(full.redlock.rw_lock("s").try_read()))).await;
    let reads = full.reads() - before;
    assert!((1..=3).contains(&reads), "{reads}");
}

#[tokio::test(start_paused = true)]
async fn callers_that_lose_the_race_do_not_attempt_every_free_permit() {
    let mut full = Full::new(1).await;
    // The permits become free after the callers' first attempts, but before their read.
    full.script_reads([Fault::DelayRequest(READ_TIME)]);
    let tries: Vec<_> = (0..100).map(|_| full.spawn_try()).collect();
    sleep(MS).await;
    full.held.truncate(PERMITS - 16);

    let results = join_all(tries).await;
    let granted = results
        .into_iter()
        .filter_map(|result| result.unwrap().unwrap());
    assert_eq!(granted.count(), 16);
    let attempts = full.nodes.memory(0).calls().acquire;
    assert!(attempts <= 400, "{attempts} attempts");
}

#[tokio::test(start_paused = true)]
async fn permit_released_during_an_earlier_read_is_not_refused() {
    for node_count in [1, 3] {
        let mut full = Full::new(node_count).await;
        let earlier = full.start_read().await;
        full.held.pop().unwrap().release().await;
        full.assert_granted().await;
        assert_all_refused([earlier]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn permit_reset_during_an_earlier_read_is_not_refused() {
    let mut full = Full::new(3).await;
    full.hold_locally(Renewal::default()).await;
    full.script_reads([Fault::DelayReply(SECOND)]);
    let earlier = full.start_read().await;
    // The local guard doesn't know about the reset.
    let operator = client(&full.nodes);
    let _reset = operator.reset(full.held[0].resource()).await.unwrap();
    full.assert_granted().await;
    assert_all_refused([earlier]).await;
}

#[tokio::test(start_paused = true)]
async fn permit_being_released_in_the_background_is_not_refused() {
    let mut full = Full::new(1).await;
    full.hold_locally(Renewal::default()).await;
    let slow = Fault::DelayRequest(5 * READ_TIME);
    full.nodes.script(0, RequestKind::Release, slow);
    let earlier = full.start_read().await;
    drop(full.held.pop());
    full.assert_granted().await;
    assert_all_refused([earlier]).await;
}

/// A waiter takes the local lock of every permit just to watch it.
#[tokio::test(start_paused = true)]
async fn free_permit_is_not_refused_next_to_a_live_waiter() {
    let mut full = Full::new(3).await;
    let waiter = spawn(full.semaphore().acquire());
    sleep(SECOND).await;
    join_all(full.held.drain(..2).map(Guard::release)).await;
    full.assert_granted().await;
    assert!(waiter.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn free_permit_is_not_refused_next_to_an_unpolled_waiter() {
    let mut full = Full::new(3).await;
    let mut waiter = pin!(full.semaphore().acquire());
    timeout(SECOND, &mut waiter).await.unwrap_err();
    full.held.pop().unwrap().release().await;
    full.assert_granted().await;
}

#[tokio::test(start_paused = true)]
async fn free_permit_is_not_refused_next_to_expired_guards() {
    let mut full = Full::new(3).await;
    full.hold_locally(Renewal::off()).await;
    sleep(61 * SECOND).await;
    full.assert_granted().await;
}

#[tokio::test(start_paused = true)]
async fn callers_that_disagree_on_the_count_do_not_share_a_read() {
    let full = Full::new(1).await;
    let with_count = |count| full.redlock.semaphore("s", count).try_acquire();
    let (smaller, larger) = tokio::join!(biased; with_count(PERMITS), with_count(PERMITS + 1));
    assert!(smaller.unwrap().is_none() && larger.unwrap().is_some());
    assert!(full.redlock.flush(FLUSH_TIMEOUT).await);
    let (larger, smaller) = tokio::join!(biased; with_count(PERMITS + 2), with_count(PERMITS));
    assert!(smaller.unwrap().is_none() && larger.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn free_permit_is_found_in_few_attempts_if_shared_reads_fail_or_hang() {
    let cases: [(&[Fault], _); 3] = [
        (&[Fault::DropReply], Duration::ZERO),
        (&[Fault::DropReply; 2], Duration::ZERO),
        (&[Fault::Hang], NODE_TIMEOUT),
    ];
    for (faults, delay) in cases {
        let mut full = Full::new(1).await;
        full.held.pop().unwrap().release().await;
        full.nodes.0[0].script(RequestKind::Inspect, faults.to_vec());
        let start = Instant::now();
        full.assert_granted().await;
        assert_eq!(start.elapsed(), delay + READ_TIME, "{faults:?}");
        assert!(full.nodes.memory(0).calls().acquire <= 3, "{faults:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn callers_still_share_reads_after_one_has_failed() {
    let full = Full::new(1).await;
    full.script_reads([Fault::DelayReply(READ_TIME), Fault::DropReply]);
    let earlier = full.start_read().await;
    assert_all_refused((0..100).map(|_| full.spawn_try()).chain([earlier])).await;
    assert!((1..=3).contains(&full.reads()), "{}", full.reads());
}

/// The callers wait for two slow reads in a row, which together exceed the node timeout.
#[tokio::test(start_paused = true)]
async fn late_shared_read_spares_callers_their_own() {
    let full = Full::new(1).await;
    full.script_reads([Fault::DelayReply(NODE_TIMEOUT / 2 + 2 * MS); 2]);
    let earlier = full.start_read().await;
    assert_all_refused((0..1000).map(|_| full.spawn_try()).chain([earlier])).await;
    assert!(full.redlock.flush(FLUSH_TIMEOUT).await);
    assert!((1..500).contains(&full.reads()), "{}", full.reads());
}

#[tokio::test(start_paused = true)]
async fn outage_during_a_read_is_not_reported_as_a_refusal() {
    for fault in [Fault::DropRequest, Fault::Hang] {
        let full = Full::new(3).await;
        let _earlier = full.start_read().await;
        let tries: Vec<_> = (0..100).map(|_| full.spawn_try()).collect();
        sleep(MS).await;
        for node in &full.nodes.0[..2] {
            node.set_rule(move |_, _| fault);
        }
        for result in join_all(tries).await {
            assert!(
                matches!(result, Ok(Err(Error::Unavailable(_)))),
                "{result:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backend_that_cannot_read_still_finds_the_last_permit() {
    let mut full = Full::new(1).await;
    full.nodes.0[0].set_rule(|kind, _| match kind {
        RequestKind::Inspect => Fault::Refuse,
        _ => Fault::None,
    });
    assert_all_refused([full.spawn_try()]).await;
    full.held.pop().unwrap().release().await;
    full.assert_granted().await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_or_unpolled_caller_does_not_delay_the_others() {
    for is_cancelled in [true, false] {
        let full = Full::new(1).await;
        let mut first = Box::pin(full.semaphore().try_acquire());
        let mut second = pin!(full.semaphore().try_acquire());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        if is_cancelled {
            drop(first);
        }
        let start = Instant::now();
        assert!(second.await.unwrap().is_none());
        assert_eq!((start.elapsed(), full.reads()), (READ_TIME, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_while_waiting_for_a_shared_read() {
    let full = Full::new(1).await;
    full.script_reads([Fault::Hang]);
    let start = Instant::now();
    let result = full.semaphore().timeout(100 * MS).try_acquire().await;
    assert!(matches!(result, Err(Error::TimedOut { .. })), "{result:?}");
    assert_eq!(start.elapsed(), 100 * MS);
}

#[test]
fn read_on_a_blocked_runtime_delays_other_runtimes_by_a_node_timeout() {
    let blocked = paused_runtime();
    let mut full = blocked.block_on(Full::new(1));
    let _earlier = blocked.block_on(full.start_read());
    paused_runtime().block_on(async {
        full.held.pop().unwrap().release().await;
        let start = Instant::now();
        full.assert_granted().await;
        assert!(start.elapsed() < NODE_TIMEOUT + 2 * READ_TIME);
    });
}

#[test]
fn reads_are_shared_again_after_their_runtime_stops() {
    let running = paused_runtime();
    let stopped = paused_runtime();
    let full = running.block_on(Full::new(1));
    let _earlier = stopped.block_on(full.start_read());
    let mut joined = pin!(full.semaphore().try_acquire());
    running.block_on(async { assert!(poll!(&mut joined).is_pending()) });
    drop(stopped);
    running.block_on(async {
        let start = Instant::now();
        let others: Vec<_> = (0..100).map(|_| full.spawn_try()).collect();
        assert!(joined.await.unwrap().is_none());
        assert_all_refused(others).await;
        assert!(start.elapsed() < NODE_TIMEOUT / 2);
        assert!(full.reads() <= 5, "{}", full.reads());
    });
}

#[test]
fn try_fails_if_no_runtime_is_left_to_run_its_read() {
    let runtime = paused_runtime();
    let mut full = runtime.block_on(Full::new(1));
    // With every permit in use locally, a try starts with a read instead of an attempt.
    runtime.block_on(full.hold_locally(Renewal::off()));
    drop(runtime);
    let call = full.semaphore().try_acquire();
    let result = run_with_timeout(60 * SECOND, || call.now_or_never());
    assert!(
        matches!(result, Some(Err(Error::NoRuntime(_)))),
        "{result:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn flush_completes_during_a_flood() {
    let full = Full::new(3).await;
    let flood = async {
        let mut tries = Vec::new();
        for _ in 0..200 {
            tries.push(full.spawn_try());
            sleep(MS).await;
        }
        assert_all_refused(tries).await;
    };
    let flush = async {
        sleep(55 * MS).await;
        assert!(full.redlock.flush(2 * READ_TIME).await);
    };
    tokio::join!(flood, flush);

    let reads = full.reads();
    sleep(SECOND).await;
    assert_eq!(full.reads(), reads, "reads continued without a caller");
}

type Try = JoinHandle<Result<Option<Guard>, Error>>;

/// A semaphore whose permits are all held by another process, on nodes that take [`READ_TIME`] to
/// respond to a read of the permits.
struct Full {
    nodes: Nodes,
    redlock: Redlock,
    held: Vec<Guard>,
    reads: Arc<AtomicUsize>,
}

impl Full {
    async fn new(node_count: u8) -> Self {
        let nodes = Nodes::new(node_count);
        let other = client(&nodes).semaphore("s", PERMITS);
        let held = other.acquire_many(PERMITS).await.unwrap();
        sleep(MS).await;
        let reads = Arc::<AtomicUsize>::default();
        for node in &nodes.0 {
            node.inner().reset_calls();
            let reads = Arc::clone(&reads);
            node.set_rule(move |kind, resource| {
                if kind != RequestKind::Inspect || resource.as_str().ends_with("gate") {
                    return Fault::None;
                }
                reads.fetch_add(1, Ordering::Relaxed);
                Fault::DelayReply(READ_TIME)
            });
        }
        Self {
            redlock: client(&nodes),
            nodes,
            held,
            reads,
        }
    }

    /// Moves all permits to the client under test.
    async fn hold_locally(&mut self, renewal: Renewal) {
        join_all(self.held.drain(..).map(Guard::release)).await;
        let semaphore = self
            .semaphore()
            .configure_lock(|lock| lock.renewal(renewal));
        self.held = semaphore.acquire_many(PERMITS).await.unwrap();
    }

    fn semaphore(&self) -> Semaphore {
        self.redlock.semaphore("s", PERMITS)
    }

    fn spawn_try(&self) -> Try {
        spawn(self.semaphore().try_acquire())
    }

    /// Starts a try, and returns once the nodes have executed its read but haven't responded yet.
    async fn start_read(&self) -> Try {
        let task = self.spawn_try();
        sleep(MS).await;
        assert!(!task.is_finished());
        task
    }

    fn script_reads(&self, faults: impl IntoIterator<Item = Fault> + Copy) {
        for node in &self.nodes.0 {
            node.script(RequestKind::Inspect, faults);
        }
    }

    /// Returns the number of reads per node, not counting scripted ones.
    fn reads(&self) -> usize {
        self.reads.load(Ordering::Relaxed) / self.nodes.0.len()
    }

    async fn assert_granted(&self) {
        let permit = self.semaphore().try_acquire().await.unwrap();
        assert!(permit.is_some(), "a free permit was refused");
    }
}

fn client(nodes: &Nodes) -> Redlock {
    let builder = nodes.builder().ttl(60 * SECOND);
    builder.node_timeout(NODE_TIMEOUT).build().unwrap()
}

async fn assert_all_refused(tries: impl IntoIterator<Item = Try>) {
    for result in join_all(tries).await {
        assert!(matches!(result, Ok(Ok(None))), "{result:?}");
    }
}

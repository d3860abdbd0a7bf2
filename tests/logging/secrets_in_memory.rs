//! Verifies that no event, error or public type leaks a lock token when formatted, against
//! in-memory nodes.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt};
use redlock_testkit::{
    CacheFault, Fault, FaultyNode, MemoryCache, MemoryNode, RequestKind, SimRandom,
};
use redlocks::{Error, Redlock, Renewal, Retry, node::Resource};
use redlocks_tests::{FLUSH_TIMEOUT, secrets::Transcript};
use tokio::time::{advance, sleep, timeout};
use tracing::subscriber::DefaultGuard;

#[tokio::test(start_paused = true)]
async fn events_leak_no_token() {
    let setup = Setup::new();
    setup.memory(0).report_uptime();
    setup.memory(1).forbid_notifications();
    setup.memory(2).forbid_notifications();
    let redlock = setup.redlock();

    let guard = redlock.lock("r").await.unwrap();
    setup.memory(1).evict(guard.resource());
    let waiter = setup.redlock().lock("r").timeout(40 * SECOND);
    setup.transcript.result(&waiter.await);

    let guard = redlock.adopt(&guard.into_lease()).await.unwrap();
    setup.memory(0).crash();
    setup.memory(1).crash();
    setup.transcript.result(&guard.extend(TTL).await);
    setup.memory(0).restart();
    setup.memory(1).restart();
    guard.release().await;

    let expiring = redlock.lock("r").renewal(Renewal::off()).await.unwrap();
    expiring.lost().await;

    let outage = async {
        setup.memory(0).crash();
        sleep(20 * SECOND).await;
        setup.memory(0).restart();
        sleep(20 * SECOND).await;
    };
    let election = redlock.leader("l").progress_timeout(10 * SECOND);
    election
        .run_with_shutdown(outage, async |term| term.shutdown_requested().await)
        .await
        .unwrap();

    setup.transcript.assert_no_secrets(&[
        "FailingNode {",
        "LeadershipChanged {",
        "NodeRecovered {",
        "NoProgress",
        "AcquireFailed {",
        "Acquired {",
        "Adopted {",
        "AttemptFinished {",
        "ExtendFailed {",
        "Extended {",
        "Detached {",
        "KeyRestored {",
        "LongWait {",
        "Lost {",
        "NoNotifications {",
        "NodeFailed {",
        "ReleaseFinished {",
        "Released {",
        "NoPersistence {",
        "WaitFinished {",
        "WaitStarted",
        "lock acquired",
    ]);
}

#[tokio::test(start_paused = true)]
async fn held_locks_and_their_state_leak_no_token() {
    let setup = Setup::new();
    let transcript = &setup.transcript;
    let redlock = setup.redlock();
    let operator = setup.redlock();

    let lock = redlock.lock("r").fenced();
    transcript.debug(&lock);
    let guard = lock.await.unwrap();
    let lease = guard.lease();
    transcript.debug(&(&guard, &lease, guard.token(), guard.loss_signal()));
    transcript.debug(&(&redlock, &setup.nodes));
    transcript.display(&operator.inspect("r").await.unwrap());
    transcript.debug(&operator.list("").unwrap().collect::<Vec<_>>().await);
    transcript.result(&operator.extend(&lease, TTL).await);

    transcript.result(&operator.reset("r").await);
    transcript.result(&guard.extend(TTL).await);
    transcript.result(&operator.adopt(&lease).await);
    transcript.debug(&guard);
    transcript.debug(&guard.release().await);

    let both = redlock.lock_all(["job:a", "job:b"]).await.unwrap();
    transcript.debug(&(&both, both.lease()));
    let removed = operator.reset_all("job:").unwrap();
    transcript.debug(&removed.collect::<Vec<_>>().await);

    transcript.assert_no_secrets(&["Guard", "Lease", "ListedLock", "Reset", "lost \"r\""]);
}

#[tokio::test(start_paused = true)]
async fn recipes_leak_no_token() {
    let setup = Setup::new();
    let transcript = &setup.transcript;
    let redlock = setup.redlock();

    let run = redlock
        .lock("run")
        .run(async |handle| transcript.debug(&handle));
    run.await.unwrap();

    let owner = redlock.lock("reentrant").reentrant();
    transcript.debug(&(owner.acquire().await.unwrap(), &owner));

    let semaphore = redlock.semaphore("semaphore", 1).timeout(SECOND);
    let permit = semaphore.acquire().await.unwrap();
    transcript.debug(&(&semaphore, &permit));
    transcript.result(&semaphore.acquire().await);

    let rw_lock = redlock.rw_lock("rw_lock").timeout(SECOND);
    let reader = rw_lock.read().await.unwrap();
    transcript.debug(&(&rw_lock, &reader));
    transcript.result(&rw_lock.write().await);

    let election = redlock.leader("leader");
    let lead = election.run(async |term| {
        transcript.debug(&(&election, term));
    });
    timeout(SECOND / 2, lead).await.unwrap_err();

    let cache = MemoryCache::on_tokio();
    let get = |key| {
        let request = redlock.get_or_compute(&cache, key, SECOND);
        request.run(async || Ok::<_, Error>("value".to_owned()))
    };
    transcript.debug(&get("stored").await.unwrap());
    cache.fault_writes(CacheFault::Fail);
    transcript.debug(&get("not stored").await.unwrap());
    cache.fault_reads(CacheFault::Fail);
    transcript.error(&get("not read").await.unwrap_err());

    transcript.assert_no_secrets(&["Reentrant", "could not acquire", "Term", "value not cached"]);
}

#[tokio::test(start_paused = true)]
async fn node_failure_errors_leak_no_token() {
    for fault in [Fault::DropRequest, Fault::DropReply, Fault::HangAfter] {
        let setup = Setup::new();
        let transcript = &setup.transcript;
        let redlock = setup.redlock();
        let guard = redlock.lock("held").await.unwrap();
        for node in &setup.nodes[..2] {
            node.set_rule(move |_, _| fault);
        }

        let unavailable = redlock.lock("r").try_acquire().await;
        assert!(matches!(unavailable, Err(Error::Unavailable(_))));
        transcript.result(&unavailable);
        let undecided = redlock.is_locked("held").await;
        assert!(matches!(undecided, Err(Error::Undecided(_))));
        transcript.result(&undecided);
        transcript.result(&guard.extend(TTL).await);
        transcript.result(&redlock.adopt(&guard.lease()).await);
        transcript.result(&redlock.reset("held").await);
        transcript.debug(&guard.release().await);

        transcript.assert_no_secrets(&["NodeFailed {"]);
    }
}

#[tokio::test(start_paused = true)]
async fn contention_errors_leak_no_token() {
    let setup = Setup::new();
    let _guard = setup.redlock().lock("r").await.unwrap();
    let result = setup.redlock().lock("r").timeout(SECOND).await;
    setup.transcript.result(&result);
    let Err(Error::TimedOut { last, .. }) = result else {
        panic!("{result:?}");
    };
    assert!(matches!(*last, Error::AttemptRefused(_)), "{last}");
    setup.transcript.error(&last);
    setup.transcript.assert_no_secrets(&["could not acquire"]);
}

#[tokio::test(start_paused = true)]
async fn process_pause_errors_leak_no_token() {
    let setup = Setup::new();
    let redlock = setup.redlock();
    for node in &setup.nodes {
        node.script(RequestKind::Acquire, [Fault::DelayReply(SECOND / 100)]);
    }
    let lock = redlock.lock("r");
    let mut attempt = pin!(lock.try_acquire());
    assert!((&mut attempt).now_or_never().is_none());
    advance(TTL).await;
    setup.transcript.result(&attempt.await);

    let running = setup.redlock().lock("job").await.unwrap();
    let once = redlock.once("job", 1, 60 * SECOND);
    let mut frozen = pin!(once.run(async |_| Ok::<_, Error>(())));
    timeout(SECOND, &mut frozen).await.unwrap_err();
    running.release().await;
    sleep(600 * SECOND).await;
    setup.transcript.result(&frozen.await);

    let expected = ["the quorum responded too late", "use a longer window"];
    setup.transcript.assert_no_secrets(&expected);
}

#[tokio::test(start_paused = true)]
async fn fencing_and_config_errors_leak_no_token() {
    let setup = Setup::new();
    let redlock = setup.redlock();
    let lock = redlock.lock("r").retry(Retry::none()).fenced();
    let guard = lock.clone().await.unwrap();
    let invalid = redlock.extend(&guard.lease(), Duration::ZERO).await;
    assert!(matches!(invalid, Err(Error::Config(_))));
    setup.transcript.result(&invalid);
    guard.release().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);

    for node in &setup.nodes {
        node.inner().clear_counter(&Resource::new("r").unwrap());
        node.inner().step_clock_back(40 * 24 * 3600 * SECOND);
    }
    setup.transcript.result(&lock.await);
    setup
        .transcript
        .assert_no_secrets(&["nodes have lost their counters"]);
}

#[test]
fn blocking_api_leaks_no_token() {
    let transcript = Transcript::default();
    let builder = redlocks::memory::builder().ttl(600 * SECOND);
    let builder = builder.observer(transcript.clone());
    let _log = transcript.record_log();
    let redlock = redlocks::blocking::Redlock::new(builder).unwrap();
    let guard = redlock.lock("r").unwrap();
    transcript.debug(&(&redlock, &guard, guard.lease()));
    transcript.debug(&guard.release());
    transcript.assert_no_secrets(&["Guard", "Released {"]);
}

/// Three nodes with fault injection, and a transcript that captures the log and every event.
struct Setup {
    nodes: Vec<Arc<FaultyNode<MemoryNode>>>,
    random: Arc<SimRandom>,
    transcript: Transcript,
    _log: DefaultGuard,
}

impl Setup {
    fn new() -> Self {
        let faulty = |node| Arc::new(FaultyNode::new(node));
        let transcript = Transcript::default();
        Self {
            nodes: MemoryNode::cluster(3).into_iter().map(faulty).collect(),
            random: Arc::new(SimRandom::new(0)),
            _log: transcript.record_log(),
            transcript,
        }
    }

    fn redlock(&self) -> Redlock {
        Redlock::builder()
            .nodes(self.nodes.clone())
            .random(Arc::clone(&self.random))
            .ttl(TTL)
            .observer(self.transcript.clone())
            .build()
            .unwrap()
    }

    fn memory(&self, node: usize) -> &MemoryNode {
        self.nodes[node].inner()
    }
}

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

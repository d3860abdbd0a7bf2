//! Tests leader election with `Election::run` on in-memory nodes: failover, observers, graceful
//! shutdown and progress timeouts.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU32, Ordering},
};

use futures::{FutureExt, StreamExt};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Redlock,
    node::{Capability, Delivery, FailureKind},
    recipes::Term,
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::process;
use crate::support::{MS, Nodes, SECOND, paused_runtime, signal_without_budget};

/// The number of current leaders, and every term's fencing token so far.
#[derive(Default)]
struct Terms {
    leaders: AtomicU32,
    fences: Mutex<Vec<u64>>,
}

/// Spawns a candidate that steps down `term_millis` milliseconds into each term.
fn spawn_candidate(redlock: Redlock, terms: &Arc<Terms>, term_millis: u32) -> JoinHandle<()> {
    let terms = Arc::clone(terms);
    tokio::spawn(async move {
        let body = async |term: Term| {
            assert_eq!(
                terms.leaders.fetch_add(1, Ordering::SeqCst),
                0,
                "split brain: two concurrent leaders"
            );
            let _end = OnDrop(|| _ = terms.leaders.fetch_sub(1, Ordering::SeqCst));
            terms.fences.lock().unwrap().push(term.fence().get());
            assert!(term.loss_signal().is_valid());
            sleep(term_millis * MS).await;
        };
        redlock.leader("l").run(body).await.unwrap();
    })
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[tokio::test(start_paused = true)]
async fn new_term_starts_after_leader_is_cancelled_or_steps_down() {
    let nodes = Nodes::new(3);
    let one = process(&nodes, "one");
    let two = process(&nodes, "two");
    let terms = Arc::new(Terms::default());
    let first = spawn_candidate(one.clone(), &terms, 1_000_000);
    sleep(10 * MS).await;
    let second = spawn_candidate(two.clone(), &terms, 500);
    sleep(5 * SECOND).await;
    let election = process(&nodes, "observer").leader("l");
    assert_eq!(
        name(election.current_leader().await.unwrap()).as_deref(),
        Some("one")
    );
    // Aborting the task drops the future, which releases the lock 100 ms later.
    first.abort();
    sleep(120 * MS).await;
    assert_eq!(
        name(election.current_leader().await.unwrap()).as_deref(),
        Some("two")
    );
    // The second leader steps down after half a second, but is reelected as the only candidate.
    sleep(5 * SECOND).await;
    second.abort();
    sleep(120 * MS).await;
    assert_eq!(election.current_leader().await.unwrap(), None);
    let fences = terms.fences.lock().unwrap();
    assert!(
        fences.len() >= 5 && fences.is_sorted_by(|earlier, later| earlier < later),
        "{fences:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn quorum_loss_ends_term_but_not_election() {
    let nodes = Nodes::new(3);
    let terms = Arc::new(Terms::default());
    let tasks =
        ["one", "two"].map(|owner| spawn_candidate(process(&nodes, owner), &terms, 1_000_000));
    sleep(SECOND).await;
    for round in 1..4 {
        assert_eq!(terms.fences.lock().unwrap().len(), round);
        (0..2).for_each(|node| nodes.memory(node).crash());
        sleep(60 * SECOND).await;
        assert_eq!(
            terms.leaders.load(Ordering::SeqCst),
            0,
            "the leader did not detect the quorum loss"
        );
        (0..2).for_each(|node| nodes.memory(node).restart());
        sleep(5 * SECOND).await;
    }
    tasks.iter().for_each(JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn former_leader_keeps_campaigning_after_auth_failure() {
    let nodes = Nodes::new(1);
    let auth_failure = Fault::Fail {
        kind: FailureKind::Misconfigured,
        delivery: Delivery::NotSent,
    };
    nodes.0[0].script(RequestKind::Acquire, [Fault::None, auth_failure]);
    let terms = AtomicU32::new(0);
    let body = async |_| _ = terms.fetch_add(1, Ordering::SeqCst);
    process(&nodes, "one")
        .leader("l")
        .run_with_shutdown(sleep(2500 * MS), body)
        .await
        .unwrap();
    assert_eq!(terms.into_inner(), 2);
}

#[tokio::test(start_paused = true)]
async fn former_leader_leaves_election_if_fencing_becomes_unsupported() {
    let nodes = Nodes::new(1);
    let body = async |_| nodes.memory(0).disable(Capability::Fencing);
    let result = process(&nodes, "one")
        .leader("l")
        .run_with_shutdown(sleep(10 * SECOND), body)
        .await;
    assert!(matches!(result, Err(Error::Config(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn current_leader_is_undecided_with_no_quorum() {
    let nodes = Nodes::new(3);
    (0..2).for_each(|node| nodes.memory(node).crash());
    let result = nodes.redlock().leader("l").current_leader().await;
    assert!(matches!(result, Err(Error::Undecided(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn observers_see_leader_changes() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "observer").leader("l");
    let mut changes = Box::pin(election.changes());
    assert_eq!(changes.next().await, Some(None));
    for owner in ["one", "two"] {
        let start = Instant::now();
        let guard = process(&nodes, owner).lock("l").await.unwrap();
        assert_eq!(name(changes.next().await.unwrap()).as_deref(), Some(owner));
        guard.release().await;
        assert_eq!(changes.next().await, Some(None));
        assert!(start.elapsed() < 3 * SECOND);
    }
    let _unlabeled = nodes.redlock().lock("l").await.unwrap();
    let leader = changes.next().await.unwrap().unwrap();
    let process_id = format!("/{}", std::process::id());
    assert!(leader.name().unwrap().ends_with(&process_id), "{leader}");
    assert!(leader.acquired_at().is_some());
}

#[tokio::test(start_paused = true)]
async fn election_recovers_after_work_fails_on_every_host() {
    let nodes = Nodes::new(3);
    let recovers_at = Instant::now() + SECOND;
    let elections = ["one", "two", "three"].map(|host| process(&nodes, host).leader("l"));
    for election in &elections {
        tokio::spawn(election.run(async move |_| {
            while Instant::now() >= recovers_at {
                sleep(SECOND).await;
            }
        }));
    }
    sleep(3 * SECOND).await;
    let leaders = elections.iter().filter(|election| election.is_leader());
    assert_eq!(leaders.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn invalid_name_is_rejected() {
    let nodes = Nodes::new(3);
    let invalid = process(&nodes, "one")
        .leader("")
        .run(async |_| ())
        .await
        .unwrap_err();
    assert!(matches!(invalid, Error::Config(_)), "{invalid}");
}

#[tokio::test(start_paused = true)]
async fn observers_skip_a_short_term_and_see_the_current_leader() {
    let nodes = Nodes::new(3);
    let mut changes = Box::pin(process(&nodes, "observer").leader("l").changes());
    assert_eq!(changes.next().await, Some(None));
    let two_terms = async {
        sleep(100 * MS).await;
        process(&nodes, "short")
            .lock("l")
            .await
            .unwrap()
            .release()
            .await;
        process(&nodes, "long").lock("l").await.unwrap()
    };
    let (seen, _guard) = tokio::join!(changes.next(), two_terms);
    assert_eq!(name(seen.unwrap()).as_deref(), Some("long"));
}

#[tokio::test(start_paused = true)]
async fn body_that_returns_immediately_runs_once_per_second() {
    let nodes = Nodes::new(3);
    let terms = AtomicU32::new(0);
    let body = async |_| {
        assert!(
            terms.fetch_add(1, Ordering::SeqCst) < 100,
            "the election is busy-looping"
        )
    };
    timeout(3500 * MS, process(&nodes, "one").leader("l").run(body))
        .await
        .unwrap_err();
    assert_eq!(terms.into_inner(), 4);
}

#[tokio::test(start_paused = true)]
async fn graceful_shutdown_holds_lock_until_body_returns() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one").leader("l");
    let start = Instant::now();
    let body = async |term: Term| {
        assert!(!term.is_shutting_down());
        term.shutdown_requested().await;
        assert!(term.is_shutting_down());
        assert_eq!(start.elapsed(), 2 * SECOND);
        // The cleanup takes longer than the TTL.
        sleep(3 * SECOND).await;
        assert_eq!(
            name(election.current_leader().await.unwrap()).as_deref(),
            Some("one")
        );
    };
    election
        .run_with_shutdown(sleep(2 * SECOND), body)
        .await
        .unwrap();
    assert_eq!(start.elapsed(), 5 * SECOND);
    assert_eq!(election.current_leader().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn non_leader_shuts_down_immediately() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one").leader("l");
    let assert_immediate_shutdown = async |expected_terms: u32| {
        let start = Instant::now();
        let terms = AtomicU32::new(0);
        let body = async |_| _ = terms.fetch_add(1, Ordering::SeqCst);
        election
            .run_with_shutdown(sleep(500 * MS), body)
            .await
            .unwrap();
        assert_eq!(
            (start.elapsed(), terms.into_inner()),
            (500 * MS, expected_terms)
        );
    };
    // After stepping down.
    assert_immediate_shutdown(1).await;
    // As a follower.
    let _leader = process(&nodes, "two").lock("l").await.unwrap();
    assert_immediate_shutdown(0).await;
    // During an outage.
    (0..3).for_each(|node| nodes.memory(node).crash());
    assert_immediate_shutdown(0).await;
}

#[tokio::test(start_paused = true)]
async fn no_term_starts_after_shutdown_signal() {
    let nodes = Nodes::new(3);
    let body = async |_| panic!("elected after the shutdown signal");
    process(&nodes, "one")
        .leader("l")
        .run_with_shutdown(async {}, body)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_signal_is_noticed_by_a_task_that_has_spent_its_budget() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one").leader("l");
    let body = async |_| panic!("elected after the shutdown signal");
    let signal = signal_without_budget().await;
    election.run_with_shutdown(signal, body).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_loss_during_shutdown_cancels_cleanup() {
    let nodes = Nodes::new(3);
    let body = async |term: Term| {
        term.shutdown_requested().await;
        (0..3).for_each(|node| nodes.memory(node).crash());
        sleep(SECOND).await;
        panic!("cleanup kept running after the lock was lost");
    };
    process(&nodes, "one")
        .leader("l")
        .run_with_shutdown(sleep(SECOND), body)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn spawned_body_can_own_and_borrow_captures() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one").leader("l");
    let (stop, stopped) = oneshot::channel::<()>();
    let task = tokio::spawn(async move {
        let names = Mutex::new(Vec::new());
        let borrowed = &names;
        let owned = "term".to_owned();
        let delay: Arc<dyn Fn() -> u32 + Send + Sync> = Arc::new(|| 1);
        let body = async move |_| {
            sleep(delay() * MS).await;
            borrowed.lock().unwrap().push(owned);
        };
        election.run_with_shutdown(stopped, body).await.unwrap();
        names.into_inner().unwrap()
    });
    sleep(1500 * MS).await;
    stop.send(()).unwrap();
    assert_eq!(task.await.unwrap(), ["term", "term"]);
}

#[tokio::test(start_paused = true)]
async fn term_ignores_builder_renewal_and_max_hold() {
    let nodes = Nodes::new(3);
    let builder = super::builder(&nodes)
        .renewal(redlocks::Renewal::off())
        .max_hold(2 * SECOND);
    let terms = Arc::default();
    let leader = spawn_candidate(builder.build().unwrap(), &terms, 60_000);
    sleep(10 * SECOND).await;
    assert_eq!(terms.fences.lock().unwrap().len(), 1);
    assert_eq!(terms.leaders.load(Ordering::SeqCst), 1);
    leader.abort();
}

#[tokio::test(start_paused = true)]
async fn configure_lock_max_hold_limits_term() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one")
        .leader("l")
        .configure_lock(|lock| lock.max_hold(2 * SECOND));
    let terms = AtomicU32::new(0);
    let body = async |term: Term| {
        terms.fetch_add(1, Ordering::SeqCst);
        term.shutdown_requested().await;
    };
    election
        .run_with_shutdown(sleep(4 * SECOND), body)
        .await
        .unwrap();
    assert_eq!(terms.into_inner(), 2);
}

#[tokio::test(start_paused = true)]
async fn configure_lock_renewal_interval_bounds_loss_detection() {
    let nodes = Nodes::new(3);
    let renewal = redlocks::Renewal::every(100 * MS);
    let election = process(&nodes, "one")
        .leader("l")
        .configure_lock(|lock| lock.ttl(60 * SECOND).renewal(renewal));
    let body = async |_| {
        (0..3).for_each(|node| nodes.memory(node).crash_with_data_loss());
        (0..3).for_each(|node| nodes.memory(node).restart());
        sleep(200 * MS).await;
        panic!("the term continued after its keys were lost");
    };
    election
        .run_with_shutdown(sleep(500 * MS), body)
        .await
        .unwrap();
}

fn name(leader: Option<redlocks::admin::Holder>) -> Option<String> {
    Some(leader?.name()?.to_owned())
}

#[tokio::test(start_paused = true)]
async fn term_lasts_while_leader_reports_progress() {
    let nodes = Nodes::new(3);
    let hosts = ["one", "two"].map(|name| process(&nodes, name));
    let leaders = || hosts.each_ref().map(|host| host.leader("l").is_leader());
    assert_eq!(leaders(), [false, false]);
    for host in &hosts {
        let election = host.leader("l").progress_timeout(2 * SECOND);
        let body = async |term: Term| {
            for _ in 0..60 {
                sleep(SECOND).await;
                term.report_progress();
            }
            std::future::pending::<()>().await;
        };
        tokio::spawn(async move { election.run(body).await });
        sleep(50 * MS).await;
    }
    sleep(61_800 * MS).await;
    assert_eq!(leaders(), [true, false]);
    sleep(200 * MS).await;
    assert_eq!(leaders(), [false, false]);
    sleep(10 * SECOND).await;
    assert_eq!(leaders(), [false, true]);

    let invalid = hosts[0]
        .leader("l")
        .progress_timeout(std::time::Duration::ZERO);
    assert!(matches!(
        invalid.run(async |_| ()).await,
        Err(Error::Config(_))
    ));
}

/// The progress timeout elapses long before the first renewal is due.
#[test]
fn progress_timeout_ends_term_of_leader_that_never_yields() {
    let runtime = paused_runtime();
    let _inside = runtime.enter();
    let redlock = Nodes::new(1).builder().build().unwrap();
    // Let the background task start and go to sleep before the term begins.
    let _guard = runtime.block_on(redlock.lock("r").into_future()).unwrap();
    runtime.block_on(sleep(MS));

    let election = redlock.leader("l").progress_timeout(100 * MS);
    let is_valid = Mutex::new(None);
    let body = async |term: Term| {
        // Block the leader while other tasks keep running, as on a multi-threaded runtime.
        runtime.block_on(sleep(101 * MS));
        *is_valid.lock().unwrap() = Some(term.loss_signal().is_valid());
    };
    assert!(election.run(body).now_or_never().is_none());
    assert_eq!(*is_valid.lock().unwrap(), Some(false));
}

#[tokio::test(start_paused = true)]
async fn progress_timeout_does_not_shorten_reported_validity() {
    let nodes = Nodes::new(3);
    let election = process(&nodes, "one")
        .leader("l")
        .progress_timeout(2 * SECOND);
    let (deadline_tx, mut deadline_rx) = tokio::sync::mpsc::unbounded_channel();
    let body = async move |term: Term| {
        sleep(1_900 * MS).await;
        // The leader may start synchronous work based on this deadline, and that can't be
        // cancelled.
        deadline_tx
            .send(Instant::now() + term.loss_signal().remaining())
            .unwrap();
        std::future::pending::<()>().await;
    };
    tokio::spawn(async move { election.run(body).await });
    let valid_until = deadline_rx.recv().await.unwrap();

    let _next = process(&nodes, "two").lock("l").await.unwrap();
    assert!((valid_until..valid_until + SECOND).contains(&Instant::now()));
}

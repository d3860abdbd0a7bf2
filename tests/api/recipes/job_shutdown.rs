//! Verifies, on in-memory nodes, that `Job::run_with_shutdown` ends a wait but never a running job.

use std::{
    future::{pending, poll_fn, ready},
    sync::Arc,
    task::Poll,
};

use redlock_testkit::{Fault, RequestKind};
use redlocks::{LockHandle, Redlock, node::Resource, recipes::Job};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{builder, process};
use crate::{
    lock::event_log::EventLog,
    support::{MS, Nodes, SECOND, signal_without_budget},
};

#[tokio::test(start_paused = true)]
async fn signal_before_the_call_sends_no_requests() {
    let host = Host::new();
    let result = host.job().run_with_shutdown(ready(()), must_not_run).await;
    assert_eq!(result.unwrap(), None);
    assert_eq!(host.log.read_all(), ["created job"]);
    let calls = host.nodes.memory(0).calls();
    assert_eq!((calls.inspect, calls.acquire), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn signal_is_noticed_by_a_task_that_has_spent_its_budget() {
    let host = Host::new();
    let signal = signal_without_budget().await;
    let result = host.job().run_with_shutdown(signal, must_not_run).await;
    assert_eq!(result.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn signal_ends_the_wait_for_another_host() {
    let host = Host::new();
    host.nodes.occupy(0..3, "job", 30 * SECOND).await;
    let signal = async {
        sleep(SECOND).await;
        assert_eq!(host.count_tickets(), 3);
    };
    let start = Instant::now();
    let result = host.job().run_with_shutdown(signal, must_not_run).await;
    assert_eq!((result.unwrap(), start.elapsed()), (None, SECOND));
    assert_eq!(host.log.count("gave up cancelled"), 1);
    host.assert_left_no_trace().await;
}

#[tokio::test(start_paused = true)]
async fn signal_ends_the_wait_during_an_outage() {
    let host = Host::new();
    (0..3).for_each(|node| host.nodes.memory(node).crash());
    let start = Instant::now();
    let run = host
        .job()
        .run_with_shutdown(sleep(20 * SECOND), must_not_run);
    assert_eq!((run.await.unwrap(), start.elapsed()), (None, 20 * SECOND));
    (0..3).for_each(|node| host.nodes.memory(node).restart());
    host.assert_left_no_trace().await;
}

/// The host reads the mark, acquires the lock and reads the mark again, which takes 10 ms each. The
/// last signal arrives together with the final response.
#[tokio::test(start_paused = true)]
async fn signal_at_any_step_of_the_acquisition_leaves_nothing_behind() {
    for millis in 0..=30 {
        let host = Host::new();
        for node in &host.nodes.0 {
            node.set_rule(|_, _| Fault::DelayReply(10 * MS));
        }
        let run = host
            .job()
            .run_with_shutdown(sleep(millis * MS), must_not_run);
        assert_eq!(run.await.unwrap(), None, "after {millis} ms");
        assert_eq!(host.log.count("acquired"), usize::from(millis > 20));
        host.assert_left_no_trace().await;
    }
}

/// Another thread can fire the signal after it was polled but before the acquisition completes.
/// These nodes respond immediately, so the entire acquisition falls into that gap.
#[tokio::test(start_paused = true)]
async fn job_does_not_start_if_signal_fires_while_the_lock_is_granted() {
    let host = Host::new();
    let signal = poll_fn(|_| match host.log.count("acquired") {
        0 => Poll::Pending,
        _ => Poll::Ready(()),
    });
    let result = host.job().run_with_shutdown(signal, must_not_run).await;
    assert_eq!(result.unwrap(), None);
    host.assert_left_no_trace().await;
}

#[tokio::test(start_paused = true)]
async fn running_job_completes_and_sets_its_mark() {
    let host = Host::new();
    let run = host
        .job()
        .run_with_shutdown(sleep(SECOND), async |_| sleep(30 * SECOND).await);
    assert_eq!(run.await.unwrap(), Some(()));
    assert_eq!((host.log.count("job"), host.log.count("job ran")), (1, 1));
    assert_eq!(host.nodes.tokens("job"), [None, None, None]);
    assert!(host.job().is_done().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn mark_is_retried_during_an_outage_despite_the_signal() {
    let host = Host::new();
    let job = host.job().configure_lock(|lock| lock.ttl(60 * SECOND));
    let start_outage = async |_| {
        for node in &host.nodes.0 {
            node.set_rule(|kind, _| match kind {
                RequestKind::Acquire => Fault::DropRequest,
                _ => Fault::None,
            });
        }
    };
    let end_outage = async {
        sleep(20 * SECOND).await;
        host.nodes.0.iter().for_each(|node| node.heal());
    };
    let run = job.run_with_shutdown(sleep(SECOND), start_outage);
    assert_eq!(tokio::join!(run, end_outage).0.unwrap(), Some(()));
    assert!(job.is_done().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn skipped_and_dropped_calls_are_still_reported() {
    let host = Host::new();
    let other = process(&host.nodes, "other").once("job", 1, 60 * SECOND);
    let (_guard, mark) = other.acquire().await.unwrap().unwrap();
    let run = || host.job().run_with_shutdown(pending::<()>(), must_not_run);
    tokio::time::timeout(SECOND, run()).await.unwrap_err();
    assert_eq!(host.log.count("job failed"), 1);

    mark.set().await.unwrap();
    assert_eq!(run().await.unwrap(), None);
    assert_eq!(host.log.count("job skipped"), 1);
}

#[tokio::test(start_paused = true)]
async fn signal_and_job_can_borrow_inside_a_spawned_task() {
    let job = Host::new().job();
    let (_sender, mut shutdown) = mpsc::channel::<()>(1);
    let task = tokio::spawn(async move {
        let mut names = Vec::new();
        let body = async |_| {
            sleep(MS).await;
            names.push("report");
        };
        job.run_with_shutdown(shutdown.recv(), body).await.unwrap();
        names
    });
    assert_eq!(task.await.unwrap(), ["report"]);
}

/// An observed client and its three nodes.
struct Host {
    nodes: Nodes,
    redlock: Redlock,
    log: Arc<EventLog>,
}

impl Host {
    fn new() -> Self {
        let nodes = Nodes::new(3);
        let log = Arc::new(EventLog::default());
        let redlock = builder(&nodes).observer(Arc::clone(&log)).build().unwrap();
        Self {
            nodes,
            redlock,
            log,
        }
    }

    fn job(&self) -> Job {
        self.redlock.once("job", 1, 60 * SECOND)
    }

    fn count_tickets(&self) -> usize {
        let resource = Resource::new("job").unwrap();
        let tickets = |node| self.nodes.memory(node).queue(&resource).len();
        (0..3).map(tickets).sum()
    }

    /// Asserts that the host left no key, mark or ticket, and reported no outcome for the job.
    async fn assert_left_no_trace(&self) {
        self.nodes.assert_clean(&self.redlock).await;
        assert_eq!(self.count_tickets(), 0);
        assert_eq!(self.log.gauges(), (0, 0));
        assert_eq!(self.log.count("job"), 0, "{:?}", self.log.read_all());
    }
}

async fn must_not_run(_: LockHandle) {
    panic!("the job started");
}

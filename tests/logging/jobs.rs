//! Verifies how each way that a scheduled job's call can end is logged and counted, against an
//! in-memory node in virtual time.

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind, SimRandom};
use redlocks::{
    Error, Redlock,
    node::{Delivery, FailureKind, Resource},
    observe::MetricsObserver,
};
use redlocks_tests::timeouts::HOUR;
use tokio::time::{sleep, timeout};
use tracing::level_filters::LevelFilter;

use crate::levels::log;

/// Alerts match on the level, the message and the outcome.
#[test]
fn levels_messages_and_counts_are_stable() {
    let (lines, counts) = record(end_calls_in_every_way);
    let mut expected = vec![("INFO", "ran"), ("INFO", "skipped")];
    expected.extend([("WARN", "failed"); 7]);
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, (level, outcome)) in lines.iter().zip(expected) {
        let start = format!(r#"{level} message=job finished resource="job" outcome="{outcome}""#);
        assert!(line.starts_with(&start), "{line}");
    }
    let expected = [("failed", 7), ("ran", 1), ("skipped", 1)];
    assert_eq!(counts, expected.map(|(name, n)| (name.into(), n)).into());
}

#[test]
fn failed_call_logs_tick_start_duration_and_library_error() {
    let (lines, _) = record(end_calls_in_every_way);
    for (details, expected) in [
        (r#""error" started=true elapsed=5s"#, None),
        (r#""in\nvalid" started=false "#, Some("the window must be")),
        (r#""contended" started=false "#, Some("held by")),
        (r#""dropped" started=false elapsed=7s"#, None),
        (r#""lost" started=true "#, Some(r#"lost "job""#)),
        (r#""unmarked" started=true "#, Some("#redlocks:done:")),
        (r#""rejected" started=false "#, Some(r#"acquire "job""#)),
    ] {
        let details = format!(r#"outcome="failed" tick={details}"#);
        let line = lines.iter().find(|line| line.contains(&details));
        let line = line.unwrap_or_else(|| panic!("no {details}: {lines:#?}"));
        match (line.split_once(" error="), expected) {
            (Some((_, error)), Some(expected)) => assert!(error.contains(expected), "{line}"),
            (error, expected) => assert!(error.is_none() && expected.is_none(), "{line}"),
        }
    }
    assert!(!lines.concat().contains("secret"), "{lines:#?}");
}

#[test]
fn mark_that_is_set_on_second_try_counts_as_ran() {
    let (lines, _) = record(async |node, redlock| {
        let job = redlock.once_per_tick("job", HOUR);
        let (_guard, mark) = job.acquire().await.unwrap().unwrap();
        node.script(RequestKind::Acquire, [REJECT]);
        mark.set().await.unwrap_err();
        mark.set().await.unwrap();
    });
    let ran = r#"INFO message=job finished resource="job" outcome="ran" started=true elapsed=0µs"#;
    assert_eq!(lines, [ran]);
}

/// A lock timeout doesn't bring the wait back, and an outage is still a failure.
#[test]
fn skip_if_running_skips_without_waiting_or_warning() {
    let (lines, counts) = record(async |node, redlock| {
        let job = |tick| {
            let job = redlock.once("job", tick, HOUR).skip_if_running();
            job.configure_lock(|lock| lock.timeout(HOUR))
        };
        let other_host = Redlock::builder().node(node.inner().clone());
        for host in [&other_host.build().unwrap(), redlock] {
            let running = host.lock("job").await.unwrap();
            assert_eq!(job(1).run(async |_| ()).await.unwrap(), None);
            running.release().await;
        }
        assert_eq!(job(1).run(async |_| ()).await.unwrap(), Some(()));
        node.inner().crash();
        job(2).run(async |_| ()).await.unwrap_err();
    });
    let skipped = r#"outcome="skipped" tick="1" started=false elapsed=0µs"#;
    let skipped = format!(r#"INFO message=job finished resource="job" {skipped}"#);
    assert_eq!(lines[..2], [&*skipped; 2]);
    let expected = [("failed", 1), ("ran", 1), ("skipped", 2)];
    assert_eq!(counts, expected.map(|(name, n)| (name.into(), n)).into());
}

#[test]
fn schedule_logs_each_attempt_with_its_error() {
    let (lines, counts) = record(async |_, redlock| {
        let attempts = AtomicU32::new(0);
        let (stop, mut signal) = tokio::sync::mpsc::channel::<()>(1);
        let job = async |_| match attempts.fetch_add(1, Ordering::Relaxed) {
            0 => Err(anyhow::anyhow!("no\nroute").context("billing failed")),
            1 => panic!("a bug in the job"),
            _ => Ok(stop.send(()).await?),
        };
        let schedule = redlock.schedule("job", "@hourly");
        let run = schedule.run_with_shutdown(signal.recv(), job);
        run.await.unwrap();
    });
    let expected = [
        ("WARN", r#"job_error="billing failed: no\nroute""#),
        ("WARN", r#"job_error="the job panicked""#),
        ("INFO", "elapsed=0µs"),
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (number, (line, (level, end))) in (1..).zip(lines.iter().zip(expected)) {
        let attempt = format!(r#":00:00Z" attempt={number} started=true"#);
        let is_expected = line.starts_with(level) && line.contains(&attempt) && line.ends_with(end);
        assert!(is_expected, "{line}");
    }
    assert_eq!((counts["failed"], counts["ran"]), (2, 1));
}

#[test]
fn schedule_warns_about_change_and_abandoned_tick() {
    let lines = log(LevelFilter::WARN, async |nodes, _| {
        let redlock = Redlock::builder().node(nodes[0].clone()).build().unwrap();
        for expression in ["* * * * *", "*/1 * * * *"] {
            let schedule = redlock.schedule("job", expression);
            let killed = timeout(90 * SECOND, schedule.run(async |_| pending::<()>().await));
            killed.await.unwrap_err();
            sleep(120 * SECOND).await;
        }
    });
    for message in ["replaced another expression", "the tick never succeeded"] {
        let count = lines.iter().filter(|line| line.contains(message)).count();
        assert_eq!(count, 1, "{message}: {lines:#?}");
    }
}

#[test]
fn schedule_that_fails_to_start_is_named() {
    let lines = log(LevelFilter::WARN, async |nodes, _| {
        let redlock = Redlock::builder().node(nodes[0].clone()).build().unwrap();
        let schedule = redlock.schedule("billing", "*/90 * * * *");
        schedule.run(async |_| ()).await.unwrap_err();
    });
    let expected = r#"a schedule failed to start resource="billing""#;
    assert!(lines.concat().contains(expected), "{lines:#?}");
}

#[test]
fn exhausted_tick_is_logged_once_despite_rereads() {
    let lines = log(LevelFilter::WARN, async |nodes, _| {
        let redlock = Redlock::builder().node(nodes[0].clone()).build().unwrap();
        let (sender, mut failures) = tokio::sync::mpsc::unbounded_channel();
        let signal = async {
            failures.recv().await;
            sleep(HOUR / 2).await;
        };
        let schedule = redlock.schedule("job", "@hourly").max_attempts(1);
        let job = async |_| sender.send(()).map_or(Ok(()), |()| Err("failed"));
        schedule.run_with_shutdown(signal, job).await.unwrap();
    });
    let count = lines.concat().matches("used up its attempts").count();
    assert_eq!(count, 1, "{lines:#?}");
}

/// Makes one call per ending, and names each tick after it.
async fn end_calls_in_every_way(node: &FaultyNode<MemoryNode>, redlock: &Redlock) {
    let job = |tick| redlock.once("job", tick, HOUR);
    let work = async |_| sleep(5 * SECOND).await;
    assert_eq!(job("done").run(work).await.unwrap(), Some(()));
    assert_eq!(job("done").run(work).await.unwrap(), None);

    let fail = async |handle| {
        work(handle).await;
        Err::<(), _>(anyhow::anyhow!("the application's secret"))
    };
    job("error").run(fail).await.unwrap_err();

    let invalid = redlock.once("job", "in\nvalid", Duration::ZERO);
    assert!(matches!(invalid.run(work).await, Err(Error::Config(_))));

    let running = redlock.lock("job").await.unwrap();
    let impatient = job("contended").configure_lock(|lock| lock.timeout(Duration::ZERO));
    assert!(impatient.run(work).await.unwrap_err().is_contended());
    let dropped = timeout(7 * SECOND, job("dropped").run(work));
    dropped.await.unwrap_err();
    let stopped = job("shutdown").run_with_shutdown(sleep(SECOND), work);
    assert_eq!(stopped.await.unwrap(), None);
    running.release().await;

    let lose_lock = async |_| {
        node.inner().evict(&Resource::new("job").unwrap());
        pending::<()>().await;
    };
    let lost = job("lost").run(lose_lock).await;
    assert!(matches!(lost, Err(Error::Lost { .. })));

    let reject_acquires = async |_| {
        node.set_rule(|kind, _| match kind {
            RequestKind::Acquire => REJECT,
            _ => Fault::None,
        });
    };
    job("unmarked").run(reject_acquires).await.unwrap_err();
    job("rejected").run(work).await.unwrap_err();
}

/// Runs a scenario, and returns its jobs' log lines and `redlock_jobs_total` by outcome.
fn record(
    scenario: impl AsyncFnOnce(&FaultyNode<MemoryNode>, &Redlock),
) -> (Vec<String>, BTreeMap<String, u64>) {
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let mut lines = log(LevelFilter::INFO, async |nodes, _| {
        let node = Arc::new(FaultyNode::new(nodes[0].clone()));
        let builder = Redlock::builder().node(Arc::clone(&node));
        let builder = builder.observer(MetricsObserver::new());
        scenario(&node, &builder.random(SimRandom::new(0)).build().unwrap()).await;
    });
    lines.retain(|line| line.contains("message=job "));
    let mut counts = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        if let ("redlock_jobs_total", DebugValue::Counter(count)) = (key.key().name(), value) {
            let outcome = key.key().labels().next().unwrap();
            counts.insert(outcome.value().to_owned(), count);
        }
    }
    (lines, counts)
}

const REJECT: Fault = Fault::Fail {
    kind: FailureKind::Misconfigured,
    delivery: Delivery::Refused,
};
const SECOND: Duration = Duration::from_secs(1);

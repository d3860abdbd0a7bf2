//! Tests the handle that `run` passes to its closure, and a leader's term, against in-memory nodes.

use std::{
    cell::Cell,
    future::pending,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use futures::FutureExt;
use redlocks::{
    Error, LockHandle, LossReason, Redlock,
    observe::{Event, EventKind, Observer},
};
use tokio::time::{advance, sleep, timeout};

use crate::support::{MS, Nodes, SECOND, VALIDITY};

#[tokio::test(start_paused = true)]
async fn handle_describes_the_held_lock() {
    let nodes = Nodes::new(1);
    let lock = nodes.redlock().lock_all(["b", "a"]);
    let body = async |handle: LockHandle| {
        assert_eq!(handle.resource(), "a");
        assert_eq!(handle.resources().as_slice(), ["a", "b"]);
        assert_eq!(nodes.tokens("b"), [Some(handle.token().clone())]);
        assert_eq!(handle.fence(), None);
        sleep(100 * MS).await;
        assert_eq!(handle.remaining(), VALIDITY - 100 * MS);
    };
    lock.run(body).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn handle_stays_valid_while_the_lock_is_renewed() {
    for method in METHODS {
        let redlock = Nodes::new(3).builder().ttl(SECOND).build().unwrap();
        let body = async |handle: LockHandle| {
            sleep(5 * SECOND).await;
            assert!(handle.is_valid() && handle.remaining() > SECOND / 2);
            handle.check()
        };
        method.run(&redlock, body).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn check_reports_a_loss_to_a_closure_that_never_yields() {
    for method in METHODS {
        let redlock = Nodes::new(3).redlock();
        let mut steps = 0;
        let body = async |handle: LockHandle| {
            for _ in 0..10 {
                handle.check()?;
                block_for(300 * MS);
                steps += 1;
            }
            Ok(())
        };
        let result = method.run(&redlock, body).await;
        assert_eq!(reason(result), Some(LossReason::Expired), "{method:?}");
        assert_eq!(steps, 4, "{method:?}");
        assert!(!job(&redlock).is_done().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn thread_that_outlives_run_sees_how_the_lock_ended() {
    for method in METHODS {
        for exit in EXITS {
            let losses = Arc::new(Losses::default());
            let builder = Nodes::new(3).builder().observer(Arc::clone(&losses));
            let redlock = builder.max_hold(SECOND).build().unwrap();
            let (resume, resumed) = mpsc::channel();
            let mut worker = None;
            let body = async |handle: LockHandle| {
                let runtime = tokio::runtime::Handle::current();
                worker = Some(thread::spawn(move || {
                    let _virtual_time = runtime.enter();
                    resumed.recv().unwrap();
                    assert!(!handle.is_valid() && handle.remaining().is_zero());
                    (reason(handle.check()), handle.loss_signal().reason())
                }));
                exit.finish().await
            };
            exit.drive(method.run(&redlock, body)).await;

            resume.send(()).unwrap();
            let (checked, signaled) = worker.unwrap().join().unwrap();
            let loss = (exit == Exit::Loss).then_some(LossReason::MaxHoldExceeded);
            let case = format!("{method:?}, {exit:?}");
            assert_eq!(checked, loss.or(Some(LossReason::Released)), "{case}");
            assert_eq!(signaled, loss, "{case}");
            let reported = losses.0.load(Ordering::Relaxed);
            assert_eq!(reported, usize::from(loss.is_some()), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handle_does_not_keep_the_lock_held() {
    for min_hold in [Duration::ZERO, 100 * MS] {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        let lock = redlock.lock("r").min_hold(min_hold);
        let run = lock.run(async |handle| Ok::<_, Error>(handle.clone()));
        let handle = run.await.unwrap();
        assert_eq!(reason(handle.check()), Some(LossReason::Released));
        nodes.assert_clean(&redlock).await;
        assert!(lock.timeout(MS).await.is_ok());
    }
}

/// Destructors in the closure, such as one that kills a child process, still run under the lock.
#[tokio::test(start_paused = true)]
async fn body_is_dropped_before_the_lock_is_released() {
    for exit in EXITS.into_iter().filter(|exit| *exit != Exit::Loss) {
        let was_held = Cell::new(None);
        for method in METHODS {
            let body = async |handle: LockHandle| {
                let _probe = OnDrop(|| was_held.set(Some(handle.is_valid())));
                exit.finish().await
            };
            exit.drive(method.run(&Nodes::new(3).redlock(), body)).await;
            assert_eq!(was_held.take(), Some(true), "{method:?}, {exit:?}");
        }
        let election = Nodes::new(3).redlock().leader("r");
        let lead = election.run(async |term| {
            let _probe = OnDrop(|| was_held.set(Some(term.is_valid())));
            let _ = exit.finish().await;
        });
        exit.drive(lead).await;
        assert_eq!(was_held.take(), Some(true), "leader, {exit:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn fenced_job_can_read_its_token() {
    let redlock = Nodes::new(3).redlock();
    let earlier = redlock.lock("r").fenced().await.unwrap().fence();
    let job = job(&redlock).configure_lock(|lock| lock.fenced().into());
    let run = job.run(async |handle| Ok::<_, Error>(handle.fence()));
    assert!(run.await.unwrap().flatten() > Some(earlier));
}

#[tokio::test(start_paused = true)]
async fn leader_term_notices_a_progress_timeout_without_yielding() {
    let election = Nodes::new(3).redlock().leader("r");
    let leadership = election.progress_timeout(100 * MS).spawn();
    let term = leadership.elected().await.unwrap();
    block_for(99 * MS);
    assert!(term.is_valid());
    block_for(MS);
    assert!(!term.is_valid());
    assert_eq!(reason(term.check()), Some(LossReason::NoProgress));
}

#[tokio::test(start_paused = true)]
async fn leader_term_stays_invalid_after_reelection() {
    let leadership = Nodes::new(3).redlock().leader("r").spawn();
    let first = leadership.elected().await.unwrap();
    leadership.step_down(&first);
    let second = leadership.elected().await.unwrap();
    assert_eq!(reason(first.check()), Some(LossReason::Released));
    second.check().unwrap();
    leadership.resign().await;
    assert_eq!(reason(second.check()), Some(LossReason::Released));
}

/// A method that passes a handle to its closure.
#[derive(Clone, Copy, Debug)]
enum Method {
    Run,
    TryRun,
    Job,
}

const METHODS: [Method; 3] = [Method::Run, Method::TryRun, Method::Job];

impl Method {
    async fn run(
        self,
        redlock: &Redlock,
        body: impl AsyncFnOnce(LockHandle) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self {
            Self::Run => redlock.lock("r").run(body).await,
            Self::TryRun => redlock.lock("r").try_run(body).await.map(Option::unwrap),
            Self::Job => job(redlock).run(body).await.map(Option::unwrap),
        }
    }
}

/// A way in which a closure can stop running.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Exit {
    Return,
    Error,
    Panic,
    Cancellation,
    Loss,
}

const EXITS: [Exit; 5] = [
    Exit::Return,
    Exit::Error,
    Exit::Panic,
    Exit::Cancellation,
    Exit::Loss,
];

impl Exit {
    /// The closure's last step.
    async fn finish(self) -> Result<(), Error> {
        match self {
            Self::Return => Ok(()),
            Self::Error => Err(Error::Overloaded),
            Self::Panic => panic!("injected panic in the closure"),
            Self::Cancellation | Self::Loss => pending().await,
        }
    }

    /// Polls `run`, and cancels it in time to avoid a loss unless one is wanted.
    async fn drive(self, run: impl Future) {
        let limit = if self == Self::Loss {
            5 * SECOND
        } else {
            100 * MS
        };
        let result = AssertUnwindSafe(timeout(limit, run)).catch_unwind().await;
        assert_eq!(result.is_err(), self == Self::Panic);
    }
}

/// Counts the losses that are reported to observers.
#[derive(Debug, Default)]
struct Losses(AtomicUsize);

impl Observer for Losses {
    fn event(&self, event: &Event<'_>) {
        if matches!(event.kind, EventKind::Lost { .. }) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

fn job(redlock: &Redlock) -> redlocks::recipes::Job {
    redlock.once("r", 1, 60 * SECOND)
}

/// Advances the virtual clock without letting other tasks run, as synchronous work would.
fn block_for(duration: Duration) {
    advance(duration).now_or_never();
}

fn reason(result: Result<(), Error>) -> Option<LossReason> {
    match result.err()? {
        Error::Lost { reason, .. } => Some(reason),
        error => panic!("expected a loss: {error}"),
    }
}

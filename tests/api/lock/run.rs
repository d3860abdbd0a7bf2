//! Tests `run` and `while_held`, which execute a critical section under the lock, against in-memory
//! nodes.

use std::{cell::Cell, panic::AssertUnwindSafe, pin::pin, task::Poll};

use crate::support::{LEAD, MS, Nodes, SECOND, VALIDITY};
use futures::FutureExt;
use redlocks::{Error, Lock, LossReason, node::Capability};
use tokio::time::{Instant, advance, sleep};

#[tokio::test(start_paused = true)]
async fn panic_releases_the_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock.lock("r");
    let run = lock.run(async |_| -> Result<(), Error> { panic!("injected panic in the closure") });
    AssertUnwindSafe(run).catch_unwind().await.unwrap_err();
    nodes.assert_clean(&redlock).await;
}

/// The futures are `Send` even if the closure borrows from its environment.
#[tokio::test(start_paused = true)]
async fn every_call_can_be_spawned() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let all = {
        let redlock = redlock.clone();
        async move {
            let mut count = 0;
            redlock
                .lock("run")
                .run(async |handle| count += handle.token().as_bytes().len())
                .await?;
            let guard = redlock.lock("r").timeout(SECOND).await?;
            guard.extend(SECOND).await?;
            let guard = redlock.adopt(&guard.into_lease()).await?;
            guard.release().await;
            Ok::<_, Error>(count)
        }
    };
    assert!(tokio::spawn(all).await.unwrap().unwrap() > 40);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn closure_is_cancelled_when_lock_expires() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let start = Instant::now();
    let lost = redlock
        .lock("r")
        .run(async |_| sleep(5 * SECOND).await)
        .await
        .unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::Expired,
                ..
            }
        ),
        "{lost}"
    );
    // Timers are imprecise, so the loss is reported slightly early to ensure it's never late.
    assert!(start.elapsed() >= VALIDITY - LEAD && start.elapsed() <= VALIDITY);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn closure_is_not_polled_after_pause_longer_than_validity() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock.lock("r");
    let polls = Cell::new(0);
    let mut run = pin!(lock.run(async |_| {
        std::future::poll_fn(|_| {
            polls.set(polls.get() + 1);
            Poll::<()>::Pending
        })
        .await;
    }));
    assert!((&mut run).now_or_never().is_none());
    advance(VALIDITY).await;
    assert!(run.await.is_err());
    assert_eq!(polls.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn closure_does_not_run_without_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    let body = async |_| -> Result<(), Error> { panic!("ran without the lock") };
    let error = redlock.lock("r").timeout(MS).run(body).await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert_eq!(redlock.lock("r").try_run(body).await.unwrap(), None);
}

/// Both lock errors and the closure's own errors convert into the caller's error type, as with `?`.
#[tokio::test(start_paused = true)]
async fn closure_can_return_any_error_implementing_from() {
    #[derive(Debug, thiserror::Error)]
    enum JobError {
        #[error(transparent)]
        Lock(#[from] Error),
        #[error("the job failed")]
        Job,
    }

    async fn with_unit(lock: &Lock) -> Result<(), Error> {
        lock.run(async |_| ()).await
    }
    async fn with_boxed_error(lock: &Lock) -> Result<u8, Box<dyn std::error::Error>> {
        lock.run(async |_| Err("the job failed".into())).await
    }
    async fn with_anyhow(lock: &Lock) -> anyhow::Result<u8> {
        let number = lock.run(async |_| anyhow::Ok("42".parse()?)).await?;
        Ok(number)
    }
    async fn with_custom_error(lock: &Lock) -> Result<u8, JobError> {
        lock.run(async |_| Err(JobError::Job)).await
    }

    let nodes = Nodes::new(3);
    let lock = nodes.redlock().lock("r");
    with_unit(&lock).await.unwrap();
    assert_eq!(
        with_boxed_error(&lock).await.unwrap_err().to_string(),
        "the job failed"
    );
    assert_eq!(with_anyhow(&lock).await.unwrap(), 42);
    assert!(matches!(with_custom_error(&lock).await, Err(JobError::Job)));
    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    assert!(matches!(
        with_custom_error(&lock.timeout(MS)).await,
        Err(JobError::Lock(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn while_held_passes_errors_through_and_cancels_on_loss() {
    let nodes = Nodes::new(3);
    let guard = nodes.redlock().lock("r").await.unwrap();
    let failing = async { Err::<(), _>(std::io::Error::other("disk full")) };
    assert_eq!(
        guard
            .while_held(failing)
            .await
            .unwrap()
            .unwrap_err()
            .to_string(),
        "disk full"
    );
    assert!(guard.is_valid());

    let start = Instant::now();
    let lost = guard.while_held(sleep(5 * SECOND)).await.unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::Expired,
                ..
            }
        ),
        "{lost}"
    );
    assert!(start.elapsed() <= VALIDITY);
    guard
        .while_held(async { panic!("ran without the lock") })
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn run_reports_loss_detected_at_release() {
    for count in [1, 3] {
        let nodes = Nodes::new(count);
        let redlock = nodes.redlock();
        let reset = async || drop(nodes.redlock().reset("r").await.unwrap());
        let result = redlock.lock("r").run(async |_| reset().await).await;
        assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");

        let failing = async |_| -> anyhow::Result<()> {
            reset().await;
            anyhow::bail!("the closure failed")
        };
        let error = redlock.lock("r").run(failing).await.unwrap_err();
        assert_eq!(error.to_string(), "the closure failed");

        let job = redlock.once("r", 1, 60 * SECOND);
        assert_eq!(job.run(async |_| reset().await).await.unwrap(), Some(()));
        let election = redlock.leader("r");
        election
            .run_with_shutdown(sleep(5 * SECOND), async |_| reset().await)
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn refused_release_is_not_a_loss_without_at_most_once_delivery() {
    let nodes = Nodes::new(1);
    nodes.memory(0).disable(Capability::AtMostOnce);
    let lock = nodes.redlock().lock("r");
    lock.run(async |handle| nodes.memory(0).evict(handle.resource()))
        .await
        .unwrap();
}

/// The release isn't sent to that node, so its delivery guarantees don't matter.
#[tokio::test(start_paused = true)]
async fn node_that_refused_acquire_counts_toward_loss_at_release() {
    let nodes = Nodes::new(3);
    nodes.memory(0).disable(Capability::AtMostOnce);
    nodes.occupy([0], "r", SECOND).await;
    let lock = nodes.redlock().lock("r");
    let result = lock
        .run(async |handle| nodes.memory(1).evict(handle.resource()))
        .await;
    assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn expiry_during_release_is_not_a_loss() {
    let nodes = Nodes::new(1);
    let lock = nodes
        .redlock()
        .lock("r")
        .ttl(SECOND)
        .renewal(redlocks::Renewal::off());
    let guard = lock.await.unwrap();
    sleep(980 * MS).await;
    nodes.memory(0).hang();
    let (release, ()) = tokio::join!(guard.release(), async {
        sleep(30 * MS).await;
        nodes.memory(0).resume();
    });
    assert_eq!(release.outcome(), redlocks::ReleaseOutcome::Expired);
    release.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn while_held_drops_its_body_as_soon_as_it_reports_a_loss() {
    let redlock = Nodes::new(1).redlock();
    let guard = redlock.lock("r").await.unwrap();
    let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let mut call = pin!(guard.while_held(async {
        std::future::pending::<()>().await;
        drop(alive);
    }));
    assert!(futures::poll!(&mut call).is_pending());
    let _reset = redlock.reset("r").await.unwrap();
    (&mut call).await.unwrap_err();
    assert!(dropped.now_or_never().is_some(), "the body is still alive");
}

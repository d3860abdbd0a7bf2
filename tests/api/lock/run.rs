//! `run`: a function that is called while the lock is held.

use std::{cell::Cell, panic::AssertUnwindSafe, pin::pin, task::Poll};

use crate::support::{LEAD, MS, Nodes, SECOND, VALIDITY};
use futures::FutureExt;
use redlocks::{Error, Lock, LossReason, node::Capability};
use tokio::time::{Instant, advance, sleep};

#[tokio::test(start_paused = true)]
async fn a_panic_releases_the_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock.lock("r");
    let run = lock.run(async |_| -> Result<(), Error> { panic!("in the body") });
    AssertUnwindSafe(run).catch_unwind().await.unwrap_err();
    nodes.assert_clean(&redlock).await;
}

/// The futures are `Send`, even if the function borrows.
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
                .run(async |lease| count += lease.token().as_bytes().len())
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
async fn the_body_is_dropped_when_the_validity_ends() {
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
    // Timers are not exact, so the loss is reported a little earlier, and never later.
    assert!(start.elapsed() >= VALIDITY - LEAD && start.elapsed() <= VALIDITY);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn the_body_is_not_polled_after_a_pause_longer_than_the_validity() {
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
async fn the_body_does_not_run_without_the_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    let body = async |_| -> Result<(), Error> { panic!("without the lock") };
    let error = redlock.lock("r").timeout(MS).run(body).await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert_eq!(redlock.lock("r").try_run(body).await.unwrap(), None);
}

/// The question mark converts the errors of the lock and of the body into the caller's type.
#[tokio::test(start_paused = true)]
async fn the_body_may_return_any_error_that_implements_from() {
    #[derive(Debug, thiserror::Error)]
    enum JobError {
        #[error(transparent)]
        Lock(#[from] Error),
        #[error("the job has failed")]
        Job,
    }

    async fn nothing(lock: &Lock) -> Result<(), Error> {
        lock.run(async |_| ()).await
    }
    async fn boxed(lock: &Lock) -> Result<u8, Box<dyn std::error::Error>> {
        lock.run(async |_| Err("the job has failed".into())).await
    }
    async fn with_anyhow(lock: &Lock) -> anyhow::Result<u8> {
        let number = lock.run(async |_| anyhow::Ok("42".parse()?)).await?;
        Ok(number)
    }
    async fn own(lock: &Lock) -> Result<u8, JobError> {
        lock.run(async |_| Err(JobError::Job)).await
    }

    let nodes = Nodes::new(3);
    let lock = nodes.redlock().lock("r");
    nothing(&lock).await.unwrap();
    assert_eq!(
        boxed(&lock).await.unwrap_err().to_string(),
        "the job has failed"
    );
    assert_eq!(with_anyhow(&lock).await.unwrap(), 42);
    assert!(matches!(own(&lock).await, Err(JobError::Job)));
    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    assert!(matches!(
        own(&lock.timeout(MS)).await,
        Err(JobError::Lock(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn while_held_takes_a_job_with_any_error_and_drops_it_when_the_lock_is_lost() {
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
        .while_held(async { panic!("without the lock") })
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_loss_that_only_the_release_finds_is_reported() {
    for count in [1, 3] {
        let nodes = Nodes::new(count);
        let redlock = nodes.redlock();
        let reset = async || drop(nodes.redlock().reset("r").await.unwrap());
        let result = redlock.lock("r").run(async |_| reset().await).await;
        assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");

        let failing = async |_| -> anyhow::Result<()> {
            reset().await;
            anyhow::bail!("of the body")
        };
        let error = redlock.lock("r").run(failing).await.unwrap_err();
        assert_eq!(error.to_string(), "of the body");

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
async fn a_refusal_of_a_node_that_may_repeat_requests_proves_no_loss() {
    let nodes = Nodes::new(1);
    nodes.memory(0).disable(Capability::AtMostOnce);
    let lock = nodes.redlock().lock("r");
    lock.run(async |lease| nodes.memory(0).evict(lease.resource()))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_key_that_expires_after_the_body_proves_no_loss() {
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

//! The usage patterns that form the fault matrix's rows.

use std::{convert::Infallible, time::Duration};

use futures::{FutureExt, StreamExt, channel::mpsc, future::BoxFuture, select_biased};
use redlock_core::{ComputeError, Error, Redlock};
use redlock_testkit::MemoryCache;

use crate::harness::{Access, Recorder};

/// A way to use the library.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Usage {
    Waiting,
    Trying,
    Run,
    MultiLock,
    Fenced,
    Semaphore,
    ReadersAndWriters,
    Job,
    PeriodicJob,
    Leader,
    LeadershipHandle,
    CachedValue,
}

/// The parameters for a single call by one process.
pub(super) struct Call {
    pub(super) recorder: Recorder,
    pub(super) redlock: Redlock,
    pub(super) cache: MemoryCache,
    pub(super) process: usize,
    pub(super) name: String,
    /// The job's tick or the cached value's version.
    pub(super) round: usize,
    pub(super) timeout: Duration,
}

impl Usage {
    pub(super) const ALL: [Self; 12] = [
        Self::Waiting,
        Self::Trying,
        Self::Run,
        Self::MultiLock,
        Self::Fenced,
        Self::Semaphore,
        Self::ReadersAndWriters,
        Self::Job,
        Self::PeriodicJob,
        Self::Leader,
        Self::LeadershipHandle,
        Self::CachedValue,
    ];

    /// Returns whether one process does each round's work on behalf of all of them.
    pub(super) const fn runs_once(self) -> bool {
        matches!(self, Self::Job | Self::PeriodicJob | Self::CachedValue)
    }

    /// Returns the default lock TTL for this usage.
    pub(super) const fn ttl(self) -> Duration {
        Duration::from_secs(if self.is_job() { 60 } else { 10 })
    }

    pub(super) const fn is_job(self) -> bool {
        matches!(self, Self::Job | Self::PeriodicJob)
    }

    /// Returns how many of `calls` can run concurrently on one resource, assuming none is a writer.
    pub(super) const fn max_concurrency(self, calls: usize) -> usize {
        match self {
            Self::Semaphore => PERMITS,
            Self::ReadersAndWriters => calls,
            _ => 1,
        }
    }

    /// Runs `work` under this usage's locking primitive.
    pub(super) async fn call(
        self,
        call: Call,
        work: impl Fn() -> BoxFuture<'static, ()> + Send + Sync,
    ) -> Result<(), Error> {
        let Call {
            recorder,
            redlock,
            cache,
            process,
            name,
            round,
            timeout,
        } = call;
        let lock = redlock.lock(&name).timeout(timeout);
        let rw_lock = redlock.rw_lock(&name).timeout(timeout);
        let (guard, access) = match self {
            Self::Waiting => (lock.await?, Access::Exclusive),
            Self::Trying => match lock.try_acquire().await? {
                Some(guard) => (guard, Access::Exclusive),
                None => return Ok(()),
            },
            Self::Run => return lock.run(|_| work()).await,
            Self::MultiLock => {
                let lock = redlock.lock_all([name.clone(), format!("{name}:{process}")]);
                (lock.timeout(timeout).await?, Access::Exclusive)
            }
            Self::Fenced => (lock.fenced().await?.into(), Access::Exclusive),
            Self::Semaphore => {
                let semaphore = redlock.semaphore(&name, PERMITS).timeout(timeout);
                (semaphore.acquire().await?, Access::Permit(PERMITS))
            }
            Self::ReadersAndWriters if process == round => (rw_lock.write().await?, Access::Write),
            Self::ReadersAndWriters => (rw_lock.read().await?, Access::Read),
            Self::Job => {
                return redlock
                    .once(name, round, HOUR)
                    .run(|_| work())
                    .await
                    .map(drop);
            }
            Self::PeriodicJob => {
                // Each period has its own marks.
                let job = redlock.once_per_tick(name, HOUR * (round as u32 + 1));
                return job.run(|_| work()).await.map(drop);
            }
            Self::Leader => {
                let (done, mut signal) = mpsc::unbounded();
                let term = |_| async {
                    work().await;
                    done.unbounded_send(()).unwrap();
                };
                return redlock
                    .leader(name)
                    .run_with_shutdown(signal.next(), term)
                    .await;
            }
            Self::LeadershipHandle => {
                let leadership = redlock.leader(name).spawn();
                loop {
                    let loss = leadership.elected().await?.loss_signal();
                    select_biased! {
                        _ = loss.lost().fuse() => {}
                        () = work().fuse() => break,
                    }
                }
                leadership.resign().await;
                return Ok(());
            }
            Self::CachedValue => {
                let value = redlock.get_or_compute(&cache, format!("{name}:{round}"), HOUR);
                let compute = || async {
                    work().await;
                    Ok::<_, Infallible>(String::new())
                };
                return match value.timeout(timeout).run(compute).await {
                    Ok(_) => Ok(()),
                    Err(ComputeError::Lock(error)) => Err(error),
                    Err(error) => panic!("{error}"),
                };
            }
        };
        recorder.acquired_as(process, &guard, &name, access);
        guard.while_held(work()).await?;
        recorder.release(guard).await;
        Ok(())
    }
}

const PERMITS: usize = 2;
const HOUR: Duration = Duration::from_secs(3_600);

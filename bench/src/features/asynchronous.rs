//! Uses each feature through the async API.

use std::time::Duration;

use futures::TryStreamExt;

use super::{Case, Feature, HOUR, Interface};
use crate::Failure;

pub(super) async fn run(
    case: &Case<'_>,
    interface: Interface<'_>,
    round: usize,
) -> Result<(), Failure> {
    let redlock = match case.feature {
        Feature::FirstLock => &interface.open(case.backend)?,
        _ => &case.redlock,
    };
    let size = case.size;
    let name = case.name();
    let get = |key| {
        let value = redlock.get_or_compute(&case.cache, key, HOUR);
        value.run(async || Ok::<_, redlocks::Error>(vec![0_u8; size]))
    };
    match case.feature {
        Feature::Lock | Feature::FirstLock => drop(redlock.lock(name).await?),
        Feature::FencedLock => drop(redlock.lock(name).fenced().await?),
        Feature::ReentrantLock => drop(redlock.lock(name).reentrant().acquire().await?),
        Feature::LockAll => drop(redlock.lock_all(case.names()).await?),
        Feature::Permit => drop(redlock.semaphore(name, size).acquire().await?),
        Feature::ManyPermits => drop(redlock.semaphore(name, 64).acquire_many(size).await?),
        Feature::ReadLock => drop(redlock.rw_lock(name).read().await?),
        Feature::WriteLock => drop(redlock.rw_lock(name).write().await?),
        Feature::Election => {
            let leadership = redlock.leader(name).spawn();
            leadership.elected().await?;
            leadership.resign().await;
        }
        Feature::Job => {
            let job = redlock.once(name, round, Duration::from_secs(1));
            let ran = job.run(async |_| Ok::<_, redlocks::Error>(())).await?;
            ran.ok_or("the job was skipped")?;
        }
        Feature::CacheHit => drop(get(name).await?),
        Feature::CacheMiss => drop(get(format!("{name}{round}")).await?),
        Feature::List => {
            let locks: Vec<_> = redlock.list(name)?.try_collect().await?;
            case.check_listing(locks.len())?;
        }
    }
    let is_released = redlock.flush(HOUR).await;
    is_released.then_some(()).ok_or("a release failed".into())
}

//! Uses each feature through the blocking API.

use std::time::Duration;

use redlocks::blocking::Redlock;

use super::{Case, Feature, HOUR};
use crate::Failure;

pub(super) fn run(case: &Case<'_>, redlock: &Redlock, round: usize) -> Result<(), Failure> {
    let redlock = match case.feature {
        Feature::FirstLock => &redlocks::blocking::open(case.backend.urls())?,
        _ => redlock,
    };
    let (name, size) = (case.name(), case.size);
    let get = |key| {
        let value = redlock.get_or_compute(&case.cache, key, HOUR);
        value.run(|| Ok::<_, redlocks::Error>(vec![0_u8; size]))
    };
    match case.feature {
        Feature::Lock | Feature::FirstLock => drop(redlock.lock(name)?),
        Feature::FencedLock => drop(redlock.lock_options(name).fenced().acquire()?),
        Feature::ReentrantLock => drop(redlock.lock_options(name).reentrant().acquire()?),
        Feature::LockAll => drop(redlock.lock_all(case.names())?),
        Feature::Permit => drop(redlock.semaphore(name, size).acquire()?),
        Feature::ManyPermits => drop(redlock.semaphore(name, 64).acquire_many(size)?),
        Feature::ReadLock => drop(redlock.rw_lock(name).read()?),
        Feature::WriteLock => drop(redlock.rw_lock(name).write()?),
        Feature::Election => {
            let leadership = redlock.leader(name).spawn()?;
            leadership.elected(HOUR)?.ok_or("the election timed out")?;
            leadership.resign()?;
        }
        Feature::Job => {
            let job = redlock.once(name, round, Duration::from_secs(1));
            let ran = job.run(|_| Ok::<_, redlocks::Error>(()))?;
            ran.ok_or("the job was skipped")?;
        }
        Feature::CacheHit => drop(get(name)?),
        Feature::CacheMiss => drop(get(format!("{name}{round}"))?),
        Feature::List => {
            let locks = redlock.list(name)?.collect::<Result<Vec<_>, _>>()?;
            case.check_listing(locks.len())?;
        }
    }
    let is_released = redlock.flush(HOUR)?;
    is_released.then_some(()).ok_or("a release failed".into())
}

use std::fmt;

use super::{error::Error, report::Report};
use crate::{rules::ReleaseOutcome, types::LossReason};

/// The result of releasing a lock.
///
/// It's fine to ignore this value. If a node didn't respond, the release continues in the
/// background, and the key expires after its TTL in any case. However, an outcome other than
/// [`Released`](ReleaseOutcome::Released) may mean that the lock had already been lost.
#[derive(Clone, Debug)]
pub struct Release {
    pub(crate) outcome: ReleaseOutcome,
    pub(crate) report: Report,
    pub(crate) proves_loss: bool,
}

impl Release {
    /// Returns the outcome of the release.
    pub const fn outcome(&self) -> ReleaseOutcome {
        self.outcome
    }

    /// Returns `true` if the lock was still held and a quorum of nodes released it.
    ///
    /// Note that this returns `false` when [`min_hold`](crate::Lock::min_hold) defers the
    /// release.
    pub fn is_released(&self) -> bool {
        self.outcome == ReleaseOutcome::Released
    }

    /// Checks whether the lock was lost without the guard noticing, for example because it was
    /// reset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if the responses prove that the key was no longer on a quorum of
    /// nodes even though the guard was still valid. That includes the responses to a renewal, which
    /// may arrive between your last check and the release.
    ///
    /// A release that executes twice is refused the second time, so a refusal only counts as proof
    /// if the node supports [`AtMostOnce`](crate::Capability::AtMostOnce). Such a node may still
    /// resend requests, but guarantees that any release it reports as refused was executed at most
    /// once.
    pub fn check(&self) -> Result<(), Error> {
        if self.proves_loss {
            let report = self.report.clone();
            return Err(Error::lost(
                self.report.resources(),
                LossReason::QuorumLost,
                Some(report),
            ));
        }
        Ok(())
    }

    /// Returns the responses that had arrived by the time the outcome was decided.
    pub const fn report(&self) -> &Report {
        &self.report
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources = self.report.resources();
        match self.outcome {
            ReleaseOutcome::Released => write!(f, "released {resources:?}")?,
            ReleaseOutcome::Expired => write!(f, "{resources:?} had expired")?,
            ReleaseOutcome::TakenByAnother => {
                write!(f, "{resources:?} had been taken by another client")?;
            }
            ReleaseOutcome::Deferred => {
                return write!(
                    f,
                    "{resources:?} remains held until its minimum hold time elapses"
                );
            }
            ReleaseOutcome::Unknown => write!(f, "{resources:?} may not have been released yet")?,
        }
        write!(f, ": {}", self.report)
    }
}

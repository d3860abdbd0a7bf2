use std::fmt;

use super::{error::Error, report::Report};
use crate::{rules::ReleaseOutcome, types::LossReason};

/// The result of releasing a lock.
///
/// You can ignore it: nodes that did not answer are released in the background, and their keys
/// expire with the TTL. But an outcome other than [`Released`](ReleaseOutcome::Released) may mean
/// that the lock was lost before.
#[derive(Clone, Debug)]
pub struct Release {
    pub(crate) outcome: ReleaseOutcome,
    pub(crate) report: Report,
    pub(crate) proves_loss: bool,
}

impl Release {
    /// What has happened to the lock.
    pub const fn outcome(&self) -> ReleaseOutcome {
        self.outcome
    }

    /// Whether the lock was held until now, and a majority of nodes has released it. This is also
    /// false if [`hold_at_least`](crate::Lock::hold_at_least) keeps the lock.
    pub fn is_released(&self) -> bool {
        self.outcome == ReleaseOutcome::Released
    }

    /// Checks for a loss that the guard had not noticed, for example after a reset.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the answers prove that no majority had the key, although the guard was
    /// still valid. A refusal counts only from a node that
    /// [never repeats a request](crate::Capability::AtMostOnce).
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

    /// The answers that had arrived when the outcome was known.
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
            ReleaseOutcome::Kept => {
                return write!(
                    f,
                    "{resources:?} is kept until its minimum hold time has passed"
                );
            }
            ReleaseOutcome::Unknown => write!(f, "{resources:?} may not be released yet")?,
        }
        write!(f, ": {}", self.report)
    }
}

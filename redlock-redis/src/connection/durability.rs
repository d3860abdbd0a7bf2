//! Waiting until a lock has reached replicas or disks: [`Durability`].

use std::time::Duration;

use redlock_core::FailureKind;

use crate::adapter::{ClientError, Command, Value};

/// A requirement that a lock reaches replicas or disks before it counts as granted.
///
/// After acquiring or extending a lock, the node sends `WAIT` or `WAITAOF` on the same connection.
/// **The server answers no other command on that connection until then**, so all locks of the node
/// wait. If a grant is not confirmed in time, the request fails, and the lock is released.
///
/// A failover is then less likely to lose a lock, but it still can: a replica without the lock may
/// be promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    replicas: u32,
    medium: Medium,
    within: Duration,
}

/// Where a grant must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Medium {
    Memory,
    Disk,
}

impl Durability {
    /// Requires that this many replicas receive the grant (`WAIT`) within this time. The time must
    /// be shorter than the response timeout of the node and the node timeout of the lock.
    #[must_use]
    pub const fn replicated(replicas: u32, within: Duration) -> Self {
        Self {
            replicas,
            medium: Medium::Memory,
            within,
        }
    }

    /// Requires that the server and this many replicas write the grant to disk (`WAITAOF`) within
    /// this time. This needs `appendonly yes`, and Redis 7.2 or Valkey.
    #[must_use]
    pub const fn written(replicas: u32, within: Duration) -> Self {
        Self {
            replicas,
            medium: Medium::Disk,
            within,
        }
    }

    /// The command that waits until the last change is this durable.
    pub(crate) fn command(self) -> Command<'static> {
        // Send at least 1 ms, because Redis treats a timeout of zero as unlimited.
        let millis = u64::try_from(self.within.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, LONGEST_WAIT_MILLIS);
        let command = match self.medium {
            Medium::Memory => Command::new("WAIT"),
            Medium::Disk => Command::new("WAITAOF").arg(1),
        };
        command.arg(u64::from(self.replicas)).arg(millis)
    }

    /// Checks that the answer to [`command`](Self::command) meets the requirement.
    pub(crate) fn check(self, answer: Value) -> Result<(), ClientError> {
        let required = i64::from(self.replicas);
        let is_durable = match answer {
            Value::Int(count) => count >= required,
            // `WAITAOF` counts the server itself, and then its replicas.
            Value::Array(counts) => {
                matches!(counts[..], [Value::Int(1..), Value::Int(count)] if count >= required)
            }
            _ => return Err(ClientError::unexpected_answer()),
        };
        if is_durable {
            return Ok(());
        }
        let within = self.within;
        let reason = format!("the lock has not reached enough replicas or disks within {within:?}");
        Err(ClientError::new(FailureKind::Other, reason))
    }
}

/// An hour.
const LONGEST_WAIT_MILLIS: u64 = 3_600_000;

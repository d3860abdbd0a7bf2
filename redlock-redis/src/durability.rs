use std::time::Duration;

use redlock_core::{Delivery, FailureKind, NodeError};

use crate::{ClientError, Command, Connection, Value, node::Call};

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
    is_written: bool,
    within: Duration,
}

impl Durability {
    /// Requires that this many replicas receive the grant (`WAIT`) within this time. The time must
    /// be shorter than the response timeout of the node and the node timeout of the lock.
    #[must_use]
    pub const fn replicated(replicas: u32, within: Duration) -> Self {
        Self {
            replicas,
            is_written: false,
            within,
        }
    }

    /// Requires that the server and this many replicas write the grant to disk (`WAITAOF`) within
    /// this time. This needs `appendonly yes`, and Redis 7.2 or Valkey.
    #[must_use]
    pub const fn written(replicas: u32, within: Duration) -> Self {
        Self {
            replicas,
            is_written: true,
            within,
        }
    }
}

impl<C: Connection> Call<'_, C> {
    /// Waits until the last change is as durable as the settings require.
    pub(crate) async fn wait_until_durable(&self) -> Result<(), NodeError> {
        let Some(Durability {
            replicas,
            is_written,
            within,
        }) = self.config().durability
        else {
            return Ok(());
        };
        // Send at least 1 ms, because Redis treats a timeout of zero as unlimited.
        let millis = u64::try_from(within.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, AN_HOUR);
        let command = if is_written {
            Command::new("WAITAOF").arg(1)
        } else {
            Command::new("WAIT")
        };
        let answer = self
            .send(&command.arg(u64::from(replicas)).arg(millis))
            .await;
        // The key was set, so use `Delivery::Unknown` to make the driver release it.
        let failed = |error| self.error(error).with_delivery(Delivery::Unknown);
        let required = i64::from(replicas);
        let is_durable = match answer.map_err(failed)? {
            Value::Int(count) => count >= required,
            // `WAITAOF` counts the server itself, and then its replicas.
            Value::Array(counts) => {
                matches!(counts[..], [Value::Int(1..), Value::Int(count)] if count >= required)
            }
            _ => return Err(failed(ClientError::unexpected_answer())),
        };
        if is_durable {
            return Ok(());
        }
        let reason = format!("the lock has not reached enough replicas or disks within {within:?}");
        Err(failed(ClientError::new(FailureKind::Other, reason)))
    }
}

const AN_HOUR: u64 = 3_600_000;

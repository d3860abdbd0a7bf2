//! The lock clients being compared, behind the common [`LockClient`] trait.

mod lease_row;
#[cfg(feature = "peers")]
mod peers;
mod postgres;
mod raw;
mod redlocks;

use std::time::Duration;

use async_trait::async_trait;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use self::{
    lease_row::{MySqlSession, PostgresSession},
    raw::RawLoop,
};
use crate::{Failure, backend::on_pool};

/// A lock implementation that can be benchmarked.
#[async_trait]
pub(crate) trait LockClient: Send + Sync {
    /// Acquires the lock on `resource`.
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure>;

    /// Runs one uncontended lock/unlock cycle and returns whether the client reported success.
    ///
    /// Clients that can't acquire and release in separate calls override this method.
    async fn cycle(&self, resource: &str) -> Result<bool, Failure> {
        Ok(self.acquire(resource).await?.release().await)
    }

    /// Waits for background work to finish, if the client provides a way to do so.
    async fn flush(&self) {}
}

/// A lock acquired by a [`LockClient`].
#[async_trait]
pub(crate) trait HeldLock: Send {
    /// Releases the lock, waiting only as long as the client's own release call does.
    ///
    /// Returns whether the client reported success, or `true` if it doesn't report an outcome.
    async fn release(self: Box<Self>) -> bool;
}

/// Identifies a [`LockClient`] implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(crate) enum ClientKind {
    /// Raw redis-rs commands without a lock library. Other results are relative to this client.
    Raw,
    /// Raw redis-rs commands, pipelined across tasks.
    RawPipelined,
    /// `redlocks` with the default settings.
    Redlocks,
    /// Raw `fred` commands without a lock library.
    RawFred,
    /// `redlocks` with `fred`.
    RedlocksFred,
    /// `redlocks` with a deadpool-redis pool.
    RedlocksDeadpool,
    /// `redlocks` with an in-memory node in place of each server.
    RedlocksMemory,
    /// `redlocks` on PostgreSQL.
    #[value(hide = true)]
    RedlocksPostgres,
    /// `redlocks` with an SQLx pool. Only used by `per-key`.
    #[value(hide = true)]
    RedlocksSqlx,
    /// A PostgreSQL advisory lock. Only used by `hot-lock`.
    #[value(hide = true)]
    AdvisoryLock,
    /// Advisory locks with a connection for each concurrent request. Only used by `per-key`.
    #[value(hide = true)]
    AdvisoryLockPool,
    /// A hand-written lease row on PostgreSQL. Only used by `postgres`.
    #[value(hide = true)]
    LeaseRow,
    /// `redlocks` on MySQL.
    #[value(hide = true)]
    RedlocksMysql,
    /// A hand-written lease row on MySQL. Only used by `mysql`.
    #[value(hide = true)]
    MysqlLeaseRow,
    #[cfg(feature = "peers")]
    Rslock,
    /// `rslock` with `TCP_NODELAY`.
    #[cfg(feature = "peers")]
    RslockNodelay,
    /// `rslock` with `TCP_NODELAY` and a 10 ms retry delay. Only used by `per-key`.
    #[cfg(feature = "peers")]
    #[value(hide = true)]
    RslockTuned,
    #[cfg(feature = "peers")]
    DistributedLockRedis,
    #[cfg(feature = "peers")]
    RedisLock,
    /// `redis-lock` with `TCP_NODELAY`.
    #[cfg(feature = "peers")]
    RedisLockNodelay,
    /// `redlock`, which blocks the calling thread.
    #[cfg(feature = "peers")]
    Redlock,
}

impl ClientKind {
    /// Returns the clients that `uncontended` and `faults` measure on Redis. The hidden variants
    /// belong to other benchmarks.
    pub(crate) fn for_redis() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied().filter(|kind| {
            kind.to_possible_value()
                .is_some_and(|value| !value.is_hide_set())
        })
    }

    /// Returns the row label used in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw loop, redis-rs",
            Self::RawPipelined => "raw loop, redis-rs, pipelined",
            Self::Redlocks => "**redlocks, redis-rs**",
            Self::RawFred => "raw loop, fred",
            Self::RedlocksFred => "**redlocks, fred**",
            Self::RedlocksDeadpool => "**redlocks, deadpool-redis**",
            Self::RedlocksMemory => "redlocks, in-memory nodes",
            Self::RedlocksPostgres => "**redlocks, PostgreSQL**",
            Self::RedlocksSqlx => "**redlocks, SQLx pool**",
            Self::AdvisoryLock | Self::AdvisoryLockPool => "PostgreSQL advisory lock",
            Self::RedlocksMysql => "**redlocks, MySQL**",
            Self::LeaseRow | Self::MysqlLeaseRow => "hand-written lease row, 64 connections",
            #[cfg(feature = "peers")]
            Self::Rslock => "rslock",
            #[cfg(feature = "peers")]
            Self::RslockNodelay => "rslock, TCP_NODELAY",
            #[cfg(feature = "peers")]
            Self::RslockTuned => "rslock, 10 ms retry delay",
            #[cfg(feature = "peers")]
            Self::DistributedLockRedis => "distributed-lock-redis",
            #[cfg(feature = "peers")]
            Self::RedisLock => "redis-lock",
            #[cfg(feature = "peers")]
            Self::RedisLockNodelay => "redis-lock, TCP_NODELAY",
            #[cfg(feature = "peers")]
            Self::Redlock => "redlock (blocking)",
        }
    }

    /// Returns `true` for `redlocks` with any of its Redis client libraries.
    pub(crate) const fn is_redlocks_on_redis(self) -> bool {
        matches!(
            self,
            Self::Redlocks | Self::RedlocksFred | Self::RedlocksDeadpool
        )
    }

    /// Creates a client for the servers at `urls`.
    pub(crate) async fn connect(self, urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
        Ok(match self {
            Self::Raw => Box::new(RawLoop::<raw::RedisRs>::connect(urls).await?),
            Self::RawPipelined => Box::new(RawLoop::<raw::Pipelined>::connect(urls).await?),
            Self::RawFred => Box::new(RawLoop::<raw::Fred>::connect(urls).await?),
            Self::Redlocks => redlocks::with_redis_rs(urls)?,
            Self::RedlocksFred => redlocks::with_fred(urls)?,
            Self::RedlocksDeadpool => redlocks::with_deadpool(urls)?,
            Self::RedlocksMemory => redlocks::in_memory(urls.len())?,
            Self::RedlocksPostgres | Self::RedlocksMysql => redlocks::with_database(urls)?,
            Self::RedlocksSqlx => Box::new(on_pool(&urls[0])?),
            Self::AdvisoryLock => postgres::connect(urls).await?,
            Self::AdvisoryLockPool => postgres::connect_pool(urls).await?,
            Self::LeaseRow => lease_row::connect::<PostgresSession>(urls).await?,
            Self::MysqlLeaseRow => lease_row::connect::<MySqlSession>(urls).await?,
            #[cfg(feature = "peers")]
            Self::Rslock => peers::rslock(urls),
            #[cfg(feature = "peers")]
            Self::RslockNodelay => peers::rslock_nodelay(urls)?,
            #[cfg(feature = "peers")]
            Self::RslockTuned => peers::rslock_tuned(urls)?,
            #[cfg(feature = "peers")]
            Self::DistributedLockRedis => peers::distributed_lock_redis(urls).await?,
            #[cfg(feature = "peers")]
            Self::RedisLock => peers::redis_lock(urls).await?,
            #[cfg(feature = "peers")]
            Self::RedisLockNodelay => peers::redis_lock_nodelay(urls).await?,
            #[cfg(feature = "peers")]
            Self::Redlock => peers::redlock(urls),
        })
    }
}

/// The TTL for every client that takes one, chosen to match the `redlocks` default.
const TTL: Duration = Duration::from_secs(10);

//! The clients that are compared. Each is a [`LockClient`].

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
use crate::Failure;

/// A client that locks resources.
#[async_trait]
pub(crate) trait LockClient: Send + Sync {
    /// Waits until the lock is acquired.
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure>;

    /// Acquires and releases a free lock. Returns whether the client has reported success.
    ///
    /// Clients without separate calls for that implement this method.
    async fn pair(&self, resource: &str) -> Result<bool, Failure> {
        Ok(self.acquire(resource).await?.release().await)
    }

    /// Waits until all background work has ended, if the client reports that.
    async fn flush(&self) {}
}

/// A lock that is held.
#[async_trait]
pub(crate) trait HeldLock: Send {
    /// Releases the lock, and returns when the client's own call returns. The result is whether the
    /// client has reported success, or true if it reports nothing.
    async fn release(self: Box<Self>) -> bool;
}

/// All clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(crate) enum ClientKind {
    /// Code without a lock library, over redis-rs. All clients are compared with it.
    Raw,
    /// The same, with the requests of many tasks in one pipeline.
    RawPipelined,
    /// `redlocks` with the default settings.
    Redlocks,
    /// Code without a lock library, over fred.
    RawFred,
    /// `redlocks` over fred.
    RedlocksFred,
    /// `redlocks` over deadpool-redis.
    RedlocksDeadpool,
    /// `redlocks` with nodes in memory, as many as there are servers.
    RedlocksMemory,
    /// `redlocks` on PostgreSQL.
    #[value(hide = true)]
    RedlocksPostgres,
    /// An advisory lock of PostgreSQL. Only `hot-lock` starts a server for it.
    #[value(hide = true)]
    AdvisoryLock,
    /// Advisory locks with a connection for each concurrent request. Only used by `per-key`.
    #[value(hide = true)]
    AdvisoryLockPool,
    /// Two plain statements on a row of PostgreSQL. Only `postgres` starts a server for it.
    #[value(hide = true)]
    LeaseRow,
    /// `redlocks` on MySQL.
    #[value(hide = true)]
    RedlocksMysql,
    /// Two plain statements on a row of MySQL. Only `mysql` starts a server for it.
    #[value(hide = true)]
    MysqlLeaseRow,
    #[cfg(feature = "peers")]
    Rslock,
    /// `rslock` without Nagle's algorithm.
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
    /// `redis-lock` without Nagle's algorithm.
    #[cfg(feature = "peers")]
    RedisLockNodelay,
    /// `redlock`, which blocks the thread that calls it.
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

    /// The name in tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw loop, redis-rs",
            Self::RawPipelined => "raw loop, redis-rs, in pipelines",
            Self::Redlocks => "**redlocks, redis-rs**",
            Self::RawFred => "raw loop, fred",
            Self::RedlocksFred => "**redlocks, fred**",
            Self::RedlocksDeadpool => "**redlocks, deadpool-redis**",
            Self::RedlocksMemory => "redlocks, nodes in memory",
            Self::RedlocksPostgres => "**redlocks, PostgreSQL**",
            Self::AdvisoryLock | Self::AdvisoryLockPool => "PostgreSQL advisory lock",
            Self::RedlocksMysql => "**redlocks, MySQL**",
            Self::LeaseRow | Self::MysqlLeaseRow => "a plain lease row, 64 connections",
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

    /// Whether this is `redlocks` with one of its Redis clients.
    pub(crate) const fn is_redlocks_on_servers(self) -> bool {
        matches!(
            self,
            Self::Redlocks | Self::RedlocksFred | Self::RedlocksDeadpool
        )
    }

    /// Creates a client for the servers with these URLs.
    pub(crate) async fn connect(self, urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
        Ok(match self {
            Self::Raw => Box::new(RawLoop::<raw::RedisRs>::connect(urls).await?),
            Self::RawPipelined => Box::new(RawLoop::<raw::Pipelined>::connect(urls).await?),
            Self::RawFred => Box::new(RawLoop::<raw::Fred>::connect(urls).await?),
            Self::Redlocks => redlocks::over_redis_rs(urls)?,
            Self::RedlocksFred => redlocks::over_fred(urls)?,
            Self::RedlocksDeadpool => redlocks::over_deadpool(urls)?,
            Self::RedlocksMemory => redlocks::over_memory(urls.len())?,
            Self::RedlocksPostgres | Self::RedlocksMysql => redlocks::over_database(urls)?,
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

/// The TTL of all clients that have one. It is the default of `redlocks`.
const TTL: Duration = Duration::from_secs(10);

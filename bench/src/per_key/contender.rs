//! The clients that the per-key benchmark compares, and the servers they run on.

use clap::ValueEnum;

use crate::{Failure, backend::Backend, client::ClientKind};

/// A combination of a client and a backend.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Contender {
    /// redlocks with one Redis URL.
    Redis,
    /// redlocks with three Redis URLs.
    RedisQuorum,
    /// redlocks with a deadpool-redis pool.
    RedisPool,
    /// rslock with its default retry delay of up to 200 ms.
    #[cfg(feature = "peers")]
    Rslock,
    /// rslock with a retry delay of up to 10 ms.
    #[cfg(feature = "peers")]
    RslockTuned,
    /// redlocks with a PostgreSQL URL.
    Postgres,
    /// redlocks with an SQLx pool, connected directly to PostgreSQL.
    Sqlx,
    /// redlocks with `?pgbouncer=true`, connected directly to PostgreSQL.
    Pgbouncer,
    /// PostgreSQL advisory locks, with a connection for each concurrent request.
    Advisory,
    /// redlocks with a MySQL URL.
    Mysql,
}

impl Contender {
    /// Returns the row label. `scripts/images` looks up its series by these labels.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Redis => "redlocks, 1 Redis server",
            Self::RedisQuorum => "redlocks, 3 Redis servers",
            Self::RedisPool => "redlocks, deadpool-redis pool",
            #[cfg(feature = "peers")]
            Self::Rslock => "rslock, default retry delay",
            #[cfg(feature = "peers")]
            Self::RslockTuned => "rslock, 10 ms retry delay",
            Self::Postgres => "redlocks, PostgreSQL",
            Self::Sqlx => "redlocks, SQLx pool",
            Self::Pgbouncer => "redlocks, PostgreSQL in PgBouncer mode",
            Self::Advisory => "PostgreSQL advisory lock",
            Self::Mysql => "redlocks, MySQL",
        }
    }

    /// Starts this contender's servers, and returns them with the client to use.
    pub(super) fn start(self) -> Result<(ClientKind, Backend), Failure> {
        Ok(match self {
            Self::Redis => (ClientKind::Redlocks, Backend::redis(1)?),
            Self::RedisQuorum => (ClientKind::Redlocks, Backend::redis(3)?),
            Self::RedisPool => (ClientKind::RedlocksDeadpool, Backend::redis(1)?),
            #[cfg(feature = "peers")]
            Self::Rslock => (ClientKind::RslockNodelay, Backend::redis(1)?),
            #[cfg(feature = "peers")]
            Self::RslockTuned => (ClientKind::RslockTuned, Backend::redis(1)?),
            Self::Postgres => (ClientKind::RedlocksPostgres, Backend::postgres("")?),
            Self::Sqlx => (ClientKind::RedlocksSqlx, Backend::postgres("")?),
            Self::Pgbouncer => (
                ClientKind::RedlocksPostgres,
                Backend::postgres("?pgbouncer=true")?,
            ),
            Self::Advisory => (ClientKind::AdvisoryLockPool, Backend::postgres("")?),
            Self::Mysql => (ClientKind::RedlocksMysql, Backend::mysql()?),
        })
    }
}

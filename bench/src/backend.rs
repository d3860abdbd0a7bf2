//! Temporary servers for the benchmarks that run on multiple backends.

use redlocks::Redlock;
use redlocks_tests::{
    mysql::MySql,
    postgres::{Postgres, PostgresOptions},
    server::{Server, Servers},
};

use crate::{Failure, mysql};

/// Returns a client that is ready for load: it has connected to every server, and has waited for
/// the pause that follows a Redis server's start.
pub(crate) async fn connect(urls: &[String]) -> Result<Redlock, Failure> {
    let redlock = redlocks::open(urls)?;
    redlock.check().await?;
    redlock.lock("warm-up").await?.release().await;
    Ok(redlock)
}

/// Returns a client that borrows an SQLx pool with the default settings. Call this on a runtime.
pub(crate) fn on_pool(url: &str) -> Result<Redlock, Failure> {
    let node = redlocks::postgres::PostgresNode::new(sqlx::PgPool::connect_lazy(url)?)?;
    Ok(Redlock::builder().node(node).build()?)
}

/// A backend's servers, which shut down when dropped.
pub(crate) enum Backend {
    Redis(Servers),
    Postgres {
        server: Box<Postgres>,
        url_query: &'static str,
    },
    MySql(Box<MySql>),
}

impl Backend {
    pub(crate) fn urls(&self) -> Vec<String> {
        match self {
            Self::Redis(servers) => servers.urls(),
            Self::Postgres { server, url_query } => vec![server.url() + url_query],
            Self::MySql(server) => vec![server.url()],
        }
    }

    /// Returns the first server's port.
    #[cfg(target_os = "linux")]
    pub(crate) fn port(&self) -> u16 {
        match self {
            Self::Redis(servers) => servers[0].port(),
            Self::Postgres { server, .. } => server.port(),
            Self::MySql(server) => server.port(),
        }
    }

    /// Returns the number of commands that the first Redis server has executed, including those
    /// called from scripts, or `None` for other backends.
    pub(crate) fn commands(&self) -> Result<Option<u64>, Failure> {
        let Self::Redis(servers) = self else {
            return Ok(None);
        };
        let info: String = servers[0].cmd(&["INFO", "stats"])?;
        let count = info
            .lines()
            .find_map(|line| line.strip_prefix("total_commands_processed:"))
            .ok_or("the server does not report a command count")?;
        Ok(Some(count.trim().parse()?))
    }

    /// Suspends every server, leaving its connections open but unresponsive.
    pub(crate) fn suspend(&mut self) {
        match self {
            Self::Redis(servers) => servers.iter().for_each(Server::suspend),
            Self::Postgres { server, .. } => server.suspend(),
            Self::MySql(server) => server.suspend(),
        }
    }

    pub(crate) fn resume(&mut self) {
        match self {
            Self::Redis(servers) => servers.iter().for_each(Server::resume),
            Self::Postgres { server, .. } => server.resume(),
            Self::MySql(server) => server.resume(),
        }
    }

    pub(crate) fn redis(servers: usize) -> Result<Self, Failure> {
        Ok(Self::Redis(Servers::start(servers)?))
    }

    pub(crate) fn postgres(url_query: &'static str) -> Result<Self, Failure> {
        let server = PostgresOptions::new()
            .set("shared_buffers", "128MB")
            .set("max_connections", "400")
            .start()?;
        Ok(Self::Postgres {
            server: Box::new(server),
            url_query,
        })
    }

    pub(crate) fn mysql() -> Result<Self, Failure> {
        Ok(Self::MySql(Box::new(mysql::start_server()?)))
    }
}

//! The raw loop's redis-rs adapter.

use std::sync::LazyLock;

use redis::{
    Client, Cmd, ConnectionInfo, IntoConnectionInfo, Script, aio::MultiplexedConnection,
    io::tcp::TcpSettings,
};

use super::{super::TTL, Library, RELEASE, Token};
use crate::Failure;

/// Uses one multiplexed redis-rs connection per server.
pub(in crate::client) struct RedisRs;

impl Library for RedisRs {
    type Server = MultiplexedConnection;
    type Command = Cmd;

    async fn connect(url: &str) -> Result<Self::Server, Failure> {
        let client = Client::open(connection_info(url)?)?;
        let mut server = client.get_multiplexed_async_connection().await?;
        SCRIPT.load_async(&mut server).await?;
        Ok(server)
    }

    fn acquire(resource: &str, token: &Token) -> Cmd {
        let mut set = command(resource);
        set.arg("SET")
            .arg(resource)
            .arg(token)
            .arg("NX")
            .arg("PX")
            .arg(TTL.as_millis() as u64);
        set
    }

    fn release(resource: &str, token: &Token) -> Cmd {
        let mut release = command(resource);
        release
            .arg("EVALSHA")
            .arg(SCRIPT.get_hash())
            .arg(1)
            .arg(resource)
            .arg(token);
        release
    }

    async fn send(mut server: Self::Server, command: &Cmd) -> bool {
        command.query_async(&mut server).await.unwrap_or(false)
    }
}

/// Returns an empty command with space preallocated for its arguments.
fn command(resource: &str) -> Cmd {
    Cmd::with_capacity(6, resource.len() + 100)
}

pub(super) fn connection_info(url: &str) -> Result<ConnectionInfo, Failure> {
    let settings = TcpSettings::default().set_nodelay(true);
    Ok(url.into_connection_info()?.set_tcp_settings(settings))
}

pub(super) static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(RELEASE));

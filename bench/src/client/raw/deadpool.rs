use redis::Cmd;
use redlocks::redis_rs::deadpool_redis::{Manager, Pool, Runtime};

use super::{
    Library, RedisRs, Token,
    redis_rs::{SCRIPT, connection_info},
};
use crate::Failure;

/// deadpool-redis, with a pool of the default size for each server. Each call takes a connection.
pub(in crate::client) struct Deadpool;

impl Library for Deadpool {
    type Server = Pool;
    type Command = Cmd;

    async fn connect(url: &str) -> Result<Pool, Failure> {
        let manager = Manager::new(connection_info(url)?)?;
        let pool = Pool::builder(manager).runtime(Runtime::Tokio1).build()?;
        SCRIPT.load_async(&mut pool.get().await?).await?;
        Ok(pool)
    }

    fn acquire(resource: &str, token: &Token) -> Cmd {
        RedisRs::acquire(resource, token)
    }

    fn release(resource: &str, token: &Token) -> Cmd {
        RedisRs::release(resource, token)
    }

    async fn send(pool: Pool, command: &Cmd) -> bool {
        match pool.get().await {
            Ok(mut server) => command.query_async(&mut server).await.unwrap_or(false),
            Err(_) => false,
        }
    }
}

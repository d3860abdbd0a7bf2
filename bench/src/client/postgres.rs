//! A session-level advisory lock of PostgreSQL. The server queues the waiters.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use async_trait::async_trait;
use tokio_postgres::{Client, NoTls, Statement};

use super::{HeldLock, LockClient};
use crate::Failure;

/// Opens one connection. Tasks that share it need different resources, because advisory locks are
/// reentrant within a connection.
pub(super) async fn connect(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let [url] = urls else {
        return Err("an advisory lock needs exactly one server".into());
    };
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    let lock = client.prepare("SELECT pg_advisory_lock($1)").await?;
    let unlock = client.prepare("SELECT pg_advisory_unlock($1)").await?;
    Ok(Box::new(Arc::new(Session {
        client,
        lock,
        unlock,
    })))
}

struct Session {
    client: Client,
    lock: Statement,
    unlock: Statement,
}

#[async_trait]
impl LockClient for Arc<Session> {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        // This hasher has no random seed, so all processes get the same key.
        let key = BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(resource)
            .cast_signed();
        self.client.execute(&self.lock, &[&key]).await?;
        Ok(Box::new(AdvisoryLock {
            session: Self::clone(self),
            key,
        }))
    }
}

struct AdvisoryLock {
    session: Arc<Session>,
    key: i64,
}

#[async_trait]
impl HeldLock for AdvisoryLock {
    async fn release(self: Box<Self>) -> bool {
        let row = self
            .session
            .client
            .query_one(&self.session.unlock, &[&self.key])
            .await;
        row.is_ok_and(|row| row.get(0))
    }
}

//! PostgreSQL session-level advisory locks, which queue waiters on the server.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use async_trait::async_trait;
use futures::future::try_join_all;
use tokio::sync::Mutex;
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

/// Opens a pool that gives each concurrent request its own connection, so that tasks can contend
/// for the same resource. The pool grows on demand.
pub(super) async fn connect_pool(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let sessions = try_join_all((0..INITIAL_POOL_SIZE).map(|_| connect(urls))).await?;
    Ok(Box::new(Arc::new(Pool {
        urls: urls.to_vec(),
        idle: Mutex::new(sessions),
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

struct Pool {
    urls: Vec<String>,
    idle: Mutex<Vec<Box<dyn LockClient>>>,
}

#[async_trait]
impl LockClient for Arc<Pool> {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        let idle = self.idle.lock().await.pop();
        let session = match idle {
            Some(session) => session,
            None => connect(&self.urls).await?,
        };
        // A cancelled call discards its session, because the server may still grant it the lock.
        let lock = session.acquire(resource).await?;
        Ok(Box::new(PooledLock {
            pool: Self::clone(self),
            session,
            lock,
        }))
    }
}

struct PooledLock {
    pool: Arc<Pool>,
    session: Box<dyn LockClient>,
    lock: Box<dyn HeldLock>,
}

#[async_trait]
impl HeldLock for PooledLock {
    async fn release(self: Box<Self>) -> bool {
        let is_released = self.lock.release().await;
        if is_released {
            self.pool.idle.lock().await.push(self.session);
        }
        is_released
    }
}

const INITIAL_POOL_SIZE: usize = 8;

//! A hand-written lock that stores its lease in a PostgreSQL or MySQL row. It uses one statement to
//! lock, another to unlock, and a connection per task.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use sqlx::{Connection, Executor, MySqlConnection};
use tokio_postgres::{Client, NoTls, Statement};

use super::{HeldLock, LockClient};
use crate::Failure;

pub(super) async fn connect<S: Session>(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let [url] = urls else {
        return Err("a lease row needs exactly one server".into());
    };
    let mut sessions = Vec::new();
    for _ in 0..CONNECTIONS {
        sessions.push(S::open(url).await?);
    }
    Ok(Box::new(Pool(Arc::new(Mutex::new(sessions)))))
}

/// A database connection. `acquire` and `release` return the number of affected rows.
#[async_trait]
pub(super) trait Session: Send + Sized + 'static {
    /// Connects and creates the table if it doesn't exist.
    async fn open(url: &str) -> Result<Self, Failure>;
    async fn acquire(&mut self, resource: &str) -> Result<u64, Failure>;
    async fn release(&mut self, resource: &str) -> Result<u64, Failure>;
}

pub(super) struct PostgresSession {
    client: Client,
    acquire: Statement,
    release: Statement,
}

#[async_trait]
impl Session for PostgresSession {
    async fn open(url: &str) -> Result<Self, Failure> {
        let create = "CREATE TABLE IF NOT EXISTS leases (name text PRIMARY KEY, until timestamptz)";
        let acquire = "INSERT INTO leases VALUES ($1, now() + '10 s') ON CONFLICT (name) \
            DO UPDATE SET until = excluded.until WHERE leases.until < now()";
        let release = "UPDATE leases SET until = '-infinity' WHERE name = $1";
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(create).await?;
        Ok(Self {
            acquire: client.prepare(acquire).await?,
            release: client.prepare(release).await?,
            client,
        })
    }

    async fn acquire(&mut self, resource: &str) -> Result<u64, Failure> {
        Ok(self.client.execute(&self.acquire, &[&resource]).await?)
    }

    async fn release(&mut self, resource: &str) -> Result<u64, Failure> {
        Ok(self.client.execute(&self.release, &[&resource]).await?)
    }
}

pub(super) struct MySqlSession(MySqlConnection);

#[async_trait]
impl Session for MySqlSession {
    async fn open(url: &str) -> Result<Self, Failure> {
        let create = "CREATE TABLE IF NOT EXISTS leases \
            (name VARBINARY(64) PRIMARY KEY, expires DATETIME(6) NOT NULL)";
        let mut connection = MySqlConnection::connect(url).await?;
        connection.execute(create).await?;
        Ok(Self(connection))
    }

    /// Updates the row, falling back to an insert the first time a resource is locked. An upsert
    /// (`ON DUPLICATE KEY UPDATE`) won't do, because the driver reports one affected row whether
    /// the lease is new or already held.
    async fn acquire(&mut self, resource: &str) -> Result<u64, Failure> {
        let update = "UPDATE leases SET expires = UTC_TIMESTAMP(6) + INTERVAL 10 SECOND \
            WHERE name = ? AND expires < UTC_TIMESTAMP(6)";
        let insert = "INSERT INTO leases VALUES (?, UTC_TIMESTAMP(6) + INTERVAL 10 SECOND)";
        match self.execute(update, resource).await? {
            0 => self.execute(insert, resource).await,
            rows => Ok(rows),
        }
    }

    async fn release(&mut self, resource: &str) -> Result<u64, Failure> {
        let update = "UPDATE leases SET expires = '2000-01-01' WHERE name = ?";
        self.execute(update, resource).await
    }
}

impl MySqlSession {
    async fn execute(&mut self, statement: &str, resource: &str) -> Result<u64, Failure> {
        let query = sqlx::query(statement).bind(resource);
        Ok(query.execute(&mut self.0).await?.rows_affected())
    }
}

struct Pool<S>(Arc<Mutex<Vec<S>>>);

#[async_trait]
impl<S: Session> LockClient for Pool<S> {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        let session = self.0.lock().expect("mutex poisoned").pop();
        let mut session = session.ok_or("more tasks than connections")?;
        if session.acquire(resource).await? == 0 {
            return Err("the lease row client only supports uncontended locks".into());
        }
        Ok(Box::new(Lease {
            pool: Self(Arc::clone(&self.0)),
            session,
            resource: resource.to_owned(),
        }))
    }
}

struct Lease<S> {
    pool: Pool<S>,
    session: S,
    resource: String,
}

#[async_trait]
impl<S: Session> HeldLock for Lease<S> {
    async fn release(self: Box<Self>) -> bool {
        let Self {
            pool,
            mut session,
            resource,
        } = *self;
        let rows = session.release(&resource).await;
        pool.0.lock().expect("mutex poisoned").push(session);
        rows.is_ok_and(|rows| rows == 1)
    }
}

const CONNECTIONS: usize = 64;

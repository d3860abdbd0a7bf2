//! A lease in a row of PostgreSQL, with two plain statements and a connection for each task.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use tokio_postgres::{Client, NoTls, Statement};

use super::{HeldLock, LockClient};
use crate::Failure;

pub(super) async fn connect(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let [url] = urls else {
        return Err("a lease row needs exactly one server".into());
    };
    let mut sessions = Vec::new();
    for _ in 0..CONNECTIONS {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(CREATE).await?;
        sessions.push(Session {
            acquire: client.prepare(ACQUIRE).await?,
            release: client.prepare(RELEASE).await?,
            client,
        });
    }
    Ok(Box::new(Pool(Arc::new(Mutex::new(sessions)))))
}

#[derive(Clone)]
struct Pool(Arc<Mutex<Vec<Session>>>);

struct Session {
    client: Client,
    acquire: Statement,
    release: Statement,
}

#[async_trait]
impl LockClient for Pool {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        let session = self.0.lock().expect("no task panics").pop();
        let session = session.ok_or("there are more tasks than connections")?;
        if session
            .client
            .execute(&session.acquire, &[&resource])
            .await?
            == 0
        {
            return Err("this client only takes free locks".into());
        }
        Ok(Box::new(Lease {
            pool: self.clone(),
            session,
            resource: resource.to_owned(),
        }))
    }
}

struct Lease {
    pool: Pool,
    session: Session,
    resource: String,
}

#[async_trait]
impl HeldLock for Lease {
    async fn release(self: Box<Self>) -> bool {
        let Self {
            pool,
            session,
            resource,
        } = *self;
        let rows = session.client.execute(&session.release, &[&resource]).await;
        pool.0.lock().expect("no task panics").push(session);
        rows.is_ok_and(|rows| rows == 1)
    }
}

const CONNECTIONS: usize = 64;
const CREATE: &str = "CREATE TABLE IF NOT EXISTS leases (name text PRIMARY KEY, until timestamptz)";
const ACQUIRE: &str = "INSERT INTO leases VALUES ($1, now() + '10 s') ON CONFLICT (name) \
    DO UPDATE SET until = excluded.until WHERE leases.until < now()";
const RELEASE: &str = "UPDATE leases SET until = '-infinity' WHERE name = $1";

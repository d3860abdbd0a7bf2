//! The node that takes connections from a pool of `deadpool-redis`: [`PooledNode`].

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use deadpool::managed::{self, Metrics, Object, RecycleResult};
use deadpool_redis::{Connection, HookError, Manager, Pool, PoolError, Runtime, TimeoutType};
use futures::FutureExt;
use redis::{ConnectionInfo, RedisError, aio::MultiplexedConnection};
use redlock_core::FailureKind;
use redlock_redis::{
    Client, ClientError, Config, Limit, Opened, Purpose, ServerUrl, Target, UrlError, UrlProblem,
    define_node,
};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    batch::Batcher,
    client::{
        RedisClient, RedisConnection, client_error, connect_unlimited, connection_info,
        without_timeouts,
    },
    socket::open_stream,
    subscriber::RedisSubscriber,
};

define_node! {
    /// A Redis or Valkey server as a node, with connections from a pool of [`deadpool_redis`].
    ///
    /// All calls of a tokio runtime share one connection of the pool, so that a release cannot overtake its acquire. It
    /// goes back to the pool about a second after the last call. A node that is used all the time keeps it.
    ///
    /// A node that is [opened](Self::open) with a URL has its own pool, and limits replies like a
    /// [`RedisNode`](crate::RedisNode).
    PooledNode, PoolClient
}

impl PooledNode {
    /// A node for the server of this pool.
    ///
    /// Timeouts of the pool apply if they are shorter than those of the node. Set a timeout for recycling, of perhaps
    /// 200 ms: without one, an idle connection that the network has lost can use up the whole
    /// [connect timeout](Self::connect_timeout).
    ///
    /// Your pool opens the sockets, so replies are not limited. A faulty server can use up the memory of the process, as
    /// it can through any other user of the pool.
    ///
    /// The address of the server is not known, so waiters poll, unless you call
    /// [`listening_with`](Self::listening_with).
    #[must_use]
    pub fn from_pool(label: impl Into<Arc<str>>, pool: Pool) -> Self {
        let client =
            PoolClient { pool: AnyPool::Shared(pool), listener: None, last: Arc::default() };
        Self::with_config(Config::new(client)).labelled(label)
    }

    /// Receives notifications of releases through this client, which must lead to the same server.
    ///
    /// While tasks wait for a lock, this uses one more connection, which is not from the pool.
    #[must_use]
    pub fn listening_with(self, client: redis::Client) -> Self {
        self.with(|config| {
            if let Target::Server(pool) = &mut config.target {
                pool.listener = Some(client.into());
            }
        })
    }
}

/// Takes connections from a pool.
#[derive(Clone)]
pub(crate) struct PoolClient {
    pool: AnyPool,
    listener: Option<RedisClient>,
    /// The connection that was last taken from the pool.
    last: Arc<Mutex<Weak<Lent>>>,
}

#[derive(Clone)]
enum AnyPool {
    /// The pool of the application.
    Shared(Pool),
    Own(managed::Pool<LimitedManager>),
}

/// Calling the function removes a connection from its pool. Dropping it returns the connection.
type Lent = Mutex<Option<Box<dyn FnOnce() + Send>>>;

impl Client for PoolClient {
    type Connection = RedisConnection;
    type Subscriber = RedisSubscriber;

    fn from_url(url: &ServerUrl) -> Result<Self, UrlError> {
        let server = connection_info(url)?;
        let checker = Manager::new(server.clone()).map_err(|_| UrlProblem::Settings)?;
        let pool = managed::Pool::builder(LimitedManager { server, checker })
            .max_size(POOL_SIZE)
            .recycle_timeout(Some(RECYCLE_TIMEOUT))
            .runtime(Runtime::Tokio1)
            .build()
            .map(AnyPool::Own)
            .map_err(|_| UrlProblem::Settings)?;
        Ok(Self { pool, listener: Some(RedisClient::from_url(url)?), last: Arc::default() })
    }

    fn label(&self) -> String {
        self.listener.as_ref().map_or_else(|| "pool".to_owned(), RedisClient::label)
    }

    async fn connect(&self, limit: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        // Remove the previous connection from the pool, so that a dead one is not handed out again.
        self.remove_last();
        let (pooled, remove): (_, Box<dyn FnOnce() + Send>) = match &self.pool {
            AnyPool::Shared(pool) => {
                let taken = take_from(pool, limit).await?;
                let pooled =
                    Pooled { connection: taken.clone(), limit: Arc::default(), driver: None };
                (pooled, Box::new(|| drop(Connection::take(taken))))
            }
            AnyPool::Own(pool) => {
                let taken = take_from(pool, limit).await?;
                (taken.clone(), Box::new(|| drop(Object::take(taken))))
            }
        };
        let Pooled { mut connection, limit, driver } = pooled;
        connection.set_response_timeout(Duration::MAX);
        let lent = Arc::new(Mutex::new(Some(remove)));
        *lock(&self.last) = Arc::downgrade(&lent);
        let (queue, task) = Batcher::new(connection, limit);
        // A connection with outstanding replies must not go back to the pool: they would delay its next user.
        let returned = scopeguard::guard(queue.clone(), move |queue| {
            if queue.is_waiting() {
                remove_from_pool(&lent);
            }
        });
        let task = task.map(move |()| drop((returned, driver)));
        Ok(Opened { connection: RedisConnection::Multiplexed(queue), task: task.boxed() })
    }

    fn password(&self) -> Option<&str> {
        self.listener.as_ref()?.password()
    }

    async fn subscriber(&self, timeout: Duration) -> Result<RedisSubscriber, ClientError> {
        match &self.listener {
            Some(client) => client.subscriber(timeout).await,
            None => Err(ClientError::new(FailureKind::Unsupported, "a pool has no subscriptions")),
        }
    }

    /// The server of a pool cannot change.
    fn with_address(&self, _: &str, _: u16) -> Self {
        self.clone()
    }

    fn can_subscribe(&self) -> bool {
        self.listener.is_some()
    }

    /// Closes the pool's idle connections, which may have the same problem as the failed one.
    fn discard_idle(&self) {
        self.remove_last();
        match &self.pool {
            AnyPool::Shared(pool) => drop(pool.retain(|_, _| false)),
            AnyPool::Own(pool) => drop(pool.retain(|_, _| false)),
        }
    }

    fn idle_timeout(&self) -> Option<Duration> {
        Some(IDLE_TIMEOUT)
    }
}

impl PoolClient {
    fn remove_last(&self) {
        if let Some(last) = lock(&self.last).upgrade() {
            remove_from_pool(&last);
        }
    }
}

/// Like the manager of `deadpool-redis`, but its connections limit replies.
struct LimitedManager {
    server: ConnectionInfo,
    /// Checks idle connections.
    checker: Manager,
}

#[derive(Clone)]
struct Pooled {
    connection: MultiplexedConnection,
    limit: Arc<Limit>,
    /// The task that owns the socket, unless the client library runs it. It ends with the last clone.
    driver: Option<Arc<JoinSet<()>>>,
}

impl managed::Manager for LimitedManager {
    type Type = Pooled;
    type Error = RedisError;

    async fn create(&self) -> Result<Pooled, RedisError> {
        let Some(stream) = open_stream(&self.server, Purpose::Commands).await? else {
            let connection = connect_unlimited(&self.server).await?;
            return Ok(Pooled { connection, limit: Arc::default(), driver: None });
        };
        let (settings, limit) = (self.server.redis_settings(), stream.limit());
        let login = MultiplexedConnection::new_with_config(settings, stream, without_timeouts());
        let (connection, driver) = login.await.map_err(|error| match limit.failure() {
            Some(ClientError::Failed { kind: FailureKind::Protocol, .. }) => {
                (redis::ErrorKind::Parse, "invalid reply").into()
            }
            _ => error,
        })?;
        Ok(Pooled { connection, limit, driver: Some(JoinSet::from_iter([driver]).into()) })
    }

    async fn recycle(&self, idle: &mut Pooled, metrics: &Metrics) -> RecycleResult<RedisError> {
        self.checker.recycle(&mut idle.connection, metrics).await
    }
}

async fn take_from<M: managed::Manager<Error = RedisError>, C: From<Object<M>>>(
    pool: &managed::Pool<M, C>,
    limit: Duration,
) -> Result<C, ClientError> {
    let mut connection = pin!(pool.get());
    let connection = match timeout(limit / 4 * 3, &mut connection).await {
        Ok(connection) => connection,
        // Report an exhausted pool now, before the connect timeout hides the cause.
        Err(_) if pool.status().waiting > 0 => Err(PoolError::Timeout(TimeoutType::Wait)),
        Err(_) => connection.await,
    };
    connection.map_err(pool_error)
}

fn remove_from_pool(lent: &Lent) {
    let Some(remove) = lock(lent).take() else { return };
    remove();
}

fn pool_error(error: PoolError) -> ClientError {
    let timed_out = |reason| ClientError::new(FailureKind::TimedOut, reason);
    match error {
        PoolError::Backend(error) | PoolError::PostCreateHook(HookError::Backend(error)) => {
            client_error(error)
        }
        PoolError::Timeout(TimeoutType::Wait) => {
            timed_out("every connection of the pool is in use")
        }
        PoolError::Timeout(_) => timed_out("the pool could not connect within its own timeout"),
        PoolError::Closed => ClientError::closed("the pool has been closed"),
        error => ClientError::new(FailureKind::Other, error),
    }
}

/// The default pool size: one connection in use, plus spares for reconnecting.
const POOL_SIZE: usize = 4;

/// Limits the pool's health check of an idle connection, leaving time to reconnect if it is dead.
const RECYCLE_TIMEOUT: Duration = Duration::from_millis(200);

const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

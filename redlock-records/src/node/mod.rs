//! Runs the requests of a node on the library's thread: [`RecordNode`].

mod backoff;
mod extensions;
mod logins;
#[cfg(test)]
mod pause_tests;
mod pool;
#[cfg(test)]
mod tests;
mod turns;

use std::{
    slice,
    sync::{Arc, Mutex, Once},
    time::{Duration, Instant},
};

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{
    Capability, Cursor, Delivery, FailureKind, KeyState, LockNode, LockPage, NodeError, NodeInfo,
    Operation, Reply, Request, Resource, ResourceSet, RuntimeThread, ServerId, Ticket, Token,
    async_trait, locked,
};
use tokio::{runtime::Handle, sync::oneshot};

use self::{extensions::Extensions, logins::Risks, pool::Pool, turns::Turns};
use crate::{
    rules::{Clock, State},
    session::{Result, Session},
    store::{RecordConnection, RecordStore},
};

/// A node that keeps its locks in a [`RecordStore`]. It supports fencing, several resources, queues,
/// `list` and `reset`, and so every recipe. It has no notifications, so waiters poll.
///
/// It is meant for moderate load: each request is a read, and a swap for each resource that changes.
///
/// The node and its clones share up to four connections, and close those that are idle for a minute.
/// All requests run on the library's thread. So locks are renewed while the program's runtime is
/// blocked, and released after it has ended.
///
/// While it is used for locks, the node [deletes old records](RecordStore::sweep_interval). A fence counter stays
/// for a week. Fencing tokens grow as long as no client pauses for longer than that within an acquire.
///
/// A server keeps working on a step that the node has given up. So while logins or swaps time out,
/// the node starts fewer of them, and other requests that need one fail at once. After four timeouts,
/// it lets one login through every five seconds, and one swap after a pause of up to a minute.
///
/// # Cancel safety
///
/// A request that has begun runs to its end, and later ones about the same resource wait for it. But
/// if the store does not answer a swap within five seconds, it may still execute it after the release.
/// That lock then stays for its TTL.
#[derive(Clone, derive_more::Debug)]
#[debug("RecordNode({})", self.label())]
pub struct RecordNode(Arc<Inner>);

struct Inner {
    pool: Arc<Pool>,
    turns: Turns,
    extensions: Extensions,
    thread: RuntimeThread,
    /// Starts the task that closes idle connections.
    first_request: Once,
    /// The identity of the store. It has none before its first lock.
    id: Mutex<Option<ServerId>>,
    last_sweep: Mutex<Option<Instant>>,
}

/// Receives the result of some work.
type Caller<T> = oneshot::Sender<Result<T>>;

impl RecordNode {
    /// Creates a node for a store. It connects when a lock needs it.
    #[must_use]
    pub fn new(store: impl RecordStore) -> Self {
        Self::on(Pool::new(Arc::new(store), Risks::Accept))
    }

    /// Rejects a server whose settings are [risky](RecordStore::info), instead of logging a warning.
    ///
    /// A rejected server does not vote. If no majority is left, calls fail at once with the reason.
    /// The settings are checked for each new connection. The result shares no connections with
    /// earlier clones of this node.
    #[must_use]
    pub fn strict(self) -> Self {
        Self::on(Pool::new(Arc::clone(&self.0.pool.store), Risks::Reject))
    }

    /// Checks that the node may [delete old records](RecordConnection::check_sweep). It deletes none.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if a permission is missing, or if the store did not answer.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn check_sweep(&self) -> std::result::Result<(), NodeError> {
        let pool = Arc::clone(&self.0.pool);
        let check = async move { pool.get().await.check_sweep().await };
        let task = self.thread()?.spawn(check);
        task.await.map_err(|_| panicked(self.label()))?
    }

    fn on(pool: Pool) -> Self {
        Self(Arc::new(Inner {
            pool: Arc::new(pool),
            turns: Turns::default(),
            extensions: Extensions::default(),
            thread: RuntimeThread::default(),
            first_request: Once::new(),
            id: Mutex::default(),
            last_sweep: Mutex::default(),
        }))
    }

    /// Runs `work` on the thread, after all earlier work on these resources. Skips it if the caller
    /// has gone by then.
    async fn run<T: Clone + Send + 'static>(
        &self,
        changes: &[Resource],
        work: impl for<'s> FnOnce(&'s mut Session<'_>) -> BoxFuture<'s, Result<T>> + Send + 'static,
    ) -> Result<T> {
        let thread = self.thread()?;
        let (caller, answer) = oneshot::channel();
        thread.spawn(self.line_up(changes, || vec![caller], work));
        answer.await.map_err(|_| panicked(self.label()))?
    }

    /// Like [`run`](Self::run), for a request. An extension may [share](Extensions) the answer of an
    /// equal one.
    async fn execute(&self, request: &Request) -> Result<Reply> {
        let thread = self.thread()?;
        let names = request.resources.as_slice();
        let (caller, answer) = oneshot::channel();
        if !matches!(request.operation, Operation::Extend { .. }) {
            thread.spawn(self.line_up(names, || vec![caller], self.work_of(request)));
            self.0.extensions.close(&request.token);
        } else if let Some(extension) = self.0.extensions.join(request, caller) {
            let node = self.clone();
            let callers = move || node.0.extensions.begin(&extension);
            thread.spawn(self.line_up(names, callers, self.work_of(request)));
        }
        answer.await.map_err(|_| panicked(self.label()))?
    }

    /// Takes a place behind all earlier work on these resources, and returns the task that does
    /// `work`. That task asks for its `callers` just before it begins.
    fn line_up<T, C, W>(
        &self,
        changes: &[Resource],
        callers: C,
        work: W,
    ) -> impl Future<Output = ()> + use<T, C, W>
    where
        T: Clone,
        C: FnOnce() -> Vec<Caller<T>>,
        W: for<'s> FnOnce(&'s mut Session<'_>) -> BoxFuture<'s, Result<T>>,
    {
        let pool = Arc::clone(&self.0.pool);
        let mut turn = self.0.turns.take(changes);
        async move {
            turn.wait().await;
            let mut connection = pool.get().await;
            let callers = callers();
            if callers.iter().all(Caller::is_closed) {
                return;
            }
            let mut session = Session::new(pool.store.label(), &mut connection)
                .with_tolerance(pool.store.clock_tolerance());
            let result = work(&mut session).await;
            let result = result.map_err(|error| error.with_delivery(session.delivery()));
            drop((connection, turn));
            for caller in callers {
                let _ = caller.send(result.clone());
            }
        }
    }

    /// The work that executes a request.
    fn work_of(
        &self,
        request: &Request,
    ) -> impl for<'s> FnOnce(&'s mut Session<'_>) -> BoxFuture<'s, Result<Reply>> + use<> {
        let node = self.clone();
        let request = request.clone();
        |session| {
            Box::pin(async move {
                // Without the identity, a store that is listed twice would have two votes.
                if node.id().is_none() {
                    let id = match request.operation {
                        Operation::Acquire { .. } => Some(session.ensure_identity().await?),
                        _ => session.identity().await?,
                    };
                    node.remember(id);
                }
                session.call(&request).await
            })
        }
    }

    /// Returns the store's time, and the state of each resource.
    async fn read(&self, names: &[Resource]) -> Result<(Clock, Vec<State>)> {
        let names = names.to_vec();
        self.run(&[], |session| {
            async move { session.states(&names).await }.boxed()
        })
        .await
    }

    /// Opens a connection and reads the identity of the store, unless another caller does so first.
    async fn identify(&self) -> Result<()> {
        let node = self.clone();
        let work = async move {
            let pool = Arc::clone(&node.0.pool);
            let read = node.run(&[], move |session| {
                Box::pin(async move {
                    if pool.is_connected() {
                        return Ok(None);
                    }
                    session.identity().await
                })
            });
            // The time limit includes the wait for the pool. It does not cancel a read that has
            // begun: the next caller would then start one more login.
            node.0.pool.in_time(read).await.map(|id| node.remember(id))
        };
        // The timers must be those of the thread.
        let task = self.thread()?.spawn(work);
        let result = task.await.map_err(|_| panicked(self.label()))?;
        result.map_err(|error| error.with_delivery(Delivery::NotSent))
    }

    /// Starts a sweep in the background, unless the last one began recently.
    fn sweep_if_due(&self) {
        let interval = self.0.pool.store.sweep_interval();
        let mut last = locked(&self.0.last_sweep);
        if last.is_none_or(|last| last.elapsed() >= interval)
            && let Ok(thread) = self.thread()
        {
            *last = Some(Instant::now());
            let pool = Arc::clone(&self.0.pool);
            // Other requests get their turn between two steps. After an error, the next sweep
            // does the rest.
            thread.spawn(async move {
                let step = async || pool.get().await.sweep(SWEEP_BATCH).await;
                while step().await.is_ok_and(|count| count >= SWEEP_BACKLOG) {}
            });
        }
    }

    fn thread(&self) -> Result<&Handle> {
        let thread = self.0.thread.handle().map_err(|cause| {
            let error = NodeError::new(self.label(), FailureKind::Other).with_source(cause);
            error.with_delivery(Delivery::NotSent)
        })?;
        self.0.first_request.call_once(|| {
            thread.spawn(Pool::close_idle_connections(Arc::downgrade(&self.0.pool)));
        });
        Ok(thread)
    }

    fn id(&self) -> Option<ServerId> {
        *locked(&self.0.id)
    }

    /// A read that has found no identity may be out of date, so it does not replace a known one.
    fn remember(&self, id: Option<ServerId>) {
        if id.is_some() {
            *locked(&self.0.id) = id;
        }
    }
}

#[async_trait]
impl LockNode for RecordNode {
    fn label(&self) -> &str {
        self.0.pool.store.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply> {
        let reply = self.execute(request).await?;
        self.sweep_if_due();
        Ok(reply)
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState> {
        let (clock, states) = self.read(slice::from_ref(resource)).await?;
        Ok(states[0].inspect(clock))
    }

    async fn inspect_all(&self, resources: &ResourceSet) -> Result<Vec<KeyState>> {
        let (clock, states) = self.read(resources.as_slice()).await?;
        Ok(states.iter().map(|state| state.inspect(clock)).collect())
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<()>>> {
        (!self.0.pool.is_connected()).then(|| self.identify().boxed())
    }

    /// The node is its own backup, because it never uses the program's runtime.
    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        Some(Arc::new(self.clone()))
    }

    fn info(&self) -> NodeInfo {
        let info = self.0.pool.store.info().with_server_id(self.id());
        CAPABILITIES.into_iter().fold(info, NodeInfo::with)
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<()> {
        let names = resources.clone();
        self.run(resources.as_slice(), move |session| {
            Box::pin(async move {
                for name in &names {
                    session
                        .change(name, |state, now| state.leave(ticket, now))
                        .await?;
                }
                Ok(())
            })
        })
        .await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize> {
        let (_, states) = self.read(slice::from_ref(resource)).await?;
        Ok(states[0].queue.tickets().len())
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage> {
        let prefix = prefix.to_owned();
        let from = from.cloned();
        self.run(&[], |session| {
            async move { session.list(&prefix, from.as_ref()).await }.boxed()
        })
        .await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>> {
        let name = resource.clone();
        self.run(slice::from_ref(resource), |session| {
            async move { session.change(&name, |state, _| state.reset()).await }.boxed()
        })
        .await
    }
}

fn panicked(label: &str) -> NodeError {
    NodeError::new(label, FailureKind::Other).with_source("the store has panicked")
}

const MAX_CONNECTIONS: usize = 4;

/// The time limit of each login, read and write. It is longer than the stalls of an ordinary day.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

const CAPABILITIES: [Capability; 5] = [
    Capability::MultiLock,
    Capability::Fencing,
    Capability::Queue,
    Capability::Admin,
    Capability::AtMostOnce,
];

const SWEEP_BATCH: u32 = 256;

/// A step that deletes this many records may have left more. Fewer can just be the locks that were
/// released since the previous step, and a busy store would then be swept without end.
const SWEEP_BACKLOG: u64 = 16;

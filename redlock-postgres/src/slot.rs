//! Keeps one connection open.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use redlock_core::{Delivery, FailureKind, NodeError};
use tokio::{
    runtime::Handle,
    task::unconstrained,
    time::{Instant, timeout},
};

use crate::{error, locked};

/// A connection that can become useless.
pub(crate) trait Usable: Send + Sync + 'static {
    fn is_usable(&self) -> bool;
}

/// Holds a connection, and opens a new one when a caller finds it useless.
pub(crate) struct Slot<T> {
    label: Arc<str>,
    connect_timeout: Duration,
    connect: Box<dyn Fn() -> BoxFuture<'static, Result<T, NodeError>> + Send + Sync>,
    /// The last attempt, and the runtime that runs it and its connection.
    last: Mutex<Option<(Attempt<T>, Handle)>>,
}

/// An attempt to connect, which all callers share.
type Attempt<T> = Shared<BoxFuture<'static, Result<Arc<T>, Failed>>>;

#[derive(Clone)]
struct Failed {
    error: NodeError,
    /// Until then, callers get this error. Each connection costs the server a process.
    retry_at: Option<Instant>,
}

impl<T: Usable> Slot<T> {
    pub(crate) fn new(
        label: Arc<str>,
        connect_timeout: Duration,
        connect: impl Fn() -> BoxFuture<'static, Result<T, NodeError>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            label,
            connect_timeout,
            connect: Box::new(connect),
            last: Mutex::default(),
        }
    }

    /// The connection that was opened last, even if it has become useless.
    pub(crate) fn current(&self) -> Option<Arc<T>> {
        let last = locked(&self.last);
        let (attempt, _) = last.as_ref()?;
        attempt.peek()?.as_ref().ok().cloned()
    }

    /// Returns a usable connection.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, connecting continues.
    pub(crate) async fn get(&self) -> Result<Arc<T>, NodeError> {
        // An attempt may have ended long ago, without a caller that waited for it.
        let last = locked(&self.last).clone();
        if let Some((attempt, _)) = last {
            attempt.now_or_never();
        }
        self.attempt()?.await.map_err(|failed| failed.error)
    }

    fn attempt(&self) -> Result<Attempt<T>, NodeError> {
        let caller = Handle::try_current().map_err(|_| {
            error::not_sent(
                &self.label,
                FailureKind::Misconfigured,
                "the node needs a tokio runtime",
            )
        })?;
        let mut last = locked(&self.last);
        if let Some((attempt, runtime)) = &*last {
            let is_current = match attempt.peek() {
                None => true,
                Some(Ok(connection)) => connection.is_usable(),
                Some(Err(failed)) => failed.retry_at.is_some_and(|at| Instant::now() < at),
            };
            if is_current && (runtime.id() == caller.id() || !is_shutting_down(runtime)) {
                return Ok(attempt.clone());
            }
        }
        let attempt = self.start(&caller);
        *last = Some((attempt.clone(), caller));
        Ok(attempt)
    }

    fn start(&self, runtime: &Handle) -> Attempt<T> {
        let label = Arc::clone(&self.label);
        let timed_out = NodeError::timed_out(Arc::clone(&label), self.connect_timeout);
        let connect = timeout(self.connect_timeout, (self.connect)());
        let task = runtime.spawn(async move {
            let result = connect.await.unwrap_or(Err(timed_out));
            result.map(Arc::new).map_err(|error| Failed {
                error: error.with_delivery(Delivery::NotSent),
                retry_at: Some(Instant::now() + PAUSE),
            })
        });
        let attempt = async move {
            task.await.unwrap_or_else(|_| {
                let error = error::not_sent(&label, FailureKind::Closed, "the runtime has ended");
                Err(Failed {
                    error,
                    retry_at: None,
                })
            })
        };
        attempt.boxed().shared()
    }
}

/// Whether a runtime cancels new tasks at once. Its connections may still look open, but nothing
/// drives them. The last locks of a program are released in this situation.
fn is_shutting_down(runtime: &Handle) -> bool {
    let task = unconstrained(runtime.spawn(async {}));
    matches!(task.now_or_never(), Some(Err(_)))
}

const PAUSE: Duration = Duration::from_millis(100);

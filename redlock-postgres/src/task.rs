//! A background task that is started on demand.

use std::sync::Mutex;

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{FailureKind, locked};
use tokio::{
    runtime::Handle,
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::{AbortHandle, unconstrained},
};

use crate::client::ClientError;

/// A handle for sending messages to a task. If the task has exited or its runtime has shut down,
/// the next message respawns it on the caller's runtime. Dropping the handle aborts the task.
pub(crate) struct Task<M> {
    start: Box<dyn Fn(UnboundedReceiver<M>) -> BoxFuture<'static, ()> + Send + Sync>,
    running: Mutex<Option<Running<M>>>,
}

struct Running<M> {
    sender: UnboundedSender<M>,
    runtime: Handle,
    task: AbortHandle,
}

impl<M> Task<M> {
    pub(crate) fn new(
        start: impl Fn(UnboundedReceiver<M>) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        Self {
            start: Box::new(start),
            running: Mutex::default(),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        locked(&self.running)
            .as_ref()
            .is_some_and(Running::is_alive)
    }

    pub(crate) fn send(&self, message: M) -> Result<(), ClientError> {
        let mut running = locked(&self.running);
        let running = match &mut *running {
            Some(running) if running.is_alive() => running,
            slot => slot.insert(self.spawn()?),
        };
        running.sender.send(message).map_err(|_| task_exited())
    }

    fn spawn(&self) -> Result<Running<M>, ClientError> {
        let runtime = current_runtime()?;
        let (sender, receiver) = unbounded_channel();
        let task = runtime.spawn((self.start)(receiver)).abort_handle();
        Ok(Running {
            sender,
            runtime,
            task,
        })
    }
}

impl<M> Running<M> {
    fn is_alive(&self) -> bool {
        let is_current =
            Handle::try_current().is_ok_and(|current| current.id() == self.runtime.id());
        !self.sender.is_closed() && (is_current || !is_shutting_down(&self.runtime))
    }
}

impl<M> Drop for Running<M> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) fn current_runtime() -> Result<Handle, ClientError> {
    Handle::try_current().map_err(|_| ClientError::misconfigured("a Tokio runtime is required"))
}

/// Returns the error for a task that exited without responding.
pub(crate) fn task_exited() -> ClientError {
    ClientError::new(FailureKind::Closed, "the connection task exited")
}

/// Returns `true` if the runtime immediately cancels new tasks. Its existing tasks may still be
/// around, but will never be polled. An exiting application releases its last locks in this state.
fn is_shutting_down(runtime: &Handle) -> bool {
    let task = unconstrained(runtime.spawn(async {}));
    matches!(task.now_or_never(), Some(Err(_)))
}

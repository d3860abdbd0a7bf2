use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, Weak},
    task::Context,
};

use futures::{
    StreamExt,
    channel::{mpsc, oneshot},
    future::{Either, select},
};

use super::{inner::locked, wait_queue::Permit};
use crate::Runtime;

/// The background task of a contended resource. It skips a waiter that does not run within the node timeout after it
/// was woken, for example because its future is kept but no longer polled.
///
/// A skipped waiter is not cancelled. When it runs again, it competes like a client in another process.
#[derive(Clone)]
pub(super) struct Watchdog(mpsc::UnboundedSender<WakeUp>);

/// The permit of a woken waiter, and a signal that the waiter has run.
type WakeUp = (Weak<Permit>, oneshot::Receiver<()>);

impl Watchdog {
    /// Starts the task. It ends when all clones are dropped.
    pub(super) fn start(runtime: &dyn Runtime) -> Self {
        let (sender, wake_ups) = mpsc::unbounded();
        // Without the task, the next waiter notices the stall after some seconds.
        let _ = runtime.spawn(Box::pin(wake_ups.for_each(skip_if_late)));
        Self(sender)
    }

    /// False if the runtime of the task has ended. A long backlog shows that the runtime is not running.
    pub(super) fn is_running(&self) -> bool {
        !self.0.is_closed() && self.0.len() < 64
    }

    /// Reports that a waiter has been woken.
    pub(super) fn woken(&self, wake_up: WakeUp) {
        let _ = self.0.unbounded_send(wake_up);
    }

    /// Awaits `wait`, and reports each of its wake-ups.
    pub(super) async fn watch<T>(self, permit: Weak<Permit>, wait: impl Future<Output = T>) -> T {
        let (mut wait, mut until_next_poll) = (pin!(wait), None);
        poll_fn(|cx| {
            let (sender, has_run) = oneshot::channel();
            // Dropping the previous sender signals that the waiter has run.
            until_next_poll.replace(sender);
            let wake_up = Mutex::new(Some((Weak::clone(&permit), has_run)));
            let (waiter, watchdog) = (cx.waker().clone(), self.clone());
            let waker = waker_fn::waker_fn(move || {
                waiter.wake_by_ref();
                let Some(wake_up) = locked(&wake_up).take() else { return };
                watchdog.woken(wake_up);
            });
            wait.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }
}

async fn skip_if_late((permit, mut has_run): WakeUp) {
    // Wait in two halves. After a pause of the process, one timer could fire before a healthy waiter has run.
    for _ in 0..2 {
        let Some(inner) = permit.upgrade().map(|permit| Arc::clone(&permit.inner)) else { return };
        let timer = inner.runtime.sleep_until(inner.now().after(inner.longest_node_timeout() / 2));
        if let Either::Left(_) = select(&mut has_run, timer).await {
            return;
        }
    }
    permit.upgrade().inspect(|permit| permit.pass_on());
}

//! A timer in virtual time: [`SimSleep`].

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use redlock_core::Moment;

use super::{
    executor::Executor,
    state::{ClientId, EventKey},
};

/// Completes when a client's clock reaches a deadline.
pub(super) struct SimSleep {
    executor: Arc<Executor>,
    client: ClientId,
    deadline: Moment,
    event: Option<EventKey>,
}

impl SimSleep {
    pub(super) fn new(executor: &Arc<Executor>, client: ClientId, deadline: Moment) -> Self {
        Self {
            executor: Arc::clone(executor),
            client,
            deadline,
            event: None,
        }
    }
}

impl Future for SimSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let now = self.executor.state().client_now(self.client);
        if now >= self.deadline {
            return Poll::Ready(());
        }
        self.event = self
            .executor
            .wake_at(self.client, self.deadline, self.event, cx.waker());
        Poll::Pending
    }
}

impl Drop for SimSleep {
    fn drop(&mut self) {
        if let Some(event) = self.event {
            self.executor.cancel(event);
        }
    }
}

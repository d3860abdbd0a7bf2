use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};

use super::inner::RedlockInner;
use crate::Moment;

/// A timer that is started when it is first polled.
pub(super) struct LazyTimer {
    inner: Arc<RedlockInner>,
    deadline: Moment,
    sleep: Option<BoxFuture<'static, ()>>,
}

impl LazyTimer {
    pub(super) fn new(inner: &Arc<RedlockInner>, deadline: Moment) -> Self {
        Self { inner: Arc::clone(inner), deadline, sleep: None }
    }
}

impl Future for LazyTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // A sleep that has ended or panicked must not be polled again, so only a pending one is put back.
        let start = |this: &Self| this.inner.runtime.sleep_until(this.deadline);
        let mut sleep = self.sleep.take().unwrap_or_else(|| start(&self));
        let poll = sleep.poll_unpin(cx);
        self.sleep = poll.is_pending().then_some(sleep);
        poll
    }
}

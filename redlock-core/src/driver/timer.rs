use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};

use super::inner::{RedlockInner, locked};
use crate::Moment;

/// A timer that is started when it is first polled.
pub(super) struct LazyTimer {
    inner: Arc<RedlockInner>,
    deadline: Moment,
    sleep: Option<Sleep>,
    reuses: bool,
}

/// Sleeps that are still running, although their requests have been answered.
#[derive(Default)]
pub(super) struct SpareSleeps(Mutex<Vec<Sleep>>);

/// A sleep of the runtime, and when it ends.
type Sleep = (Moment, BoxFuture<'static, ()>);

impl LazyTimer {
    pub(super) fn new(inner: &Arc<RedlockInner>, deadline: Moment) -> Self {
        Self { inner: Arc::clone(inner), deadline, sleep: None, reuses: false }
    }

    /// A timer for a node timeout, which is almost always dropped before it fires.
    ///
    /// Starting and cancelling a sleep for each request is slow. So this timer continues the sleep of an earlier request,
    /// and starts its own only if that one ends. Just after a suspension, it can be late by the length of that sleep.
    pub(super) fn reusing(inner: &Arc<RedlockInner>, deadline: Moment) -> Self {
        Self { inner: Arc::clone(inner), deadline, sleep: None, reuses: true }
    }
}

impl Future for LazyTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { inner, deadline, sleep, reuses } = &mut *self;
        let spare = || reuses.then(|| locked(&inner.spare_sleeps.0).pop())?;
        let mut next = sleep.take().or_else(spare).filter(|(end, _)| end <= deadline);
        loop {
            let start = || (*deadline, inner.runtime.sleep_until(*deadline));
            let (end, mut running) = next.take().unwrap_or_else(start);
            // A sleep that has ended or panicked must not be polled again, so only a pending one is put back.
            if running.poll_unpin(cx).is_pending() {
                *sleep = Some((end, running));
                return Poll::Pending;
            } else if end == *deadline {
                return Poll::Ready(());
            }
        }
    }
}

impl Drop for LazyTimer {
    fn drop(&mut self) {
        if self.reuses && self.sleep.is_some() {
            let mut spare = locked(&self.inner.spare_sleeps.0);
            if spare.len() < MAX_SPARE_SLEEPS {
                spare.extend(self.sleep.take());
            }
        }
    }
}

/// Limits the memory that remains after a burst of requests.
const MAX_SPARE_SLEEPS: usize = 1024;

//! Runs the server within the tasks of its callers.
//!
//! There is no background task. So the server ends with its last caller, and gives up the gate if
//! no caller is polled any more.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture, select_biased};

use super::{
    callers::{Callers, Request},
    server::serve,
};
use crate::{acquire::Waiter, held::Guard, outcome::Error, runtime::locked};

/// The callers of this process that wait for one semaphore or reader-writer lock, and their server.
#[derive(Default)]
pub(super) struct Line {
    callers: Arc<Callers>,
    server: Mutex<Option<BoxFuture<'static, Infallible>>>,
}

impl Line {
    /// Waits until the server has answered the request, or the call times out.
    ///
    /// Each caller polls the server whenever it is polled itself, so the server wakes the caller
    /// that was polled last. A caller that leaves wakes another one.
    pub(super) async fn wait(&self, call: &Waiter, request: Request) -> Result<Vec<Guard>, Error> {
        let caller = self.callers.join(request);
        if self.callers.has_several() {
            call.spec.trace.waits();
        }
        let mut answer = pin!(
            poll_fn(|cx| {
                if let Poll::Ready(answer) = caller.poll_answer(cx) {
                    return Poll::Ready(answer);
                }
                self.poll_server(cx);
                caller.poll_answer(cx)
            })
            .fuse()
        );
        let wait = async {
            loop {
                select_biased! {
                    answer = answer => return answer,
                    () = call.sleep(TAKE_OVER_AFTER).fuse() => {}
                }
            }
        };
        match call.until_timeout(wait).await {
            Some(answer) => answer,
            None => Err(call.timed_out(call.error_of(self.callers.reason()))),
        }
    }

    fn poll_server(&self, cx: &mut Context<'_>) {
        let mut slot = locked(&self.server);
        // A server that panics is not put back, so the next caller starts a new one.
        let mut server = slot
            .take()
            .unwrap_or_else(|| serve(Arc::clone(&self.callers)).boxed());
        let Poll::Pending = server.poll_unpin(cx);
        *slot = Some(server);
    }
}

/// Each caller wakes at this interval, in case the future that the server wakes is no longer polled.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(1);

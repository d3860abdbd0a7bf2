//! Provides a runtime that turns a busy loop into a test failure.

use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::BoxFuture;
use redlocks::runtime::{Moment, NoRuntime, Runtime, TokioRuntime};

/// A runtime that panics if its clock is read implausibly often. This catches a loop that never
/// yields, which a timeout can't interrupt.
#[derive(Debug, Default)]
pub(super) struct SpinDetector {
    tokio: TokioRuntime,
    clock_reads: AtomicU32,
}

impl Runtime for SpinDetector {
    fn now(&self) -> Moment {
        let reads = self.clock_reads.fetch_add(1, Ordering::Relaxed);
        // Panic only once, since destructors read the clock during unwinding.
        assert_ne!(reads, 100_000, "the client is stuck in a busy loop");
        self.tokio.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.tokio.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.tokio.spawn(task)
    }
}

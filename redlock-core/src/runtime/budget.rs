use std::{future::poll_fn, task::Poll};

/// Lets other tasks run from time to time, in a loop that may always have work.
#[derive(Default)]
pub(crate) struct Budget {
    steps: u32,
}

impl Budget {
    /// Counts a step, and yields if the budget is used up.
    pub(crate) fn spend(&mut self) -> impl Future<Output = ()> {
        self.steps += 1;
        poll_fn(|cx| {
            if self.steps < STEPS {
                return Poll::Ready(());
            }
            self.steps = 0;
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }
}

/// Few, because tokio looks at its timers and sockets only after 61 polls.
const STEPS: u32 = 16;

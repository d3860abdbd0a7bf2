//! The limited rate of a simulated node: [`Service`].

use std::time::Duration;

use redlock_core::Moment;

/// Executes the requests of all clients of a node, one after the other.
#[derive(Debug, Default)]
pub(super) struct Service {
    /// How long each request takes.
    pub(super) time: Duration,
    busy_until: Moment,
}

impl Service {
    /// Accepts a request that arrives now, and returns when it is executed.
    pub(super) fn accept(&mut self, now: Moment) -> Moment {
        self.busy_until = self.busy_until.max(now).after(self.time);
        self.busy_until
    }
}

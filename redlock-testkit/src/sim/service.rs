//! The throughput limit of a simulated node: [`Service`].

use std::time::Duration;

use redlock_core::Moment;

/// Serializes the requests that a node receives from all of its clients.
#[derive(Debug, Default)]
pub(super) struct Service {
    /// How long each request takes.
    pub(super) duration: Duration,
    busy_until: Moment,
}

impl Service {
    /// Accepts a request that arrives now, and returns when it is executed.
    pub(super) fn accept(&mut self, now: Moment) -> Moment {
        self.busy_until = self.busy_until.max(now).saturating_add(self.duration);
        self.busy_until
    }
}

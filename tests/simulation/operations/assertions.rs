//! Assertions that each client makes about its own calls. Failures are reported to the recorder.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use redlock_core::{Error, Guard, Lease, NodeResponse, NodeResult, Renewal, Vote};

use super::workload::ClientWorkload;
use crate::harness::Kind;

/// The point at which a client cancels a call by dropping its future.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CancelPoint {
    Never,
    AfterPolls(u64),
    After(Duration),
}

impl ClientWorkload {
    /// Asserts that this client left no keys behind. Call this only after all its calls and their
    /// cleanup have completed.
    pub(crate) fn assert_no_orphans(&self, when: &str) {
        // The client's other tasks may still hold locks.
        if !self.settings.cleanup_is_complete() || self.settings.tasks > 1 {
            return;
        }
        for node in &*self.nodes {
            if let Some(key) = node
                .keys()
                .iter()
                .find(|key| self.tokens.contains(&key.token))
            {
                let number = self.number;
                self.recorder.fail(
                    Kind::Leftover,
                    format!("an orphaned key from client {number} {when}: {node:?} has {key:?}"),
                );
            }
        }
    }

    /// Drives a `run` closure's future, asserting on every poll that the lock is held.
    pub(crate) async fn assert_held_at_each_poll(
        &self,
        lease: &Lease,
        body: impl Future<Output = ()>,
    ) {
        let mut body = pin!(body);
        let limit = lease
            .valid_until()
            .map(|until| until.saturating_add(self.settings.max_hold));
        poll_fn(|cx| {
            self.invariants
                .body_polled(self.number, lease.resource(), lease.token());
            let now = self.sim.without_stalls(|| self.client.now());
            let end = if self.settings.renewal == Renewal::off() {
                lease.valid_until()
            } else {
                limit
            };
            // The client may stall between reading the clock and polling the body.
            if self.settings.stalls == 0.0 && end.is_some_and(|end| now >= end) {
                let number = self.number;
                self.recorder.fail(
                    Kind::BodyWithoutLock,
                    format!("client {number} ran its closure without the lock"),
                );
            }
            body.as_mut().poll(cx)
        })
        .await;
    }

    /// Asserts that a new guard is valid, unless the client may have stalled.
    pub(crate) fn assert_valid(&self, guard: &Guard) {
        if self.settings.stalls == 0.0 && !self.sim.without_stalls(|| guard.is_valid()) {
            let number = self.number;
            self.recorder.fail(
                Kind::WrongValidity,
                format!("client {number} got an invalid guard"),
            );
        }
    }

    /// Asserts that extending a lost lock failed without contacting any node.
    pub(crate) fn assert_no_requests(&self, error: &Error) {
        if !matches!(error, Error::Lost { report: None, .. }) {
            let number = self.number;
            self.recorder.fail(
                Kind::WrongValidity,
                format!("client {number} sent requests to extend a lost lock"),
            );
        }
    }

    /// Asserts that the error is `Lost` if enough nodes refused the extension to rule out a quorum.
    pub(crate) fn assert_loss_if_certain(&self, error: &Error) {
        let refused = |node: &&NodeResult<NodeResponse>| {
            matches!(node.response(), Ok(NodeResponse::Vote(Vote::Refused(_))))
        };
        let certain = error.report().is_some_and(|report| {
            report.nodes().iter().filter(refused).count() >= report.quorum().blocking_minority()
        });
        if certain && !matches!(error, Error::Lost { .. }) {
            let number = self.number;
            self.recorder.fail(
                Kind::UnreportedLoss,
                format!("client {number} lost its lock, but got a different error"),
            );
        }
    }

    /// Runs a call until it completes or is cancelled, and asserts that this happens within
    /// `limit`.
    pub(crate) async fn call_within<T>(
        &self,
        name: &str,
        cancel: CancelPoint,
        limit: Duration,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let start = self.sim.now();
        let steps = self.sim.steps();
        let stalled = self.sim.stalled();
        self.sim.log(format_args!(
            "client {} begins {name}, cancel: {cancel:?}",
            self.number
        ));
        let result = self.until_cancelled(cancel, call).await;
        self.sim
            .log(format_args!("client {} ends {name}", self.number));
        let now = self.sim.now();
        let elapsed = self.sim.now().duration_since(start);
        let steps = u32::try_from(self.sim.steps() - steps).unwrap_or(u32::MAX);
        let paused = self.sim.stalled() - stalled
            + self.freezes.frozen(self.number, start, now)
            + self.settings.step_time * steps;
        if elapsed > limit + limit / 100 + paused + Duration::from_micros(1) {
            let number = self.number;
            self.recorder.fail(Kind::Overdue, format!(
                "client {number}: {name} took {elapsed:?} (limit {limit:?}, paused for {paused:?})"
            ));
        }
        result
    }

    /// Runs a call up to its cancel point, returning `None` if it was cancelled.
    async fn until_cancelled<T>(
        &self,
        cancel: CancelPoint,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let mut call = pin!(call);
        match cancel {
            CancelPoint::Never => Some(call.await),
            CancelPoint::AfterPolls(limit) => {
                let mut polls = 0;
                poll_fn(|cx| {
                    polls += 1;
                    match call.as_mut().poll(cx) {
                        Poll::Ready(result) => Poll::Ready(Some(result)),
                        Poll::Pending if polls >= limit => Poll::Ready(None),
                        Poll::Pending => Poll::Pending,
                    }
                })
                .await
            }
            CancelPoint::After(time) => {
                let timer = pin!(self.client.sleep(time));
                match futures::future::select(call, timer).await {
                    futures::future::Either::Left((result, _)) => Some(result),
                    futures::future::Either::Right(_) => None,
                }
            }
        }
    }

    pub(crate) fn cancel_point(&self) -> CancelPoint {
        let max_delay = self.settings.network.max_latency * 3;
        match self.random().below(8) {
            0 => CancelPoint::AfterPolls(1 + self.random().below(12)),
            1 => CancelPoint::After(self.random().between(Duration::ZERO, max_delay)),
            _ => CancelPoint::Never,
        }
    }
}

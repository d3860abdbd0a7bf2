//! Backoff for operations whose failures are costly for the server.

use std::{sync::Mutex, time::Duration};

use redlock_core::{NodeError, locked};
use tokio::time::Instant;

use crate::session::Result;

/// Throttles one kind of operation while it keeps failing, allowing a single attempt after each
/// delay.
///
/// Delays are measured from the start of the previous attempt. Time spent hanging counts toward the
/// delay, so recovery from an ordinary stall isn't slowed down.
pub(super) struct Backoff {
    schedule: Schedule,
    state: Mutex<State>,
}

/// When backoff starts and how the delay increases.
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    /// The number of failures since the last success that triggers backoff.
    pub(super) failure_threshold: usize,
    /// The delays in seconds. The last one repeats indefinitely.
    pub(super) delays: &'static [u64],
}

impl Schedule {
    fn delay(self, index: usize) -> Duration {
        let seconds = self.delays.get(index).or(self.delays.last());
        Duration::from_secs(seconds.copied().unwrap_or_default())
    }

    fn max_delay(self) -> Duration {
        self.delay(usize::MAX)
    }
}

#[derive(Default)]
struct State {
    /// The number of failures since the last success.
    failures: usize,
    delay: Option<Delay>,
}

struct Delay {
    /// The error returned for throttled attempts.
    error: NodeError,
    /// The index of this delay in the schedule.
    index: usize,
    /// `None` if the next attempt may start immediately.
    retry_at: Option<Instant>,
}

impl Backoff {
    pub(super) fn new(schedule: Schedule) -> Self {
        let state = Mutex::default();
        Self { schedule, state }
    }

    /// Allows an attempt to start, or returns the error that triggered the backoff.
    pub(super) fn admit(&self) -> Result<()> {
        let mut state = locked(&self.state);
        let Some(delay) = &mut state.delay else {
            return Ok(());
        };
        let now = Instant::now();
        match delay.retry_at {
            Some(retry_at) if now < retry_at => return Err(delay.error.clone()),
            // The failures are too old to say anything about the server.
            Some(retry_at) if now > retry_at + self.schedule.max_delay() => {
                *state = State::default();
                return Ok(());
            }
            Some(_) => delay.index += 1,
            None => {}
        }
        delay.retry_at = Some(now + self.schedule.delay(delay.index));
        Ok(())
    }

    /// Returns `true` if a delay expired after `since` and the next attempt hasn't started yet.
    pub(super) fn has_delay_expired_since(&self, since: Instant) -> bool {
        let retry_at = locked(&self.state)
            .delay
            .as_ref()
            .and_then(|delay| delay.retry_at);
        retry_at.is_some_and(|retry_at| since < retry_at && retry_at <= Instant::now())
    }

    /// Returns `true` if any attempt has failed since the last success.
    pub(super) fn has_failures(&self) -> bool {
        locked(&self.state).failures > 0
    }

    /// Records a failure that was costly for the server.
    pub(super) fn record_failure(&self, started: Instant, error: NodeError) {
        let mut state = locked(&self.state);
        state.failures += 1;
        if state.failures >= self.schedule.failure_threshold {
            state.delay.get_or_insert(Delay {
                error,
                index: 0,
                retry_at: Some(started + self.schedule.delay(0)),
            });
        }
    }

    /// Records an attempt that was harmless but doesn't prove that the server has recovered. The
    /// next attempt may start immediately.
    pub(super) fn record_inconclusive(&self) {
        if let Some(delay) = &mut locked(&self.state).delay {
            delay.retry_at = None;
        }
    }

    /// Records that the server has recovered, resetting the backoff.
    pub(super) fn record_success(&self) {
        *locked(&self.state) = State::default();
    }
}

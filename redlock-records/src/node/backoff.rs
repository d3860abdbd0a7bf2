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
    pub(super) failures: usize,
    /// The delays in seconds. The last one repeats indefinitely.
    pub(super) pauses: &'static [u64],
}

impl Schedule {
    fn pause(self, number: usize) -> Duration {
        let seconds = self.pauses.get(number).or(self.pauses.last());
        Duration::from_secs(seconds.copied().unwrap_or_default())
    }

    fn longest_pause(self) -> Duration {
        self.pause(usize::MAX)
    }
}

#[derive(Default)]
struct State {
    /// The number of failures since the last success.
    failures: usize,
    pause: Option<Pause>,
}

struct Pause {
    /// The error returned for throttled attempts.
    error: NodeError,
    /// The index of this delay in the schedule.
    number: usize,
    /// `None` if the next attempt may start immediately.
    end: Option<Instant>,
}

impl Backoff {
    pub(super) fn new(schedule: Schedule) -> Self {
        let state = Mutex::default();
        Self { schedule, state }
    }

    /// Allows an attempt to start, or returns the error that triggered the backoff.
    pub(super) fn admit(&self) -> Result<()> {
        let mut state = locked(&self.state);
        let Some(pause) = &mut state.pause else {
            return Ok(());
        };
        let now = Instant::now();
        match pause.end {
            Some(end) if now < end => return Err(pause.error.clone()),
            // The failures are too old to say anything about the server.
            Some(end) if now > end + self.schedule.longest_pause() => {
                *state = State::default();
                return Ok(());
            }
            Some(_) => pause.number += 1,
            None => {}
        }
        pause.end = Some(now + self.schedule.pause(pause.number));
        Ok(())
    }

    /// Returns `true` if a delay expired after `time` and the next attempt hasn't started yet.
    pub(super) fn has_pause_ended_since(&self, time: Instant) -> bool {
        let end = locked(&self.state)
            .pause
            .as_ref()
            .and_then(|pause| pause.end);
        end.is_some_and(|end| time < end && end <= Instant::now())
    }

    /// Returns `true` if any attempt has failed since the last success.
    pub(super) fn has_failures(&self) -> bool {
        locked(&self.state).failures > 0
    }

    /// Records a failure that was costly for the server.
    pub(super) fn record_failure(&self, started: Instant, error: NodeError) {
        let mut state = locked(&self.state);
        state.failures += 1;
        if state.failures >= self.schedule.failures {
            state.pause.get_or_insert(Pause {
                error,
                number: 0,
                end: Some(started + self.schedule.pause(0)),
            });
        }
    }

    /// Records an attempt that was harmless but doesn't prove that the server has recovered. The
    /// next attempt may start immediately.
    pub(super) fn record_harmless(&self) {
        if let Some(pause) = &mut locked(&self.state).pause {
            pause.end = None;
        }
    }

    /// Records that the server has recovered, resetting the backoff.
    pub(super) fn record_success(&self) {
        *locked(&self.state) = State::default();
    }
}

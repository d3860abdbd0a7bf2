//! Pauses between steps that harm the server when they fail: [`Backoff`].

use std::{sync::Mutex, time::Duration};

use redlock_core::{NodeError, locked};
use tokio::time::Instant;

use crate::session::Result;

/// Spaces out the steps of one kind while they fail. After each pause, it lets one step through.
///
/// A pause counts from the start of the previous step. So the time for which that step has hung is
/// a part of it, and adds no delay after an ordinary stall.
pub(super) struct Backoff {
    schedule: Schedule,
    state: Mutex<State>,
}

/// When the pauses begin, and how they grow.
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    /// The number of failures without a success that starts the first pause.
    pub(super) failures: usize,
    /// The pauses, in seconds. The last one is repeated.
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
    /// The failures since the latest success.
    failures: usize,
    pause: Option<Pause>,
}

struct Pause {
    /// What the steps get that may not start.
    error: NodeError,
    /// Its place in the schedule.
    number: usize,
    /// `None` if the next step may start at once.
    end: Option<Instant>,
}

impl Backoff {
    pub(super) fn new(schedule: Schedule) -> Self {
        let state = Mutex::default();
        Self { schedule, state }
    }

    /// Lets a step start, or returns the error that has caused the current pause.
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

    /// Whether a pause has ended after this time, and the step that follows it has not started yet.
    pub(super) fn has_pause_ended_since(&self, time: Instant) -> bool {
        let end = locked(&self.state)
            .pause
            .as_ref()
            .and_then(|pause| pause.end);
        end.is_some_and(|end| time < end && end <= Instant::now())
    }

    /// Whether a step has failed since the latest success.
    pub(super) fn has_failures(&self) -> bool {
        locked(&self.state).failures > 0
    }

    /// Records a step that has done harm.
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

    /// Records a step that has done no harm, but has not shown that the problem is gone. The next
    /// step may start at once.
    pub(super) fn record_harmless(&self) {
        if let Some(pause) = &mut locked(&self.state).pause {
            pause.end = None;
        }
    }

    /// Records a step that shows that the problem is gone.
    pub(super) fn record_success(&self) {
        *locked(&self.state) = State::default();
    }
}

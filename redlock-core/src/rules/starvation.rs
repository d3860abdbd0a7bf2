use std::time::Duration;

use super::timing::random_part;
use crate::types::{Fingerprint, Moment};

/// Decides when a waiter without notifications joins the queue, and how often it then polls.
///
/// The turn of such a waiter leaves the lock idle until its next poll. So it takes a ticket only
/// when it *starves*: it has waited for a second, and the lock has gone to another client
/// meanwhile. From then on, it polls at least once in each reservation. Behind a single holder, it
/// keeps to its retry policy.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Starvation {
    /// When an attempt first found a holder, and the holder that the last one found.
    waiting: Option<(Moment, Fingerprint)>,
    /// When an attempt last found a new holder.
    overtaken_at: Option<Moment>,
}

impl Starvation {
    /// How long the lock is reserved for a waiter that polls.
    pub(crate) const RESERVATION: Duration = Duration::from_secs(1);

    /// Records the holder that an attempt has found. A reservation counts as one.
    pub(crate) fn record(&mut self, holder: Fingerprint, now: Moment) {
        let (_, former) = self.waiting.get_or_insert((now, holder));
        if *former != holder {
            *former = holder;
            self.overtaken_at = Some(now);
        }
    }

    /// When to poll next, with about this many tickets `ahead`. `None` unless the waiter starves.
    ///
    /// The pause grows with the time for which the present holder has had the lock, so the lock is
    /// idle for only a fraction of that. It also grows with the distance from the front, so a long
    /// queue causes little more load than a short one.
    pub(crate) fn next_poll(&self, ahead: u64, now: Moment, random: u32) -> Option<Moment> {
        let (since, _) = self.waiting?;
        let held_for = now.since(self.overtaken_at?);
        if now.since(since) < PATIENCE {
            return None;
        }
        let turns = u32::try_from(ahead).unwrap_or(u32::MAX).saturating_add(1);
        let pause = half(held_for).max(SHORTEST_PAUSE).saturating_mul(turns);
        let pause = pause.min(LONGEST_PAUSE);
        Some(now.after(pause.saturating_sub(random_part(half(pause), random))))
    }
}

fn half(time: Duration) -> Duration {
    time.checked_div(2).unwrap_or_default()
}

const PATIENCE: Duration = Duration::from_secs(1);
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);

/// The rest of the reservation is left for the attempt.
const LONGEST_PAUSE: Duration = Duration::from_millis(800);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::at;

    #[test]
    fn a_waiter_starves_if_it_has_waited_for_a_second_and_was_overtaken() {
        for (holder, now, starves) in [(1, 60_000, false), (3, 999, false), (3, 1000, true)] {
            let mut starvation = Starvation::default();
            starvation.record(Fingerprint::new(1), at(0));
            starvation.record(Fingerprint::new(holder), at(now));
            assert_eq!(starvation.next_poll(0, at(now), 0).is_some(), starves);
        }
    }

    #[test]
    fn the_pause_grows_with_the_hold_time_and_with_the_tickets_ahead() {
        let mut starvation = Starvation::default();
        starvation.record(Fingerprint::new(1), at(0));
        starvation.record(Fingerprint::new(3), at(1000));
        for (ahead, now, pause) in [(0, 1000, 10), (0, 1100, 50), (4, 1100, 250), (0, 9000, 800)] {
            let next = starvation.next_poll(ahead, at(now), 0);
            assert_eq!(next, Some(at(now + pause)));
        }
    }
}

use std::time::Duration;

use crate::types::nanos;

/// How many attempts and reads of one client may wait for their answers at the same time.
///
/// A node answers in order, so a renewal waits behind all requests that were sent before it. The
/// limit keeps the time of a request near a *target*: a sixth of the node timeout, or twice the
/// fastest answer so far if that is more. That time is never measured anew, because the queue of
/// other processes would pass for distance.
///
/// Each answer corrects the limit. If `n` concurrent requests took the time `t`, then
/// `n × target / t` requests take at most the target, because the time grows no faster than the
/// load. So a slow disk gets few requests. For a node that is only distant, the time does not grow
/// at all, and the limit grows with each round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestLimit {
    limit: usize,
    fastest: Duration,
    /// `t / n` of the last answer.
    time_per_request: Duration,
}

impl RequestLimit {
    /// The current limit, which is at least 1.
    pub(crate) const fn get(self) -> usize {
        self.limit
    }

    /// The limit for a caller that has less time left than the node timeout. It can be 0.
    pub(crate) fn within(self, time: Duration) -> usize {
        let halfway = self.fastest.min(time).saturating_add(time).checked_div(2);
        match self.fitting(self.target(time).min(halfway.unwrap_or_default())) {
            0 => 0,
            fitting => fitting.saturating_add(1),
        }
    }

    /// Sets the fastest time in which the current majority has ever answered.
    pub(crate) const fn set_fastest(&mut self, fastest: Duration) {
        self.fastest = fastest;
    }

    /// A majority has answered after `time`. `concurrent` counts this request, and those that were
    /// running when it started. `others` are running or waiting now.
    pub(crate) fn answered(
        &mut self,
        concurrent: usize,
        others: usize,
        time: Duration,
        node_timeout: Duration,
    ) {
        let target = self.target(node_timeout);
        let concurrent = u32::try_from(concurrent).unwrap_or(u32::MAX);
        self.time_per_request = time.checked_div(concurrent).unwrap_or(time);
        // Many clients can raise their limits at once, so each approaches the target in steps.
        let fitting = self.fitting(target.min(time.saturating_mul(2).saturating_add(FIRST_STEP)));
        self.limit = if time > target && time.saturating_mul(2) > node_timeout {
            // A client that has started during an overload has too high a target. Once its
            // requests have drained, it sees a faster answer.
            1
        } else if time > target {
            fitting.max(1)
        } else if others > 0 {
            // The first request of a burst ran almost alone, so it must not lower the limit.
            fitting.saturating_add(1).max(self.limit)
        } else {
            fitting.saturating_add(1).max(FIRST_LIMIT)
        };
    }

    /// No majority has answered within the node timeout.
    pub(crate) fn timed_out(&mut self) {
        self.limit = 1;
    }

    fn target(self, timeout: Duration) -> Duration {
        let share = timeout.checked_div(6).unwrap_or_default();
        share.max(self.fastest.saturating_mul(2))
    }

    /// How many concurrent requests take at most this time.
    fn fitting(self, time: Duration) -> usize {
        let fitting = nanos(time).checked_div(nanos(self.time_per_request));
        fitting
            .and_then(|fitting| fitting.try_into().ok())
            .unwrap_or(usize::MAX)
    }
}

impl Default for RequestLimit {
    fn default() -> Self {
        Self {
            limit: FIRST_LIMIT,
            fastest: Duration::MAX,

            time_per_request: Duration::ZERO,
        }
    }
}

const FIRST_LIMIT: usize = 4;

/// How much work an idle client may send at once.
const FIRST_STEP: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::MS;

    /// The limit after each of six rounds, in which `n` concurrent requests take `millis(n)`.
    fn rounds(limit: &mut RequestLimit, millis: fn(u32) -> u32) -> [usize; 6] {
        std::array::from_fn(|_| {
            let concurrent = limit.get();
            let time = MS * millis(concurrent.try_into().unwrap());
            limit.set_fastest(limit.fastest.min(time));
            limit.answered(concurrent, 0, time, 2000 * MS);
            limit.get()
        })
    }

    #[test]
    fn a_slow_node_gets_as_many_requests_as_it_answers_within_the_target() {
        let mut limit = RequestLimit::default();
        assert_eq!(rounds(&mut limit, |n| 10 * n), [11, 25, 34, 33, 34, 33]);
        assert_eq!(limit.within(200 * MS), 9);
    }

    #[test]
    fn the_limit_for_a_distant_node_grows_with_each_round_trip() {
        let mut limit = RequestLimit::default();
        assert_eq!(rounds(&mut limit, |_| 600), [9, 19, 39, 79, 159, 319]);
    }

    #[test]
    fn the_queue_of_other_processes_does_not_raise_the_target() {
        let mut limit = RequestLimit::default();
        limit.set_fastest(10 * MS);
        limit.answered(1, 0, 10 * MS, 2000 * MS);
        assert_eq!(rounds(&mut limit, |_| 600), [2, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn only_the_last_answer_or_a_slow_one_lowers_the_limit() {
        let mut limit = RequestLimit::default();
        limit.set_fastest(5 * MS);
        limit.answered(100, 0, 5 * MS, 2000 * MS);
        limit.answered(1, 99, 5 * MS, 2000 * MS);
        assert_eq!(limit.get(), 701);
        limit.answered(100, 99, 1000 * MS, 2000 * MS);
        assert_eq!(limit.get(), 33);
        limit.answered(1, 0, 5 * MS, 2000 * MS);
        assert_eq!(limit.get(), 8);
    }
}

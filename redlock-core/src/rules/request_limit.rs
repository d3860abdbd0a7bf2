use std::time::Duration;

use crate::types::nanos;

/// How many attempts and reads of one client may wait for their answers at the same time.
///
/// A node answers in order, so a renewal waits behind all requests that were sent before it. The
/// limit keeps the time of a request near a *target*: a third of the node timeout.
///
/// Each answer corrects the limit. If `n` concurrent requests took the time `t`, then
/// `n × target / t` requests take at most the target, because the time grows no faster than the
/// load. So a slow disk gets few requests. For a node that is only distant, the time does not grow
/// at all, and the limit grows with each round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestLimit {
    limit: usize,
    /// How long the last answer took.
    last_time: Duration,
}

impl RequestLimit {
    /// The current limit, which is at least 1.
    pub(crate) const fn get(self) -> usize {
        self.limit
    }

    /// A majority has answered after `time`. `concurrent` counts this request, and those that were
    /// running when it started.
    pub(crate) fn answered(&mut self, concurrent: usize, time: Duration, node_timeout: Duration) {
        let target = nanos(node_timeout) / 3;
        // Many clients can start a burst together, so each approaches the target in steps.
        let counted = nanos(time).max(target / 8).max(1);
        let work = target.saturating_mul(concurrent.try_into().unwrap_or(u64::MAX));
        // Rounded up, so that a limit of 1 can grow.
        let fitting = work.div_ceil(counted).try_into().unwrap_or(usize::MAX);
        self.last_time = time;
        self.limit = if nanos(time) <= target {
            self.limit.max(fitting)
        } else {
            self.limit.min(fitting.saturating_sub(1)).max(1)
        };
    }

    /// No majority has answered within the node timeout.
    pub(crate) const fn timed_out(&mut self) {
        self.limit = 1;
    }

    /// Whether an answer would probably reach a caller that has this much time left.
    pub(crate) fn answers_within(self, time_left: Duration) -> bool {
        time_left.saturating_mul(2) >= self.last_time.saturating_mul(3)
    }
}

impl Default for RequestLimit {
    fn default() -> Self {
        Self {
            limit: 8,
            last_time: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::MS;

    /// The limit after each of five rounds, in which `n` concurrent requests take `millis(n)`. The
    /// target is 800 ms.
    fn rounds(limit: &mut RequestLimit, millis: fn(u32) -> u32) -> [usize; 5] {
        std::array::from_fn(|_| {
            let concurrent = limit.get();
            let time = MS * millis(concurrent.try_into().unwrap());
            limit.answered(concurrent, time, 2400 * MS);
            limit.get()
        })
    }

    #[test]
    fn a_slow_node_gets_as_many_requests_as_it_answers_within_the_target() {
        let mut limit = RequestLimit::default();
        assert_eq!(rounds(&mut limit, |n| 10 * n), [64, 80, 80, 80, 80]);
        assert!(limit.answers_within(1200 * MS) && !limit.answers_within(1199 * MS));
    }

    #[test]
    fn the_limit_for_a_distant_node_grows_with_each_round_trip_also_after_a_timeout() {
        let mut limit = RequestLimit::default();
        limit.timed_out();
        assert_eq!(rounds(&mut limit, |_| 600), [2, 3, 4, 6, 8]);
    }

    #[test]
    fn the_queue_of_other_processes_lowers_the_limit() {
        let mut limit = RequestLimit::default();
        assert_eq!(rounds(&mut limit, |_| 1200), [5, 3, 1, 1, 1]);
    }

    #[test]
    fn a_fast_answer_only_raises_the_limit_and_a_slow_one_only_lowers_it() {
        let mut limit = RequestLimit::default();
        for (concurrent, millis, expected) in
            [(100, 5, 800), (1, 5, 800), (90, 1700, 42), (99, 900, 42)]
        {
            limit.answered(concurrent, millis * MS, 2400 * MS);
            assert_eq!(limit.get(), expected);
        }
    }
}

use std::time::Duration;

use crate::types::nanos;

/// How many attempts of one client may wait for their votes at the same time.
///
/// A node answers in order, so a renewal waits behind all attempts that were sent before it. The
/// limit keeps that wait near a *target*: twice the time of a single attempt, plus 25 ms.
///
/// Each answer corrects the limit. If `n` concurrent attempts took the time `t`, then
/// `n × target / t` attempts take at most the target, because the time grows no faster than the
/// load. So a slow disk gets few attempts. For a node that is only distant, the time does not grow
/// at all, and the limit doubles with each round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttemptLimit {
    limit: usize,
    /// The time of an attempt that waits behind no other.
    unloaded: Duration,
}

impl AttemptLimit {
    /// The current limit, which is at least 1.
    pub(crate) const fn get(self) -> usize {
        self.limit
    }

    /// A majority has voted after `time`. `concurrent` counts this attempt, and those that were
    /// running when it started. `others` are still running now.
    pub(crate) fn answered(
        &mut self,
        concurrent: usize,
        others: usize,
        time: Duration,
        node_timeout: Duration,
    ) {
        // If the nodes become slower, the limit falls until an attempt runs alone and measures that.
        if concurrent == 1 || time < self.unloaded {
            self.unloaded = time;
        }
        let margin = MARGIN.min(node_timeout.checked_div(4).unwrap_or_default());
        let target = self.unloaded.saturating_mul(2).saturating_add(margin);
        let work = nanos(target).saturating_mul(concurrent as u64);
        let fitting = work.checked_div(nanos(time)).unwrap_or(u64::MAX);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX);
        self.limit = if time > target {
            fitting.max(1)
        } else if others > 0 {
            // The first attempt of a burst ran almost alone, so it must not lower the limit.
            fitting.saturating_add(1).max(self.limit)
        } else {
            fitting.saturating_add(1).max(FIRST_LIMIT)
        };
    }

    /// No majority has voted within the node timeout.
    pub(crate) fn timed_out(&mut self) {
        self.limit = self.limit.min(FIRST_LIMIT);
    }
}

impl Default for AttemptLimit {
    fn default() -> Self {
        Self {
            limit: FIRST_LIMIT,
            unloaded: Duration::MAX,
        }
    }
}

/// The measured node timeout is eight round trips. So any node answers this many attempts and
/// their releases in time.
const FIRST_LIMIT: usize = 4;

/// A quarter of the lower bound of the default node timeout.
const MARGIN: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::MS;

    /// The limit after each of six rounds, in which `n` concurrent attempts take `millis(n)`.
    fn rounds(limit: &mut AttemptLimit, millis: fn(u32) -> u32) -> [usize; 6] {
        std::array::from_fn(|_| {
            let concurrent = limit.get();
            let time = MS * millis(concurrent.try_into().unwrap());
            limit.answered(concurrent, 0, time, 1000 * MS);
            limit.get()
        })
    }

    #[test]
    fn a_slow_node_gets_as_many_attempts_as_it_answers_within_the_target() {
        let mut limit = AttemptLimit::default();
        limit.answered(1, 0, 5 * MS, 1000 * MS);
        assert_eq!(rounds(&mut limit, |n| 5 * n), [7, 8, 7, 8, 7, 8]);
    }

    #[test]
    fn the_limit_for_a_distant_node_doubles_with_each_round_trip() {
        let mut limit = AttemptLimit::default();
        assert_eq!(rounds(&mut limit, |_| 100), [10, 23, 52, 118, 266, 599]);
    }

    #[test]
    fn only_the_last_answer_or_a_slow_one_lowers_the_limit() {
        let mut limit = AttemptLimit::default();
        limit.answered(100, 0, 5 * MS, 1000 * MS);
        limit.answered(1, 99, 5 * MS, 1000 * MS);
        assert_eq!(limit.get(), 701);
        limit.answered(100, 99, 70 * MS, 1000 * MS);
        assert_eq!(limit.get(), 50);
        limit.answered(1, 0, 5 * MS, 1000 * MS);
        assert_eq!(limit.get(), 8);
    }

    #[test]
    fn the_limit_recovers_after_the_network_has_become_slow() {
        let mut limit = AttemptLimit::default();
        limit.answered(1, 0, MS, 1000 * MS);
        assert_eq!(rounds(&mut limit, |_| 100), [7, 1, 4, 10, 23, 52]);
    }
}

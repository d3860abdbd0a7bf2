use std::time::Duration;

use super::responses::Responses;
use crate::types::{Moment, NodeResponse};

/// The outcome of releasing a lock, based on the nodes' responses.
///
/// Some clients, such as those for Redis Cluster, resend a release if its reply is lost. The
/// outcome can then be `Expired` or `TakenByAnother` even though the first request succeeded. Use
/// [`Release::check`](crate::Release::check) to find out whether the lock is known to have been
/// lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReleaseOutcome {
    /// The lock was still held, and a majority of nodes deleted its key.
    Released,
    /// The lock had already expired.
    Expired,
    /// The lock had already expired, and another client has acquired it on at least one node.
    TakenByAnother,
    /// The nodes will keep the lock until its [minimum hold time](crate::Lock::min_hold) has
    /// elapsed.
    Deferred,
    /// Too few nodes responded to determine the outcome. Failed requests are retried in the
    /// background, and if a node stays unreachable, its key expires after the TTL.
    Unknown,
}

impl ReleaseOutcome {
    /// Returns the variant name in snake case, for use in logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Released => "released",
            Self::Expired => "expired",
            Self::TakenByAnother => "taken_by_another",
            Self::Deferred => "deferred",
            Self::Unknown => "unknown",
        }
    }

    /// Determines the outcome from the responses to a release. Returns `None` if further responses
    /// could still change it.
    #[must_use]
    #[doc(hidden)]
    pub fn from_responses(responses: &Responses) -> Option<Self> {
        let quorum = responses.quorum();
        if responses.granted().len() >= quorum.majority() {
            Some(Self::Released)
        } else if responses.refused().len() >= quorum.blocking_minority() {
            if responses.refused() == responses.missing_key() {
                Some(Self::Expired)
            } else {
                Some(Self::TakenByAnother)
            }
        } else if responses.pending().is_empty() {
            Some(Self::Unknown)
        } else {
            None
        }
    }
}

/// A schedule for retrying a release on one node until the node responds or its key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseRetry {
    deadline: Moment,
    delay: Duration,
}

impl ReleaseRetry {
    /// Creates a schedule that retries from `now` until `deadline`, by which time the key has
    /// expired.
    ///
    /// The delay starts at 50 ms, or less for a short-lived key, and doubles with each retry up to
    /// one second.
    #[must_use]
    pub fn new(now: Moment, deadline: Moment) -> Self {
        let sixteenth = deadline
            .duration_since(now)
            .checked_div(16)
            .unwrap_or_default();
        Self {
            deadline,
            delay: INITIAL_BACKOFF.min(sixteenth),
        }
    }

    /// Changes the deadline without resetting the backoff.
    pub(crate) const fn with_deadline(self, deadline: Moment) -> Self {
        Self { deadline, ..self }
    }

    /// Processes the response to a release and returns when to retry. Returns `None` if the node
    /// voted or the key would expire before the retry.
    pub fn on_response(&mut self, response: NodeResponse, now: Moment) -> Option<Moment> {
        let next = now.saturating_add(self.delay);
        self.delay = self.delay.saturating_mul(2).min(MAX_BACKOFF);
        let has_voted = matches!(response, NodeResponse::Vote(_));
        let is_before_deadline = next < self.deadline;
        (is_before_deadline && !has_voted).then_some(next)
    }
}

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::{
        FAILED, GRANTED, HELD_BY_ANOTHER, NOT_HELD, NOT_SENT, at, responses,
    };

    #[test]
    fn quorum_or_blocking_minority_determines_outcome() {
        use NodeResponse::Pending;
        use ReleaseOutcome::{Expired, Released, TakenByAnother, Unknown};
        for (per_node, outcome) in [
            ([GRANTED, GRANTED, Pending], Some(Released)),
            ([GRANTED, NOT_HELD, GRANTED], Some(Released)),
            ([GRANTED, NOT_HELD, Pending], None),
            ([GRANTED, NOT_HELD, NOT_HELD], Some(Expired)),
            ([NOT_HELD, NOT_HELD, Pending], Some(Expired)),
            ([HELD_BY_ANOTHER, NOT_HELD, Pending], Some(TakenByAnother)),
            ([GRANTED, NOT_SENT, NOT_HELD], Some(Unknown)),
            ([NOT_SENT, NOT_SENT, NOT_SENT], Some(Unknown)),
            ([NOT_SENT, NOT_SENT, Pending], None),
        ] {
            assert_eq!(
                ReleaseOutcome::from_responses(&responses(&per_node)),
                outcome,
                "{per_node:?}"
            );
        }
    }

    #[test]
    fn any_vote_stops_retries() {
        for response in [GRANTED, NOT_HELD, HELD_BY_ANOTHER] {
            let mut retry = ReleaseRetry::new(at(0), at(1000));
            assert_eq!(retry.on_response(response, at(0)), None);
        }
    }

    #[test]
    fn failed_release_is_retried_with_backoff_until_expiry() {
        let mut retry = ReleaseRetry::new(at(0), at(4_000));
        let mut now = at(0);
        let mut retries = vec![];
        while let Some(next) = retry.on_response(FAILED, now) {
            retries.push(next);
            assert!(
                next > now && retries.len() < 10,
                "retries never stop: {retries:?}"
            );
            now = next;
        }
        assert_eq!(retries, [50, 150, 350, 750, 1550, 2550, 3550].map(at));

        let mut too_late = ReleaseRetry::new(at(0), at(1_600));
        assert_eq!(too_late.on_response(FAILED, at(1_550)), None);

        let mut short_lived = ReleaseRetry::new(at(0), at(80));
        assert_eq!(short_lived.on_response(FAILED, at(0)), Some(at(5)));
    }
}

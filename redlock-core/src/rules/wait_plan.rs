use std::time::Duration;

use super::{
    quorum::{NodeSet, Quorum},
    responses::Responses,
    timing::random_fraction,
};
use crate::types::{Fingerprint, Moment, NodeResponse, Notification, Refusal, Ticket, Vote};

/// Decides when a waiter retries after a failed attempt.
///
/// Lost, delayed or duplicate notifications only affect how soon the retry happens. The waiter
/// retries at least every five seconds, unless its retry policy specifies longer delays.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WaitPlan {
    context: WaitContext,
    quorum: Quorum,
    /// The nodes on which this waiter could get the lock, according to responses and notifications.
    available: NodeSet,
    /// When another client's key or reservation expires, or the next poll is due.
    retry_at: Moment,
    /// When the backoff after a split vote elapses.
    earliest: Moment,
    /// The time of the next periodic check, or of an attempt triggered by a notification.
    latest: Moment,
}

/// The inputs to a [`WaitPlan`] other than the nodes' responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct WaitContext {
    /// When the failed attempt was decided.
    pub now: Moment,
    /// When the failed attempt began.
    pub attempted_at: Moment,
    /// When the waiter last subscribed or received a notification containing a ticket.
    pub last_notified_at: Moment,
    /// When the next attempt is due according to the retry policy.
    pub poll_at: Moment,
    /// Whether the waiter is subscribed on at least a
    /// [blocking minority](Quorum::blocking_minority) of nodes, which is enough to be notified of
    /// every release.
    pub subscribed: bool,
    /// The waiter's ticket, if it is in the queue.
    pub ticket: Option<Ticket>,
    /// The number of consecutive attempts with a split vote, including the last one.
    pub split_votes: u32,
    /// The round-trip time of a request to the nodes.
    pub round_trip: Duration,
    /// A random number for jitter.
    pub random: u32,
}

/// The reason an attempt failed to acquire the lock, based on the nodes' responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BlockedBy {
    /// A majority of the nodes reported this fingerprint as the holder.
    Holder(Fingerprint),
    /// Other clients have votes, but some nodes did not report which client holds their key.
    UnknownHolder,
    /// No client has a majority, because concurrent attempts split the vote.
    SplitVote,
    /// Too few nodes responded to form a quorum.
    Outage,
}

impl WaitPlan {
    /// Plans the wait after an attempt with these responses.
    #[must_use]
    pub fn new(responses: &Responses, context: WaitContext) -> Self {
        let WaitContext {
            now,
            attempted_at,
            last_notified_at,
            poll_at,
            round_trip,
            split_votes,
            random,
            ..
        } = context;
        let expiry = responses.majority_free_in().map(|remaining| {
            now.saturating_add(remaining)
                .saturating_add(TIMER_RESOLUTION)
        });
        let check_at = now.saturating_add(CHECK_INTERVAL);
        let (earliest, retry_at) = match BlockedBy::from_responses(responses) {
            BlockedBy::Holder(holder) if context.subscribed && holder.notifies_waiters() => {
                // During a throttle interval, the lock can pass to a dead waiter unnoticed.
                let is_throttled =
                    attempted_at < last_notified_at.saturating_add(Notification::THROTTLE_INTERVAL);
                let check_at = if is_throttled {
                    last_notified_at.saturating_add(NOTIFICATION_TIMEOUT)
                } else {
                    check_at
                };
                (now, expiry.unwrap_or(poll_at).min(check_at))
            }
            BlockedBy::Holder(_) | BlockedBy::UnknownHolder => {
                (now, expiry.map_or(poll_at, |expiry| expiry.min(poll_at)))
            }
            BlockedBy::SplitVote => {
                let backoff = split_backoff(round_trip, split_votes, random);
                let due = now.saturating_add(backoff).min(poll_at);
                let due = expiry.map_or(due, |expiry| expiry.min(due));
                // After repeated split votes, notifications must not shorten the backoff. Each
                // attempt's cleanup sends notifications, so waiters would wake each other
                // indefinitely.
                let earliest = if split_votes > 1 { due } else { now };
                (earliest, due)
            }
            BlockedBy::Outage => (poll_at, poll_at),
        };
        let latest = check_at.max(retry_at);
        let available = responses.granted().union(responses.missing_key());
        Self {
            context,
            quorum: responses.quorum(),
            available,
            retry_at,
            earliest,
            latest,
        }
    }

    /// Processes a notification from a node.
    ///
    /// If the notification is for an earlier ticket, the waiter sleeps for as long as such
    /// notifications keep arriving. Otherwise, it retries as soon as the lock appears available on
    /// a majority of nodes. After one round trip, a single node is enough, because the other nodes'
    /// notifications may have been lost.
    pub fn on_notification(&mut self, node: usize, notification: Notification, now: Moment) {
        let WaitContext {
            ticket,
            round_trip,
            random,
            ..
        } = self.context;
        if let Some(next) = notification.next
            && ticket.is_none_or(|own| next < own)
        {
            self.retry_at = now.saturating_add(NOTIFICATION_TIMEOUT);
            return;
        }
        self.available.insert(node);
        let is_majority = self.available.len() >= self.quorum.majority();
        if is_majority && ticket.is_some() && notification.next == ticket {
            // The vote is no longer split, so any split-vote backoff can be skipped.
            self.earliest = self.earliest.min(now);
        }
        let wake_at = if is_majority {
            now
        } else {
            now.saturating_add(round_trip)
        };
        // Without a reservation, all waiters wake simultaneously. Add jitter so that they don't
        // split the vote.
        let is_reserved = notification.next.is_some();
        let jitter = if is_reserved {
            Duration::ZERO
        } else {
            random_fraction(round_trip, random)
        };
        self.latest = self.latest.min(wake_at.saturating_add(jitter));
    }

    /// Records that the waiter has resubscribed. It may have missed a notification, so the next
    /// attempt is due immediately.
    pub fn on_resubscribe(&mut self, now: Moment) {
        self.latest = self.latest.min(now);
    }

    /// Returns `true` if no notification is expected, so the retry policy schedules the next
    /// attempt.
    pub fn is_polling(&self) -> bool {
        self.retry_at == self.context.poll_at
    }

    /// Returns when the next attempt is due.
    pub fn due(&self) -> Moment {
        self.retry_at.min(self.latest).max(self.earliest)
    }
}

impl BlockedBy {
    /// Evaluates the responses to an attempt.
    #[must_use]
    pub fn from_responses(responses: &Responses) -> Self {
        let quorum = responses.quorum();
        let has_majority = |holder: &Fingerprint| votes(responses, *holder) >= quorum.majority();
        match holders(responses).flatten().find(has_majority) {
            Some(holder) => Self::Holder(holder),
            None if holders(responses).any(|holder| holder.is_none()) => Self::UnknownHolder,
            // Enough nodes are working, but no client has a majority of them.
            None if responses.failed().len() < quorum.blocking_minority() => Self::SplitVote,
            None => Self::Outage,
        }
    }

    /// Returns `true` if the outstanding responses could turn a split vote into a
    /// [`Holder`](Self::Holder).
    ///
    /// This happens with an even number of nodes, where half of them are enough to refuse an
    /// attempt but don't form a majority.
    #[must_use]
    pub fn pending_may_reveal_holder(responses: &Responses) -> bool {
        Self::can_reach_majority(responses, responses.pending())
    }

    /// Returns `true` if, despite an apparent split vote, a client could hold the lock via keys on
    /// nodes that failed or haven't responded.
    pub(crate) fn could_be_held(responses: &Responses) -> bool {
        Self::can_reach_majority(responses, responses.pending().union(responses.failed()))
    }

    fn can_reach_majority(responses: &Responses, unknown: NodeSet) -> bool {
        let majority = responses.quorum().majority();
        let can_reach_majority =
            |holder| votes(responses, holder).saturating_add(unknown.len()) >= majority;
        Self::from_responses(responses) == Self::SplitVote
            && holders(responses).flatten().any(can_reach_majority)
    }

    /// Returns `true` if the lock is held by a client that may not notify waiters when it releases.
    pub(crate) fn may_release_silently(self) -> bool {
        match self {
            Self::Holder(holder) => !holder.notifies_waiters(),
            Self::UnknownHolder => true,
            Self::SplitVote | Self::Outage => false,
        }
    }

    /// Returns the client that has a majority, if it is known.
    pub(crate) const fn holder(self) -> Option<Fingerprint> {
        if let Self::Holder(holder) = self {
            Some(holder)
        } else {
            None
        }
    }
}

/// Returns a random backoff to use after a split vote. Its upper bound doubles with each
/// consecutive split vote, so that one client soon gets ahead of the others.
#[must_use]
pub fn split_backoff(round_trip: Duration, split_votes: u32, random: u32) -> Duration {
    let doublings = split_votes.saturating_sub(1).min(16);
    let max_backoff = round_trip.saturating_mul(4).saturating_mul(1 << doublings);
    random_fraction(max_backoff.clamp(MIN_BACKOFF, MAX_BACKOFF), random)
}

/// Yields the holder on each node that has another client's key, or `None` where the node doesn't
/// identify it.
fn holders(responses: &Responses) -> impl Iterator<Item = Option<Fingerprint>> {
    responses.iter().filter_map(|response| match response {
        NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother { holder, .. })) => Some(holder),
        _ => None,
    })
}

/// Returns the number of nodes that report this holder.
fn votes(responses: &Responses, holder: Fingerprint) -> usize {
    holders(responses)
        .filter(|other| *other == Some(holder))
        .count()
}

/// The resolution of timers, and of the expiry times that nodes report.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// While the queue is moving, a notification arrives after every throttle interval. Going this long
/// without one means that the lock either has a long-running holder or was reserved for a dead
/// waiter, and it takes an attempt to find out which.
const NOTIFICATION_TIMEOUT: Duration = Notification::THROTTLE_INTERVAL.saturating_mul(2);

/// How often a subscribed waiter retries without a notification, since notifications can be lost
/// silently. These attempts also refresh the queue's expiry and restore a lost ticket.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

const MIN_BACKOFF: Duration = Duration::from_micros(500);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests;

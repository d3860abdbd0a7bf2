use std::time::Duration;

use super::{
    Fingerprint, Moment, NodeResponse, NodeSet, Quorum, Refusal, Responses, Vote, mutant::Mutant,
    timing::random_part,
};

/// Decides when a waiter tries again after a failed attempt.
///
/// The responses of the failed attempt determine the latest moment. Notifications of releases only
/// make it earlier. So if a notification is lost, late or duplicated, this changes only how soon
/// the waiter tries again.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WaitPlan {
    context: WaitContext,
    history: WaitHistory,
    quorum: Quorum,
    /// The holder of the lock, if a majority of the nodes named it.
    holder: Option<Fingerprint>,
    /// The nodes on which the lock is free, according to their responses and notifications.
    free: NodeSet,
    /// The holder that released the lock during this wait, according to a notification.
    released: Option<Fingerprint>,
    due: Moment,
}

/// What a [`WaitPlan`] depends on besides the responses of the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct WaitContext {
    /// When the failed attempt was decided.
    pub now: Moment,
    /// When the retry policy makes the next attempt.
    pub poll_at: Moment,
    /// Whether the waiter is subscribed on enough nodes to be notified of every release: on a
    /// [blocking minority](Quorum::blocking_minority).
    pub subscribed: bool,
    /// The latest time for another attempt.
    pub last_attempt_at: Moment,
    /// How long the nodes take to answer a request.
    pub round_trip: Duration,
    /// A random number for jitter.
    pub random: u32,
}

/// What a waiter has learned from its earlier attempts. Empty before the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct WaitHistory {
    /// The holder that the last attempt found.
    holder: Option<Fingerprint>,
    /// The last holder that released the lock, according to notifications.
    released: Option<Fingerprint>,
    /// Whether a notification has arrived since the last attempt.
    was_notified: bool,
    /// The number of consecutive attempts with a split vote, including the last one.
    split_votes_in_a_row: u32,
    /// How often the waiter was notified of a release and another client was faster.
    wake_ups_lost: u32,
    /// How often the waiter was notified, and then found the same holder, or again no known holder.
    false_alarms: u32,
}

/// A message from a node: a resource was released there, or may be free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Notification {
    /// The holder that released the resource; `None` if it is unknown.
    pub released_by: Option<Fingerprint>,
    /// How many subscribers received the message, including this one; 1 if it is unknown.
    ///
    /// Each waiter delays its attempt by a random time that grows with this number, to avoid
    /// collisions.
    pub subscribers: u32,
}

/// Why an attempt did not get the lock, according to the responses of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BlockedBy {
    /// A majority of the nodes reported this fingerprint as the holder.
    Holder(Fingerprint),
    /// Other clients have votes, but some nodes did not report which client holds their key.
    UnknownHolder,
    /// No client has a majority: several clients tried at the same time and split the votes.
    SplitVote,
    /// Too few nodes answered.
    Outage,
}

impl WaitPlan {
    /// Plans the wait after an attempt with these responses. `history` comes from the previous
    /// plan.
    #[must_use]
    pub fn after(responses: &Responses, context: WaitContext, history: WaitHistory) -> Self {
        let WaitContext { now, poll_at, last_attempt_at, round_trip, random, .. } = context;
        let blocked_by = BlockedBy::of(responses);
        let history = history.with_attempt(blocked_by);
        let expiry = responses.majority_free_in().map(|time| now.after(time).after(MILLISECOND));
        let due = match blocked_by {
            BlockedBy::Holder(holder) if context.subscribed && holder.notifies_waiters() => {
                expiry.unwrap_or(poll_at).min(now.after(LONGEST_SLEEP))
            }
            BlockedBy::Holder(_) | BlockedBy::UnknownHolder => {
                expiry.map_or(poll_at, |expiry| expiry.min(poll_at))
            }
            BlockedBy::SplitVote => {
                let pause = split_backoff(round_trip, history.split_votes_in_a_row, random);
                now.after(pause).min(poll_at)
            }
            BlockedBy::Outage => poll_at,
        };
        let waits_only = Mutant::WaitsOnlyForNotifications.is_on() && context.subscribed;
        Self {
            context,
            history,
            quorum: responses.quorum(),
            holder: history.holder,
            free: responses.granted().union(responses.missing_key()),
            released: None,
            due: if waits_only { last_attempt_at } else { due.min(last_attempt_at) },
        }
    }

    /// Processes the notification of a node.
    ///
    /// The next attempt is due when the lock is free on a majority of the nodes, after a random
    /// pause that depends on the number of subscribers. Because notifications can be lost, even a
    /// single one schedules an attempt, but one round trip later.
    ///
    /// After false alarms, there is a pause between attempts, which doubles each time. Otherwise a
    /// client that sends notifications all the time would make all waiters flood the nodes.
    pub fn notified(&mut self, node: usize, notification: Notification, now: Moment) {
        let Notification { released_by, subscribers } = notification;
        let WaitContext { round_trip, random, .. } = self.context;
        let (wake_ups_lost, doublings) = (self.history.wake_ups_lost, self.history.doublings());
        if released_by.is_some() && released_by != self.holder {
            if released_by == self.history.released {
                // A late notification of a release that has already caused an attempt.
                return;
            }
            if self.holder.is_some() {
                // The lock has had another holder since the attempt.
                self.holder = released_by;
                self.free = NodeSet::EMPTY;
            }
        }
        self.released = released_by.or(self.holder);
        self.history.was_notified = true;
        self.free.insert(node);

        let others = subscribers.clamp(1, MAX_SUBSCRIBERS).saturating_sub(1);
        // Timers have a resolution of a millisecond. With shorter steps, several waiters would try
        // at the same time, and the same one could always be the first.
        let step = round_trip.max(MILLISECOND);
        let longest_pause = step.saturating_mul(others);
        // For fairness, shorten the pause of a waiter that has lost earlier races.
        let tries = wake_ups_lost.saturating_add(1);
        let longest_pause = longest_pause.checked_div(tries).unwrap_or(longest_pause);
        let is_free = self.free.len() >= self.quorum.majority();
        let free_at = if is_free { now } else { now.after(round_trip) };
        let pause = step.saturating_mul((1_u32 << doublings.min(16)).saturating_sub(1));
        let earliest = self.context.now.after(pause.min(LONGEST_PAUSE));
        self.due = self.due.min(free_at.max(earliest).after(random_part(longest_pause, random)));
    }

    /// The waiter has subscribed again and may have missed a notification, so the next attempt is
    /// due now.
    pub fn resubscribed(&mut self, now: Moment) {
        if !Mutant::ResubscribeWithoutAttempt.is_on() {
            self.due = self.due.min(now);
        }
    }

    /// When to make the next attempt.
    pub const fn due(&self) -> Moment {
        self.due
    }

    /// The history to pass to the next plan.
    #[must_use]
    pub fn history(&self) -> WaitHistory {
        WaitHistory { released: self.released.or(self.history.released), ..self.history }
    }
}

impl WaitHistory {
    /// Sets the number of lost races, for a waiter that counts them across several resources.
    pub(crate) const fn set_wake_ups_lost(&mut self, count: u32) {
        self.wake_ups_lost = count;
    }

    /// Adds an attempt that did not get the lock.
    fn with_attempt(mut self, blocked_by: BlockedBy) -> Self {
        let holder = blocked_by.holder();
        let false_alarms = self.false_alarms.saturating_add(self.was_notified.into());
        self.false_alarms = if holder == self.holder { false_alarms } else { 0 };
        self.holder = holder;
        let was_released = self.was_notified && self.doublings() == 0;
        self.wake_ups_lost = self.wake_ups_lost.saturating_add(was_released.into());
        self.split_votes_in_a_row = match blocked_by {
            // After a release, a new contest has begun.
            BlockedBy::SplitVote if was_released => 1,
            BlockedBy::SplitVote => self.split_votes_in_a_row.saturating_add(1),
            _ => 0,
        };
        Self { was_notified: false, ..self }
    }

    /// How often false alarms have doubled the pause between attempts.
    const fn doublings(self) -> u32 {
        self.false_alarms.saturating_sub(if self.holder.is_some() { 0 } else { DOUBTFUL_ALARMS })
    }
}

impl BlockedBy {
    /// Evaluates the responses to an attempt.
    #[must_use]
    pub fn of(responses: &Responses) -> Self {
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

    /// Whether the missing responses could turn a split vote into a [`Holder`](Self::Holder).
    ///
    /// This happens with an even number of nodes: half of them can refuse an attempt, but half is
    /// not a majority.
    #[must_use]
    pub fn could_still_change(responses: &Responses) -> bool {
        let (pending, majority) = (responses.pending().len(), responses.quorum().majority());
        let could_win = |holder| votes(responses, holder).saturating_add(pending) >= majority;
        Self::of(responses) == Self::SplitVote && holders(responses).flatten().any(could_win)
    }

    /// The client that has a majority, if it is known.
    pub(crate) const fn holder(self) -> Option<Fingerprint> {
        if let Self::Holder(holder) = self { Some(holder) } else { None }
    }
}

/// The random pause after a split vote. Its maximum doubles with each consecutive split vote, so
/// that one of the clients soon comes first.
#[must_use]
pub fn split_backoff(round_trip: Duration, split_votes_in_a_row: u32, random: u32) -> Duration {
    let doublings = split_votes_in_a_row.saturating_sub(1).min(16);
    let longest = round_trip.saturating_mul(4).saturating_mul(1 << doublings);
    random_part(longest.clamp(SHORTEST_BACKOFF, LONGEST_BACKOFF), random)
}

/// The holder on each node that has another client's key. `None` if the node does not name it.
fn holders(responses: &Responses) -> impl Iterator<Item = Option<Fingerprint>> {
    responses.iter().filter_map(|response| match response {
        NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother { holder, .. })) => Some(holder),
        _ => None,
    })
}

/// The number of nodes that name this holder.
fn votes(responses: &Responses, holder: Fingerprint) -> usize {
    holders(responses).filter(|other| *other == Some(holder)).count()
}

/// The resolution of timers, and of the expiry times that nodes report.
const MILLISECOND: Duration = Duration::from_millis(1);

/// A notification can be lost without any error, so a subscribed waiter tries at least this often.
const LONGEST_SLEEP: Duration = Duration::from_secs(5);

/// The longest pause between attempts after false alarms.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// How many notifications in a row can lead to no known holder before the waiter slows down. The releases may be real,
/// for example if they are followed by split votes.
const DOUBTFUL_ALARMS: u32 = 8;

const SHORTEST_BACKOFF: Duration = Duration::from_micros(500);
const LONGEST_BACKOFF: Duration = Duration::from_millis(500);

/// Caps the subscriber count that a server reports, and with it the random delay of waiters.
const MAX_SUBSCRIBERS: u32 = 100;

#[cfg(test)]
mod tests;

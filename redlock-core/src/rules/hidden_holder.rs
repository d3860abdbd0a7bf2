use std::time::Duration;

use super::{responses::Responses, wait_plan::BlockedBy};
use crate::types::{Fingerprint, NodeResponse, Refusal, Vote};

/// Finds a holder whose majority includes nodes that do not answer.
///
/// To a waiter, that looks like a split vote. But only a holder renews its key. Waiters must then
/// stop competing, or their keys and reservations would occupy the free nodes, on which the holder
/// has to restore its key.
#[derive(Debug, Default)]
pub(crate) struct HiddenHolder {
    /// The responses to the last attempt that was refused.
    previous: Option<Responses>,
    found: Option<Fingerprint>,
}

impl HiddenHolder {
    /// The holder, if these responses are a split vote with a key that has been renewed.
    pub(crate) fn find(&self, responses: &Responses) -> Option<Fingerprint> {
        let previous = self.previous.as_ref()?;
        if BlockedBy::of(responses) != BlockedBy::SplitVote {
            return None;
        }
        let mut keys = previous.iter().map(key).zip(responses.iter().map(key));
        keys.find_map(|(before, now)| {
            let (holder, remaining) = now?;
            let is_renewed =
                before.is_some_and(|(former, less)| former == holder && less < remaining);
            let is_holder = is_renewed && remaining > LONGEST_RESERVATION;
            (is_holder || self.found == Some(holder)).then_some(holder)
        })
    }

    /// Like [`find`](Self::find), and remembers the responses for the next attempt.
    pub(crate) fn record(&mut self, responses: &Responses) -> Option<Fingerprint> {
        let holder = self.find(responses);
        self.found = holder.or(self.found);
        self.previous = Some(responses.clone());
        holder
    }
}

/// The holder and the remaining time of another client's key.
const fn key(response: NodeResponse) -> Option<(Fingerprint, Duration)> {
    match response {
        NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother {
            holder: Some(holder),
            remaining: Some(remaining),
            ..
        })) => Some((holder, remaining)),
        _ => None,
    }
}

/// A reservation that is made again for the same ticket looks like a renewed key.
const LONGEST_RESERVATION: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::{FAILED, GRANTED, MS, responses};

    #[test]
    fn only_a_key_that_has_been_renewed_reveals_a_holder() {
        let mut hidden = HiddenHolder::default();
        let mut find = |holder, millis: u32| {
            let key = Vote::held_by(Fingerprint::new(holder), Some(MS * millis));
            let found = hidden.record(&responses(&[FAILED, NodeResponse::Vote(key), GRANTED]));
            found.map(Fingerprint::bits)
        };
        assert_eq!(find(1, 50), None);
        assert_eq!(find(1, 100), None, "a reservation");
        assert_eq!(find(3, 9_000), None, "another attempt");
        assert_eq!(find(3, 7_000), None, "a key that was left behind");
        assert_eq!(find(3, 9_900), Some(3));
        assert_eq!(find(3, 9_800), Some(3));
        assert_eq!(find(5, 9_900), None);
    }
}

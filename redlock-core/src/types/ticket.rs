use std::{str::FromStr, time::Duration};

use super::{
    config_error::ConfigError,
    token::{Fingerprint, RESERVATION_PREFIX},
};

/// A waiting process's position in a lock's queue. The lowest ticket is served first.
///
/// As in Lamport's bakery algorithm, a process picks a number one greater than the highest the
/// nodes have reported. It sends the same ticket to every node, so the nodes agree on the order
/// without relying on clocks. Tickets only affect ordering and never determine which client holds
/// the lock.
///
/// `Display` and `FromStr` use the format `<number>:<id>:<reservation in milliseconds>`. The fields
/// are zero-padded, so the strings sort in the same order as the tickets.
///
/// # Stability
///
/// Like the rest of the [queue protocol](crate::LockNode#queues), this type and its string format
/// are exempt from semantic versioning and may change in any release.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display,
)]
#[debug("Ticket({number}:{id})")]
#[display("{number:015}:{id:010}:{reservation_millis:05}")]
pub struct Ticket {
    number: u64,
    id: u32,
    reservation_millis: u32,
}

impl Ticket {
    /// The largest ticket number. With 15 digits, it is exactly representable as a double.
    const MAX_NUMBER: u64 = 999_999_999_999_999;

    /// Creates the next ticket after number `last`. Pass 0 if the queue is empty.
    ///
    /// The random `id` breaks ties between tickets with the same number. `reservation` is clamped
    /// to between one millisecond and one minute.
    #[must_use]
    pub fn after(last: u64, id: u32, reservation: Duration) -> Self {
        let millis = u32::try_from(reservation.as_millis()).unwrap_or(u32::MAX);
        Self {
            number: last.saturating_add(1).min(Self::MAX_NUMBER),
            id,
            reservation_millis: millis.clamp(1, 60_000),
        }
    }

    /// Creates a ticket that goes ahead of all waiters.
    pub(crate) fn first(reservation: Duration) -> Self {
        Self::after(0, 0, reservation)
    }

    /// Returns the ticket number, which is always at least 1.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.number
    }

    /// Returns the random ID that the waiter [subscribed](crate::LockNode::subscribe) with.
    #[must_use]
    pub const fn id(self) -> u32 {
        self.id
    }

    /// Returns how long a node reserves a released lock for this ticket.
    #[must_use]
    pub fn reservation(self) -> Duration {
        Duration::from_millis(self.reservation_millis.into())
    }

    /// Returns the fingerprint to report as the holder in a [refusal](crate::Vote::held_by) while
    /// the lock is reserved for this ticket.
    #[must_use]
    pub fn fingerprint(self) -> Fingerprint {
        // The lowest bit tells waiters to expect a notification.
        Fingerprint::new(Fingerprint::from_token(self.to_value().as_bytes()).bits() | 1)
    }

    /// Returns the value to store in a reserved key, for backends that store reservations in place
    /// of the token. It is never a valid [`Token`](crate::Token).
    #[must_use]
    pub fn to_value(self) -> String {
        format!("{RESERVATION_PREFIX}{self}")
    }

    /// Parses a key's [value](Self::to_value), returning `None` if it isn't a reservation.
    ///
    /// A reservation in an unrecognized format yields a ticket that doesn't belong to any waiter.
    #[must_use]
    pub fn from_value(value: &[u8]) -> Option<Self> {
        let text = value.strip_prefix(RESERVATION_PREFIX.as_bytes())?;
        Some(Self::from_reservation(&String::from_utf8_lossy(text)))
    }

    /// Parses the ticket a lock is reserved for. An unrecognized format, which another version
    /// might write, yields a ticket that doesn't belong to any waiter.
    #[doc(hidden)]
    #[must_use]
    pub fn from_reservation(text: &str) -> Self {
        let unknown = Self::after(Self::MAX_NUMBER, 0, Duration::from_millis(100));
        text.parse().unwrap_or(unknown)
    }

    /// Parses the three fields without requiring them to be padded or in range.
    fn from_fields(text: &str) -> Option<Self> {
        let (number, rest) = text.split_once(':')?;
        let (id, millis) = rest.split_once(':')?;
        let last = number.parse::<u64>().ok()?.checked_sub(1)?;
        let id = id.parse().ok()?;
        let reservation = Duration::from_millis(millis.parse().ok()?);
        Some(Self::after(last, id, reservation))
    }
}

impl FromStr for Ticket {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match Self::from_fields(text) {
            // Accept only the exact text that `Display` writes.
            Some(ticket) if ticket.to_string() == text => Ok(ticket),
            _ => Err(ConfigError::new("invalid ticket format")),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Token, fixtures::MS};

    /// Other client versions recognize a reservation by its prefix.
    #[test]
    fn reservation_has_the_documented_value_and_is_not_a_token() {
        let ticket = Ticket::after(41, 7, 100 * MS);
        let value = ticket.to_value();
        assert_eq!(value, "redlocks:reserved:000000000000042:0000000007:00100");
        assert_eq!(Ticket::from_value(value.as_bytes()), Some(ticket));
        assert!(Token::try_from_bytes(value).is_err());
        assert!(ticket.fingerprint().notifies_waiters());
    }

    #[test]
    fn malformed_tickets_are_rejected() {
        for text in [
            "",
            "-",
            "42:7:100",
            "000000000000000:0000000007:00100",
            "a:b:c",
        ] {
            assert!(text.parse::<Ticket>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn string_order_matches_ticket_order(fields: [(u64, u8, u32, u16); 2]) {
            let [one, other] = fields.map(|(last, shift, id, millis)| {
                Ticket::after(last >> (shift % 64), id, MS * millis.into())
            });
            prop_assert_eq!(one.to_string().parse(), Ok(one));
            prop_assert_eq!(one.to_string().cmp(&other.to_string()), one.cmp(&other));
        }
    }
}

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::token::{Fingerprint, Token};

/// A human-readable description of a lock's holder, such as `web-3/4711 for 3 days`.
///
/// The description is parsed from the token but contains no secrets. It is self-reported by the
/// holder, so don't base decisions on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    fingerprint: Fingerprint,
    name: Option<Arc<str>>,
    acquired_at: Option<SystemTime>,
    held_for: Option<Duration>,
}

impl Holder {
    /// Describes the holder of `token`. `now` is the current time on the local clock.
    #[must_use]
    pub fn from_token(token: &Token, now: SystemTime) -> Self {
        let mut holder = Self {
            fingerprint: token.fingerprint(),
            name: token.holder_name().map(Arc::from),
            acquired_at: token.timestamp(),
            held_for: None,
        };
        holder.update_held_for(now);
        holder
    }

    /// Records that the holder still has the lock at `now`.
    pub(crate) fn update_held_for(&mut self, now: SystemTime) {
        self.held_for = self
            .acquired_at
            .and_then(|acquired_at| now.duration_since(acquired_at).ok());
    }

    /// Returns the [owner label](Token::owner), falling back to the hostname and process ID.
    ///
    /// Returns `None` if the token has neither, because the client is
    /// [anonymous](crate::RedlockBuilder::anonymous) or uses another library.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns when the successful attempt started, according to the holder's clock.
    pub const fn acquired_at(&self) -> Option<SystemTime> {
        self.acquired_at
    }

    /// Returns the time between [`acquired_at`](Self::acquired_at) and when the lock was read.
    ///
    /// The result includes any clock skew between the two machines, and is `None` if it would be
    /// negative.
    pub const fn held_for(&self) -> Option<Duration> {
        self.held_for
    }

    /// Returns the fingerprint that identifies this acquisition in logs.
    pub const fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().unwrap_or("an unnamed client"))?;
        match self.held_for {
            Some(held_for) => write!(f, " for {}", HumanDuration(held_for)),
            None => Ok(()),
        }
    }
}

/// Displays a measured duration in human-readable form: `250ms`, `7.3s`, `22 minutes`, `3 days`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// Public only for the CLI.
#[doc(hidden)]
pub struct HumanDuration(pub Duration);

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        let tenths = self.0.subsec_millis() / 100;
        match seconds {
            0 if self.0.as_millis() == 0 => write!(f, "{}µs", self.0.as_micros()),
            0 => write!(f, "{}ms", self.0.as_millis()),
            1..10 if tenths > 0 => write!(f, "{seconds}.{tenths}s"),
            1..120 => write!(f, "{seconds}s"),
            120..7_200 => write!(f, "{} minutes", seconds / 60),
            7_200..172_800 => write!(f, "{} hours", seconds / 3_600),
            _ => write!(f, "{} days", seconds / 86_400),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Owner;

    #[test]
    fn holder_displays_owner_or_process_and_lock_age() {
        let acquired_at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let random = Token::from_random([7; Token::RANDOM_BYTES]);
        let label = Owner::try_new("a=b@c").unwrap();
        let stamped =
            |owner| Token::stamped([7; Token::RANDOM_BYTES], acquired_at, "web-3/4711", owner);
        for (token, owner, expected) in [
            (stamped(None), None, "web-3/4711 for 3 days"),
            (stamped(Some(&label)), Some("a=b@c"), "a=b@c for 3 days"),
            (random.with_owner(&label), Some("a=b@c"), "a=b@c"),
            (random.clone(), None, "an unnamed client"),
        ] {
            let now = acquired_at + Duration::from_secs(3 * 86_400 + 5);
            assert_eq!(Holder::from_token(&token, now).to_string(), expected);
            assert_eq!(token.owner(), owner);
            assert!(token.as_bytes().starts_with(random.as_bytes()));
            assert!(token.fingerprint().notifies_waiters());
        }
        let clock_is_behind = Holder::from_token(&stamped(None), SystemTime::UNIX_EPOCH);
        assert_eq!(clock_is_behind.held_for(), None);
    }

    #[test]
    fn durations_are_rounded_down() {
        for (micros, expected) in [
            (750, "750µs"),
            (250_999, "250ms"),
            (1_000_000, "1s"),
            (7_345_678, "7.3s"),
            (119_900_000, "119s"),
            (1_367_014_759, "22 minutes"),
            (7_200_000_000, "2 hours"),
            (172_800_000_000, "2 days"),
        ] {
            assert_eq!(
                HumanDuration(Duration::from_micros(micros)).to_string(),
                expected
            );
        }
    }
}

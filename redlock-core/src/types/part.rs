//! The names of the locks of which a semaphore or a reader-writer lock consists, and of marks.

use super::{
    config_error::ConfigError,
    resource::{Resource, ResourceSet},
};

/// One of the locks of a semaphore or a reader-writer lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Part {
    /// The permit of a semaphore with this number.
    Permit(usize),
    /// The lock at which the processes that wait for a semaphore line up.
    Gate,
    /// The permit of a reader with this number. A writer holds all of them.
    Reader(usize),
    /// The lock at which the processes that wait for a reader-writer lock line up.
    RwGate,
}

impl Part {
    /// The most permits of a semaphore. Finding a free one may mean reading them all.
    pub const MAX_PERMITS: usize = 64;

    /// The number of permits of a reader-writer lock. All clients must use the same number, or a
    /// writer would not exclude every reader.
    pub const READERS: usize = 32;

    /// The resource of this part of `name`.
    pub fn of(self, name: &Resource) -> Resource {
        let part = match self {
            Self::Permit(number) => format!("permit:{number}"),
            Self::Gate => "gate".to_owned(),
            Self::Reader(number) => format!("reader:{number}"),
            Self::RwGate => "rw-gate".to_owned(),
        };
        name.with_suffix(&[HASH_TAG, SEPARATOR, &part].concat())
    }
}

impl Resource {
    /// If this is a part of a semaphore or a reader-writer lock, its name and which part this is.
    #[doc(hidden)]
    pub fn as_part(&self) -> Option<(Self, Part)> {
        let (name, part) = self.as_str().split_at_checked(self.as_str().rfind('#')?)?;
        let name = name.strip_suffix(HASH_TAG)?;
        let part = part.strip_prefix(SEPARATOR)?;
        let part = match part.split_once(':').unwrap_or((part, "")) {
            ("permit", number) => Part::Permit(number.parse().ok()?),
            ("gate", "") => Part::Gate,
            ("reader", number) => Part::Reader(number.parse().ok()?),
            ("rw-gate", "") => Part::RwGate,
            _ => return None,
        };
        Some((Self::try_new(name).ok()?, part))
    }

    /// Whether this is the name of a mark, which records that a [scheduled job](crate::Once) is done.
    #[must_use]
    pub fn is_mark(&self) -> bool {
        self.as_str().contains(MARK_SEPARATOR)
    }

    /// Rejects a name that could belong to a semaphore or a reader-writer lock.
    pub(crate) fn unless_reserved(self) -> Result<Self, ConfigError> {
        if self.as_str().contains(SEPARATOR) {
            return Err(ConfigError::new(format!(
                "the name {self:?} is reserved for the parts of semaphores and reader-writer locks: \
                 use one without {SEPARATOR:?}"
            )));
        }
        Ok(self)
    }
}

impl ResourceSet {
    /// What the user has named, for errors: the whole in place of its parts.
    pub(crate) fn as_named(&self) -> Self {
        match self.first().as_part() {
            Some((name, _)) => name.into(),
            None => self.clone(),
        }
    }
}

/// Makes a cluster store all permits on one server. A tag in the name itself takes precedence.
///
/// It follows the name and does not depend on it. A key prefix, which is added later, then gives
/// the same key as a name that begins with it.
const HASH_TAG: &str = "{parts}";

/// Stands between the name of a job and its tick.
pub(crate) const MARK_SEPARATOR: &str = "#done@";

const SEPARATOR: &str = "#redlocks:";

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions must use the same keys.
    #[test]
    fn parts_have_the_documented_names() {
        let name = Resource::try_new("prices").unwrap();
        for (part, expected) in [
            (Part::Permit(0), "prices{parts}#redlocks:permit:0"),
            (Part::Gate, "prices{parts}#redlocks:gate"),
            (Part::Reader(31), "prices{parts}#redlocks:reader:31"),
            (Part::RwGate, "prices{parts}#redlocks:rw-gate"),
        ] {
            assert_eq!(part.of(&name).as_str(), expected);
            assert_eq!(part.of(&name).as_part(), Some((name.clone(), part)));
        }
        assert_eq!(name.as_part(), None);
    }
}

//! The names of the keys that recipes use. `docs/operating.md` lists those that must not change.

use sha1_smol::Sha1;

use super::{ConfigError, Resource, ResourceSet};

/// One of the locks of a semaphore, a reader-writer lock or a cached value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Part {
    /// The permit of a semaphore with this number.
    Permit(usize),
    /// The lock at which the processes that wait for a semaphore queue.
    Gate,
    /// The permit of a reader with this number. A writer holds all of them.
    Reader(usize),
    /// The lock at which the processes that wait for a reader-writer lock queue.
    RwGate,
    /// The lock that is held while a cached value is computed.
    Compute,
}

impl Part {
    /// The most permits of a semaphore. Finding a free one may mean reading them all.
    pub const MAX_PERMITS: usize = 64;

    /// The number of permits of a reader-writer lock. All clients must use the same number, or a
    /// writer would not exclude every reader.
    pub const READERS: usize = 32;

    /// Stands between the name of a job and the run that a mark belongs to.
    pub const MARK_SEPARATOR: &str = "#redlocks:done:";

    /// The resource of this part of `name`. The nodes add the `key_prefix` to it later.
    pub fn of(self, key_prefix: &str, name: &Resource) -> Resource {
        let tag = added_tag(&[key_prefix, name.as_str()].concat());
        name.with_suffix(&match self {
            Self::Permit(number) => format!("{SEPARATOR}{tag}permit:{number}"),
            Self::Gate => format!("{SEPARATOR}{tag}gate"),
            Self::Reader(number) => format!("{SEPARATOR}{tag}reader:{number}"),
            Self::RwGate => format!("{SEPARATOR}{tag}rw-gate"),
            Self::Compute => format!("{SEPARATOR}compute"),
        })
    }
}

impl Resource {
    /// If this is a part of a recipe, the name of the recipe and which part this is.
    #[doc(hidden)]
    pub fn as_part(&self) -> Option<(Self, Part)> {
        let (name, mut part) = self.as_str().split_once(SEPARATOR)?;
        if part.starts_with('{') {
            (_, part) = part.split_once('}')?;
        }
        let part = match part.split_once(':').unwrap_or((part, "")) {
            ("permit", number) => Part::Permit(number.parse().ok()?),
            ("gate", "") => Part::Gate,
            ("reader", number) => Part::Reader(number.parse().ok()?),
            ("rw-gate", "") => Part::RwGate,
            ("compute", "") => Part::Compute,
            _ => return None,
        };
        Some((Self::try_new(name).ok()?, part))
    }

    /// Whether this is the name of a mark, which records that a [scheduled job](crate::Once) is done.
    #[must_use]
    pub fn is_mark(&self) -> bool {
        self.as_str().contains(Part::MARK_SEPARATOR)
    }

    /// Rejects a name that could belong to a recipe.
    pub(crate) fn unless_reserved(self) -> Result<Self, ConfigError> {
        if self.as_str().contains(SEPARATOR) {
            return Err(ConfigError::new(format!(
                "the name {self:?} is reserved for redlocks: use one without {SEPARATOR:?}"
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

/// The part of a key between the first `{` and the next `}`, unless it is empty. It alone decides
/// the key's hash slot in a cluster.
#[must_use]
pub fn hash_tag(key: &str) -> Option<&str> {
    let (_, after_brace) = key.split_once('{')?;
    let (tag, _) = after_brace.split_once('}')?;
    (!tag.is_empty()).then_some(tag)
}

/// The hash tag that keeps the permits of one name together in a cluster, and spreads different
/// names over the masters. It also closes a lone `{` in the name, with the same effect.
fn added_tag(full_name: &str) -> String {
    if hash_tag(full_name).is_some() {
        return String::new();
    }
    let [first, second, ..] = Sha1::from(full_name).digest().bytes();
    format!("{{{first:02x}{second:02x}}}")
}

/// Stands between the user's name and the text that a recipe appends.
const SEPARATOR: &str = "#redlocks:";

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions must use the same keys.
    #[test]
    fn parts_have_the_documented_names() {
        let name = Resource::try_new("prices").unwrap();
        for (part, expected) in [
            (Part::Permit(0), "prices#redlocks:{d403}permit:0"),
            (Part::Gate, "prices#redlocks:{d403}gate"),
            (Part::Reader(31), "prices#redlocks:{d403}reader:31"),
            (Part::RwGate, "prices#redlocks:{d403}rw-gate"),
            (Part::Compute, "prices#redlocks:compute"),
        ] {
            assert_eq!(part.of("", &name).as_str(), expected);
            assert_eq!(part.of("", &name).as_part(), Some((name.clone(), part)));
        }
        assert_eq!(name.as_part(), None);
    }

    #[test]
    fn a_tag_is_added_unless_the_prefix_or_the_name_has_one() {
        for (prefix, name, tag) in [
            ("a:", "b", "{dcea}"),
            ("", "a:b", "{dcea}"),
            ("a:", "b{", "{9aa3}"),
            ("a}", "{b", "{5dd8}"),
            ("", "{}{b}", "{02fe}"),
            ("{a}:", "b", ""),
            ("a:", "{b}", ""),
            ("{a}{b", "}c", ""),
        ] {
            let name = Resource::try_new(name).unwrap();
            let gate = Part::Gate.of(prefix, &name);
            assert_eq!(gate.as_str(), format!("{name}#redlocks:{tag}gate"));
            assert_eq!(gate.as_part(), Some((name, Part::Gate)));
        }
    }
}

//! Hash slot calculation and master discovery for Redis Cluster.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::LazyLock};

use redlock_core::hash_tag;

use super::{Address, ClientError, Command, Connection, Value};

/// Returns the addresses of all cluster masters that own hash slots.
///
/// # Errors
///
/// Returns a [`ClientError`] if the server doesn't respond or isn't part of a cluster.
pub async fn cluster_masters(connection: &impl Connection) -> Result<Vec<Address>, ClientError> {
    let reply = connection.send(&slots_command()).await?;
    Ok(parse_masters(reply)?.into_keys().collect())
}

/// Builds the command that queries the cluster's slot map.
pub(crate) fn slots_command() -> Command<'static> {
    Command::new("CLUSTER").arg("SLOTS")
}

/// The hash slots that a master owns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots(Vec<RangeInclusive<u16>>);

impl Slots {
    pub(crate) fn all() -> Self {
        Self::from_iter([0..=SLOT_COUNT - 1])
    }

    pub(crate) fn contains(&self, slot: u16) -> bool {
        self.0.iter().any(|range| range.contains(&slot))
    }

    /// Returns one of the slots.
    pub(crate) fn any(&self) -> u16 {
        self.0.last().map_or(0, |range| *range.start())
    }
}

impl FromIterator<RangeInclusive<u16>> for Slots {
    /// Sorts the ranges, because servers may list them in any order.
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u16>>>(ranges: I) -> Self {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_by_key(|range| *range.start());
        Self(ranges)
    }
}

/// Parses the reply to [`slots_command`], mapping each master to its hash slots.
pub(crate) fn parse_masters(reply: Value) -> Result<BTreeMap<Address, Slots>, ClientError> {
    let ranges = reply
        .into_array()
        .ok_or_else(ClientError::unexpected_reply)?;
    let mut masters = BTreeMap::<_, Vec<_>>::new();
    for range in ranges {
        let (address, range) = parse_master(range).ok_or_else(ClientError::unexpected_reply)?;
        masters.entry(address).or_default().push(range);
    }
    let with_slots = |(address, ranges)| (address, Slots::from_iter(ranges));
    Ok(masters.into_iter().map(with_slots).collect())
}

/// Appends a hash tag that places `name` in `slot`. The name must not contain braces.
pub(crate) fn with_slot_tag(name: &str, slot: u16) -> String {
    let tag = String::from_iter(slot_tag(slot).map(char::from));
    format!("{name}{{{tag}}}")
}

/// Returns the hash slot for `key`.
pub(crate) fn hash_slot(key: &str) -> u16 {
    crc16(hash_tag(key).unwrap_or(key).as_bytes()) % SLOT_COUNT
}

/// Extracts the master and its hash slots from a `CLUSTER SLOTS` entry:
/// `[first slot, last slot, master, replicas...]`.
fn parse_master(range: Value) -> Option<(Address, RangeInclusive<u16>)> {
    let mut range = range.into_array()?.into_iter();
    let mut slot = || match range.next()? {
        Value::Int(slot) => u16::try_from(slot).ok().filter(|slot| *slot < SLOT_COUNT),
        _ => None,
    };
    let slots = slot()?..=slot()?;
    let mut master = range.next()?.into_array()?.into_iter();
    let host = match master.next()? {
        Value::Nil => String::new(),
        host => host.into_text()?,
    };
    let Value::Int(port) = master.next()? else {
        return None;
    };
    let port = u16::try_from(port).ok()?;
    Some((Address { host, port }, slots))
}

/// Returns four characters in the range `@` to `O` that hash to `slot`. A test verifies that every
/// slot has such a tag.
fn slot_tag(slot: u16) -> [u8; 4] {
    // Use a lookup table. Searching would cost milliseconds per command, and untrusted lock names
    // can trigger this path.
    static TAGS: LazyLock<Vec<[u8; 4]>> = LazyLock::new(|| {
        let mut tags = vec![[0; 4]; SLOT_COUNT.into()];
        // In reverse, so that each hash slot ends up with its smallest tag.
        for [high, low] in (0..=u16::MAX).rev().map(u16::to_be_bytes) {
            let tag = [high >> 4, high & 15, low >> 4, low & 15].map(|nibble| b'@' | nibble);
            tags[usize::from(crc16(&tag) % SLOT_COUNT)] = tag;
        }
        tags
    });
    TAGS[usize::from(slot)]
}

/// Computes the CRC-16 (polynomial 0x1021) defined by the Redis Cluster specification.
fn crc16(bytes: &[u8]) -> u16 {
    let mut crc: u16 = 0;
    for byte in bytes {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            let overflows = crc & 0x8000 != 0;
            crc <<= 1;
            if overflows {
                crc ^= 0x1021;
            }
        }
    }
    crc
}

const SLOT_COUNT: u16 = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_slots_match_redis() {
        // The expected values match `CLUSTER KEYSLOT`.
        assert_eq!(hash_slot("123456789"), 12_739);
        assert_eq!(hash_slot("{user1000}.following"), hash_slot("user1000"));
        assert_eq!(hash_slot("foo{}{bar}"), crc16(b"foo{}{bar}") % SLOT_COUNT);
    }

    #[test]
    fn every_slot_has_a_printable_hash_tag() {
        for slot in 0..SLOT_COUNT {
            let tag = slot_tag(slot);
            assert!(
                crc16(&tag) % SLOT_COUNT == slot && tag.iter().all(u8::is_ascii_graphic),
                "{slot}"
            );
        }
    }
}

//! The hash slots and masters of a cluster.

use std::{collections::BTreeMap, sync::LazyLock};

use redlock_core::hash_tag;

use super::{Address, ClientError, Command, Connection, Value};

/// Asks a cluster for the masters that have hash slots.
///
/// # Errors
///
/// [`ClientError`] if the cluster does not answer, or the connection does not lead to one.
pub async fn cluster_masters(connection: &impl Connection) -> Result<Vec<Address>, ClientError> {
    let answer = connection.send(&slots_command()).await?;
    Ok(masters(answer)?.into_keys().collect())
}

/// Requests the servers of a cluster and their hash slots.
pub(crate) fn slots_command() -> Command<'static> {
    Command::new("CLUSTER").arg("SLOTS")
}

/// The masters in the answer to [`slots_command`], each with one of its hash slots.
pub(crate) fn masters(answer: Value) -> Result<BTreeMap<Address, u16>, ClientError> {
    let ranges = answer
        .into_array()
        .ok_or_else(ClientError::unexpected_answer)?;
    let masters: Option<_> = ranges.into_iter().map(master).collect();
    masters.ok_or_else(ClientError::unexpected_answer)
}

/// Appends a hash tag to a name without braces, so that it belongs to this hash slot.
pub(crate) fn in_hash_slot(name: &str, slot: u16) -> String {
    let tag = String::from_iter(tag_of_slot(slot).map(char::from));
    format!("{name}{{{tag}}}")
}

/// The hash slot of a key.
pub(crate) fn hash_slot(key: &str) -> u16 {
    crc16(hash_tag(key).unwrap_or(key).as_bytes()) % SLOTS
}

/// Extracts the master and the first hash slot from a `CLUSTER SLOTS` entry:
/// `[first slot, last slot, master, replicas...]`.
fn master(range: Value) -> Option<(Address, u16)> {
    let mut range = range.into_array()?.into_iter();
    let Value::Int(slot) = range.next()? else {
        return None;
    };
    let slot = u16::try_from(slot).ok().filter(|slot| *slot < SLOTS)?;
    let mut master = range.nth(1)?.into_array()?.into_iter();
    let host = match master.next()? {
        Value::Nil => String::new(),
        host => host.into_text()?,
    };
    let Value::Int(port) = master.next()? else {
        return None;
    };
    let port = u16::try_from(port).ok()?;
    Some((Address { host, port }, slot))
}

/// Returns four characters from `@` to `O` that hash to this hash slot. A test shows that they
/// exist for each slot.
fn tag_of_slot(slot: u16) -> [u8; 4] {
    // A search for each command would take milliseconds, and untrusted input can choose such names.
    static TAGS: LazyLock<Vec<[u8; 4]>> = LazyLock::new(|| {
        let mut tags = vec![[0; 4]; SLOTS.into()];
        // In reverse, so that each hash slot ends up with its smallest tag.
        for [high, low] in (0..=u16::MAX).rev().map(u16::to_be_bytes) {
            let tag = [high >> 4, high & 15, low >> 4, low & 15].map(|nibble| b'@' | nibble);
            tags[usize::from(crc16(&tag) % SLOTS)] = tag;
        }
        tags
    });
    TAGS[usize::from(slot)]
}

/// CRC-16 with the polynomial 0x1021, as the specification of Redis Cluster defines it.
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

const SLOTS: u16 = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis() {
        // The expected values match `CLUSTER KEYSLOT`.
        assert_eq!(hash_slot("123456789"), 12_739);
        assert_eq!(hash_slot("{user1000}.following"), hash_slot("user1000"));
        assert_eq!(hash_slot("foo{}{bar}"), crc16(b"foo{}{bar}") % SLOTS);
    }

    #[test]
    fn each_slot_has_a_tag() {
        for slot in 0..SLOTS {
            let tag = tag_of_slot(slot);
            assert!(
                crc16(&tag) % SLOTS == slot && tag.iter().all(u8::is_ascii_graphic),
                "{slot}"
            );
        }
    }
}

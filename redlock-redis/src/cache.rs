//! Stores cached values on a server.

use std::time::Duration;

use async_trait::async_trait;
use redlock_core::{Cache, CacheAge, CacheEntry, CacheError, CacheLifetime, Error};

use crate::{
    client::{Connection, FromUrl},
    command::{Command, Value},
    config::Requirements,
    node::Node,
    script::Script,
};

/// A Redis or Valkey server as a cache, for
/// [`get_or_compute`](redlock_core::Redlock::get_or_compute).
///
/// The value of the key `rates` is stored under `redlocks:cache:rates`. The server may evict it. A
/// value that was not written by a cache counts as missing.
#[derive(Clone, derive_more::Debug)]
#[debug("ServerCache({})", node.config.label)]
pub struct ServerCache<C> {
    node: Node<C>,
}

impl<C: FromUrl> ServerCache<C> {
    /// Uses the server at this URL as a cache.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL is invalid.
    pub fn open(url: &str) -> Result<Self, Error> {
        Node::open(url).map(Self::on)
    }
}

impl<C: Connection> ServerCache<C> {
    /// Uses the server of this node as a cache. Unless the node has borrowed its connection, the
    /// cache has its own, so that large values do not delay locks.
    #[must_use]
    pub fn on(node: Node<C>) -> Self {
        Self {
            node: node.with(|config| config.requirements = Requirements::Cache),
        }
    }
}

#[async_trait]
impl<C: Connection> Cache for ServerCache<C> {
    async fn read(&self, key: &str) -> Result<Option<CacheEntry>, CacheError> {
        let call = self.node.begin().await.map_err(CacheError::new)?;
        let key = cache_key(key);
        let answer = call.eval(Command::script(Script::Read, [&*key])).await;
        let values = match answer.map_err(CacheError::new)? {
            Value::Nil => return Ok(None),
            answer => answer.into_array(),
        };
        match values.map(<[Value; 2]>::try_from) {
            Some(Ok([Value::Bytes(stored), Value::Int(remaining)])) => {
                Ok(decode(stored, remaining))
            }
            _ => Err(CacheError::new(call.unexpected_answer())),
        }
    }

    async fn write(
        &self,
        key: &str,
        value: &[u8],
        lifetime: CacheLifetime,
    ) -> Result<(), CacheError> {
        let call = self.node.begin().await.map_err(CacheError::new)?;
        let key = cache_key(key);
        let stale = millis(lifetime.stale_for());
        let stored = encode(value, stale);
        let ttl = millis(lifetime.fresh_for()).saturating_add(stale);
        let command = Command::new("SET")
            .key(&key)
            .arg(&*stored)
            .arg("PX")
            .arg(ttl);
        match call.send(&command).await {
            Ok(answer) if answer.is_ok() => Ok(()),
            Ok(_) => Err(CacheError::new(call.unexpected_answer())),
            Err(error) => Err(CacheError::new(call.error(error))),
        }
    }
}

/// The Redis key of a cached value. A hash tag in `key` still selects the cluster slot.
fn cache_key(key: &str) -> String {
    format!("redlocks:cache:{key}")
}

/// Adds a first line to the value: how many milliseconds before its expiry the value becomes stale.
fn encode(value: &[u8], stale: u64) -> Vec<u8> {
    [format!("{stale}\n").as_bytes(), value].concat()
}

fn decode(mut stored: Vec<u8>, remaining: i64) -> Option<CacheEntry> {
    let end = stored.iter().position(|byte| *byte == b'\n')?;
    let digits = &stored[..end];
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let stale: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    let value = stored.split_off(end + 1);
    // A key without an expiry was not written by a cache. Treat it as stale, so that it is
    // replaced.
    let remaining = Duration::from_millis(u64::try_from(remaining).unwrap_or(0));
    Some(CacheEntry::new(
        value,
        CacheAge::of(remaining, Duration::from_millis(stale)),
    ))
}

/// Rounds up, so that no value expires too early.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_they_were_written() {
        let entry = decode(encode(b"a\nb", 500), 2_000).unwrap();
        assert_eq!(entry.value, b"a\nb");
        assert_eq!(
            entry.age,
            CacheAge::of(Duration::from_secs(2), Duration::from_millis(500))
        );
        for other in [
            &b"text"[..],
            b"\xff\n",
            b"+1\nvalue",
            b"99999999999999999999999\nvalue",
        ] {
            assert!(decode(other.to_vec(), 1).is_none());
        }
    }

    #[test]
    fn lifetimes_are_rounded_up_to_milliseconds() {
        let times = [0, 1, 7_000_000, 7_000_001].map(Duration::from_nanos);
        assert_eq!(times.map(millis), [0, 1, 7, 8]);
    }
}

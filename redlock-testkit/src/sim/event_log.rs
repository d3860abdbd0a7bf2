//! The record of a run, as a hash and optionally as text: [`EventLog`].

use std::fmt::{self, Write};

/// A running hash of all events, plus the log messages if recording is enabled.
///
/// The hash is FNV-1a without a random key, so it is the same in every process.
#[derive(Debug)]
pub(super) struct EventLog {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl EventLog {
    pub(super) const fn new() -> Self {
        Self {
            hash: OFFSET,
            lines: None,
        }
    }

    pub(super) fn record(&mut self) {
        self.lines.get_or_insert_default();
    }

    /// Mixes numbers into the hash. This is cheap enough to call on every step.
    pub(super) fn hash_numbers(&mut self, hash_numbers: [u64; 3]) {
        for number in hash_numbers {
            self.mix(number);
        }
    }

    /// Hashes a message, and records it if recording is enabled.
    pub(super) fn append(&mut self, millis: f64, message: fmt::Arguments<'_>) {
        // Hashing cannot fail. If the `Display` of a value fails, the rest of the message is not
        // hashed.
        let _ = self.write_fmt(message);
        self.append_unhashed(millis, message);
    }

    /// Records a message without hashing it, if recording is enabled.
    pub(super) fn append_unhashed(&mut self, millis: f64, message: fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{millis:>12.3} ms  {message}"));
        }
    }

    pub(super) fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }

    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }

    const fn mix(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(PRIME);
        // FNV-1a is made for bytes. With whole words, the high bits would hardly affect the low
        // ones.
        self.hash ^= self.hash >> 32;
    }
}

impl Write for EventLog {
    fn write_str(&mut self, log: &str) -> fmt::Result {
        for byte in log.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(PRIME);
        }
        Ok(())
    }
}

const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME: u64 = 0x0100_0000_01b3;

//! The record of a run, as a hash and optionally as text: [`EventLog`].

use std::fmt::{self, Write};

/// A hash of everything that has happened, and the messages if they are kept.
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

    pub(super) fn keep(&mut self) {
        self.lines.get_or_insert_default();
    }

    /// Adds numbers to the hash. This is fast enough for each step.
    pub(super) fn numbers(&mut self, numbers: [u64; 3]) {
        for number in numbers {
            self.mix(number);
        }
    }

    /// Adds a message to the hash and to the kept messages.
    pub(super) fn text(&mut self, millis: f64, what: fmt::Arguments<'_>) {
        // Hashing cannot fail. If the `Display` of a value fails, the rest of the message is not
        // hashed.
        let _ = self.write_fmt(what);
        self.remark(millis, what);
    }

    /// Adds a message to the kept messages only.
    pub(super) fn remark(&mut self, millis: f64, what: fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{millis:>12.3} ms  {what}"));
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
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(PRIME);
        }
        Ok(())
    }
}

const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME: u64 = 0x0100_0000_01b3;

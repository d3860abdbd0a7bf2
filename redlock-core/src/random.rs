//! Random numbers: [`Random`] and [`OsRandom`].

use std::{
    cell::RefCell,
    error::Error,
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use auto_impl::auto_impl;
use rand::{TryRng, rngs::SysRng};

/// The source of tokens and jitter.
#[auto_impl(Arc)]
pub trait Random: fmt::Debug + Send + Sync + 'static {
    /// Fills `bytes` with random bits that cannot be predicted.
    ///
    /// # Errors
    ///
    /// [`RandomError`] if the source fails.
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError>;
}

/// The generator of the operating system.
///
/// A thread that needs random bytes several times in a millisecond reads a block of them. It discards the rest of the
/// block after that millisecond, and after a `fork`. Copies of a virtual machine that is cloned within that
/// millisecond can get the same bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsRandom;

impl Random for OsRandom {
    #[expect(clippy::disallowed_methods, reason = "a simulation replaces this whole source")]
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
        thread_local!(static BLOCK: RefCell<Option<Block>> = RefCell::new(Block::new()));
        BLOCK.with_borrow_mut(|block| match block {
            Some(block) => block.fill(bytes, SystemTime::now()),
            None => read_from_system(bytes),
        })
    }
}

/// The error returned when the random source fails, so that no token can be generated.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the source of randomness failed: {0}")]
pub struct RandomError(Arc<dyn Error + Send + Sync>);

impl RandomError {
    /// An error with this cause.
    #[must_use]
    pub fn new(reason: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(Arc::from(reason.into()))
    }
}

/// Random bytes that were read in advance. If a copy of this process used them, two clients would have the same token.
///
/// A clone of the whole machine cannot be detected. But cloning is already unsafe while a lock is taken or held, and a
/// block extends that time by at most a millisecond.
struct Block {
    bytes: [u8; BLOCK_SIZE],
    /// How many of the first bytes have not been used.
    unused: usize,
    /// No unused byte was read before this time.
    since: SystemTime,
    forks: forkguard::Guard,
}

impl Block {
    /// Returns `None` if forks cannot be detected.
    fn new() -> Option<Self> {
        let forks = forkguard::Guard::try_new().ok()?;
        Some(Self { bytes: [0; BLOCK_SIZE], unused: 0, since: SystemTime::UNIX_EPOCH, forks })
    }

    fn fill(&mut self, bytes: &mut [u8], now: SystemTime) -> Result<(), RandomError> {
        let is_recent = now.duration_since(self.since).is_ok_and(|age| age < BLOCK_LIFETIME);
        if self.forks.detected_fork() || !is_recent || bytes.len() > BLOCK_SIZE {
            (self.unused, self.since) = (0, now);
            return read_from_system(bytes);
        }
        if self.unused < bytes.len() {
            self.unused = 0;
            read_from_system(&mut self.bytes)?;
            self.unused = BLOCK_SIZE;
        }
        self.unused -= bytes.len();
        bytes.copy_from_slice(&self.bytes[self.unused..][..bytes.len()]);
        Ok(())
    }
}

fn read_from_system(bytes: &mut [u8]) -> Result<(), RandomError> {
    SysRng.try_fill_bytes(bytes).map_err(RandomError::new)
}

/// Enough for 16 tokens.
const BLOCK_SIZE: usize = 320;
const BLOCK_LIFETIME: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_bits_are_different_each_time() {
        let draw = || {
            let mut bytes = [0; 20];
            OsRandom.fill(&mut bytes).unwrap();
            bytes
        };
        assert_ne!(draw(), draw());
    }

    fn draw(block: &mut Block, now: SystemTime) -> [u8; 20] {
        let mut bytes = [0; 20];
        block.fill(&mut bytes, now).unwrap();
        bytes
    }

    /// A block with unused bytes, and the time at which they were read.
    fn filled_block() -> (Block, SystemTime) {
        let (mut block, now) = (Block::new().unwrap(), SystemTime::UNIX_EPOCH + BLOCK_LIFETIME * 9);
        draw(&mut block, now);
        assert_eq!(block.unused, 0, "a single request needs no block");
        draw(&mut block, now);
        assert_eq!(block.unused, BLOCK_SIZE - 20);
        (block, now)
    }

    #[test]
    fn no_byte_of_a_block_is_used_twice() {
        let (mut block, now) = filled_block();
        let mut seen = HashSet::new();
        for length in (0..=BLOCK_SIZE + 1).chain([20; 100]) {
            let mut bytes = vec![0; length];
            block.fill(&mut bytes, now).unwrap();
            assert!(bytes.windows(12).all(|part| seen.insert(part.to_vec())), "{length}");
        }
    }

    #[test]
    fn copies_of_a_block_differ_after_its_lifetime() {
        let are_equal_at = |time: fn(SystemTime) -> SystemTime| {
            let (mut block, now) = filled_block();
            let mut copy = Block { forks: block.forks.clone(), ..block };
            draw(&mut block, time(now)) == draw(&mut copy, time(now))
        };
        assert!(are_equal_at(|now| now + BLOCK_LIFETIME / 2));
        assert!(!are_equal_at(|now| now + BLOCK_LIFETIME));
        assert!(!are_equal_at(|now| now - BLOCK_LIFETIME / 2));
    }

    #[cfg(unix)]
    #[test]
    fn a_forked_process_gets_other_bytes() {
        use std::io::{Read, Write, pipe};

        let (mut block, now) = filled_block();
        let (mut reader, mut writer) = pipe().unwrap();
        let fork::Fork::Parent(child) = fork::fork().unwrap() else {
            let is_written = writer.write_all(&draw(&mut block, now)).is_ok();
            std::process::exit(i32::from(!is_written));
        };
        drop(writer);
        let mut theirs = [0; 20];
        reader.read_exact(&mut theirs).unwrap();
        fork::waitpid(child).unwrap();
        assert_ne!(draw(&mut block, now), theirs);
    }
}

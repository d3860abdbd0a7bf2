//! Random numbers: [`Random`] and [`OsRandom`].

use std::{
    cell::RefCell,
    error::Error,
    fmt, process,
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
/// Each thread reads a few hundred bytes at a time. They are discarded after a `fork`, and after a millisecond, so that
/// copies of a virtual machine do not find them in its snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsRandom;

impl Random for OsRandom {
    #[expect(clippy::disallowed_methods, reason = "the age of random bytes is real time")]
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
        thread_local!(static BLOCK: RefCell<Option<Block>> = const { RefCell::new(None) });
        BLOCK.with_borrow_mut(|block| take(block, bytes, process::id(), SystemTime::now()))
    }
}

/// Random bytes, with the process that has read them and the time.
struct Block {
    bytes: [u8; BLOCK_SIZE],
    used: usize,
    process: u32,
    read_at: SystemTime,
}

/// Fills `bytes` from the block, which is replaced if it is used up, old, or from another process.
fn take(
    block: &mut Option<Block>,
    bytes: &mut [u8],
    process: u32,
    now: SystemTime,
) -> Result<(), RandomError> {
    let is_own_and_new = |block: &Block| {
        block.process == process && now.duration_since(block.read_at).is_ok_and(|age| age < MAX_AGE)
    };
    for part in bytes.chunks_mut(BLOCK_SIZE) {
        let block = match block {
            Some(block) if is_own_and_new(block) && block.used + part.len() <= BLOCK_SIZE => block,
            _ => {
                let mut bytes = [0; BLOCK_SIZE];
                SysRng.try_fill_bytes(&mut bytes).map_err(RandomError::new)?;
                block.insert(Block { bytes, used: 0, process, read_at: now })
            }
        };
        part.copy_from_slice(&block.bytes[block.used..][..part.len()]);
        block.used += part.len();
    }
    Ok(())
}

const BLOCK_SIZE: usize = 320;
const MAX_AGE: Duration = Duration::from_millis(1);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_a_block_is_not_used_by_another_process_or_at_another_time() {
        let read_at = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
        let is_used = |process, now| {
            let block = Block { bytes: [7; BLOCK_SIZE], used: 0, process: 1, read_at };
            let mut bytes = [0; 20];
            take(&mut Some(block), &mut bytes, process, now).unwrap();
            bytes == [7; 20]
        };
        assert!(is_used(1, read_at + MAX_AGE / 2));
        assert!(!is_used(2, read_at));
        assert!(!is_used(1, read_at + MAX_AGE));
        assert!(!is_used(1, read_at - MAX_AGE / 2));
    }

    #[test]
    fn no_bytes_are_returned_twice() {
        let (mut block, mut seen) = (None, std::collections::HashSet::new());
        for length in [20, 20, 280, 20, BLOCK_SIZE, 1000, 20] {
            let mut bytes = vec![0; length];
            take(&mut block, &mut bytes, 1, SystemTime::UNIX_EPOCH).unwrap();
            assert!(bytes.windows(16).all(|part| seen.insert(part.to_vec())));
        }
    }

    #[test]
    fn the_bits_are_different_each_time() {
        let draw = || {
            let mut bytes = [0; 20];
            OsRandom.fill(&mut bytes).unwrap();
            bytes
        };
        assert_ne!(draw(), draw());
    }
}

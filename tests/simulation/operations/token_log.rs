//! Tracks the tokens that each client generates, so that leaked keys can be traced to their owner.

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
};

use redlock_core::{Random, RandomError, Token};
use redlock_testkit::SimRandom;

/// A client's random source, which records every token generated from it.
#[derive(Debug)]
pub(crate) struct TokenLog {
    random: SimRandom,
    tokens: Mutex<BTreeSet<Token>>,
}

impl TokenLog {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: SimRandom::new(seed),
            tokens: Mutex::default(),
        }
    }

    pub(crate) fn contains(&self, token: &Token) -> bool {
        self.tokens
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(token)
    }
}

impl Random for TokenLog {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
        self.random.fill(bytes)?;
        // Random bytes of any other length are used for jitter, not for tokens.
        if let Ok(bits) = <[u8; Token::RANDOM_BYTES]>::try_from(&*bytes) {
            let token = Token::from_random(bits);
            self.tokens
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(token);
        }
        Ok(())
    }
}

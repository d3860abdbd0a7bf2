//! Searches errors, events, logs and `Debug` output for passwords and tokens: [`Transcript`].
//!
//! Tokens are recognized by their form. Passwords are recognized by the word `secret`, so each
//! password in a test must contain it.

use std::{
    error::Error,
    fmt::{self, Debug, Display},
    io, iter,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redlocks::observe::{Event, NodeFailed, NodeRecovered, Observer, Warning};
use tracing::{Level, subscriber::DefaultGuard};

/// Collects all texts that a program could print. Clones share the texts.
///
/// As an [`Observer`], it records every event. A test ends with [`check`](Self::check).
#[derive(Clone, Default)]
pub struct Transcript(Arc<Mutex<Vec<String>>>);

impl Transcript {
    /// Records the log of this thread, at all levels, until the guard is dropped.
    #[must_use]
    pub fn record_log(&self) -> DefaultGuard {
        let transcript = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::TRACE)
            .with_writer(move || transcript.clone());
        tracing::subscriber::set_default(subscriber.finish())
    }

    /// Records the `Debug` output of a value, in both of its forms.
    pub fn debug(&self, value: &(impl Debug + ?Sized)) {
        self.push(format!("{value:?}"));
        self.push(format!("{value:#?}"));
    }

    /// Records the `Display` and `Debug` output of a value.
    pub fn display(&self, value: &(impl Display + Debug + ?Sized)) {
        self.push(value.to_string());
        self.debug(value);
    }

    /// Records an error and all of its sources.
    pub fn error(&self, error: &dyn Error) {
        for error in iter::successors(Some(error), |&error| error.source()) {
            self.display(error);
        }
    }

    /// Records the value, or the error together with the answer of each node.
    pub fn result(&self, result: &Result<impl Debug, redlocks::Error>) {
        match result {
            Ok(value) => self.debug(value),
            Err(error) => {
                self.error(error);
                self.debug(&error.report());
            }
        }
    }

    /// Searches the texts for secrets, and removes them from the transcript.
    ///
    /// # Panics
    ///
    /// If a text contains a secret, or if one of the `expected` phrases is in no text. The phrases
    /// show that the test has provoked what it meant to search.
    #[track_caller]
    pub fn check(&self, expected: &[&str]) {
        let texts = std::mem::take(&mut *self.texts());
        for text in &texts {
            assert!(!contains_secret(text), "a secret is shown: {text}");
        }
        for phrase in expected {
            let is_found = texts.iter().any(|text| text.contains(phrase));
            assert!(is_found, "no text contains {phrase:?}: {texts:#?}");
        }
    }

    fn push(&self, text: String) {
        self.texts().push(text);
    }

    fn texts(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the texts, because the output of an observer's owner is recorded too.
impl Debug for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transcript")
    }
}

/// The subscriber writes each line of the log with one call.
impl io::Write for Transcript {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(String::from_utf8_lossy(line).into_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The events are searched later, because the library catches the panics of observers.
#[deny(clippy::missing_trait_methods)]
impl Observer for Transcript {
    fn event(&self, event: &Event<'_>) {
        self.debug(event);
    }

    fn warning(&self, event: &Warning) {
        self.display(event);
    }

    fn node_failed(&self, event: &NodeFailed<'_>) {
        self.debug(event);
        self.error(event.error);
    }

    fn node_recovered(&self, event: &NodeRecovered<'_>) {
        self.debug(event);
    }
}

/// Whether a text contains a password or a token, either readable or as a list of bytes.
fn contains_secret(text: &str) -> bool {
    let mut readings = iter::once(text.to_owned()).chain(byte_lists(text));
    readings.any(|text| text.contains("secret") || contains_token(&text))
}

/// Whether a text contains a number of 40 hexadecimal digits that is not the digest of a script.
fn contains_token(text: &str) -> bool {
    /// In the errors of servers, a digest follows one of these texts.
    const BEFORE_DIGEST: [&str; 3] = ["EVALSHA ", "script: ", "f_"];

    let is_separator = |byte: &u8| !matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let mut start = 0;
    for digits in text.as_bytes().split(is_separator) {
        if digits.len() == 40 && !BEFORE_DIGEST.iter().any(|end| text[..start].ends_with(end)) {
            return true;
        }
        start += digits.len() + 1;
    }
    false
}

/// Decodes each list of bytes in a text, such as `[49, 97]`.
fn byte_lists(text: &str) -> impl Iterator<Item = String> {
    text.split('[').map(|list| {
        let bytes = list.split([',', ']']);
        let bytes = bytes.map_while(|byte| byte.trim().parse::<u8>().ok());
        bytes.map(char::from).collect()
    })
}

#[cfg(test)]
mod tests {
    use redlock_testkit::MemoryNode;
    use redlocks::{
        Redlock,
        node::{FailureKind, NodeError},
    };

    use super::*;

    /// A token as the library generates it.
    async fn token() -> String {
        let builder = Redlock::builder().node(MemoryNode::named("a"));
        let guard = builder.build().unwrap().lock("r").await.unwrap();
        String::from_utf8(guard.token().as_bytes().to_vec()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn passwords_and_tokens_are_found_as_text_and_as_bytes() {
        for secret in ["my-secret".to_owned(), token().await] {
            for text in [
                secret.clone(),
                format!("é {secret}:owner"),
                format!("Token({:?})", secret.as_bytes()),
                format!("{:#?}", Some(secret.as_bytes())),
            ] {
                assert!(contains_secret(&text), "{text}");
            }
        }
    }

    #[test]
    fn digests_and_fingerprints_are_not_secrets() {
        let digest = "0123456789".repeat(4);
        for text in [
            format!("ERR in script: {digest}, on line 1"),
            format!("call to f_{digest}"),
            "Token(#89abcdef) [1, 2, 300]".to_owned(),
        ] {
            assert!(!contains_secret(&text), "{text}");
        }
    }

    #[test]
    #[should_panic = "a secret is shown"]
    fn a_leak_in_the_source_of_an_error_fails_the_check() {
        #[derive(thiserror::Error)]
        #[error("the request failed")]
        struct Outer(#[source] NodeError);

        impl Debug for Outer {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("Outer")
            }
        }

        let source = NodeError::new("a", FailureKind::Other).with_source("AUTH secret");
        let transcript = Transcript::default();
        transcript.error(&Outer(source));
        transcript.check(&[]);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic = "a secret is shown"]
    async fn a_leak_in_an_event_fails_the_check() {
        let transcript = Transcript::default();
        let builder = Redlock::builder().node(MemoryNode::named("a"));
        let redlock = builder.observer(transcript.clone()).build().unwrap();
        let _guard = redlock.lock("secret").await.unwrap();
        transcript.check(&[]);
    }

    #[test]
    #[should_panic = "a secret is shown"]
    fn a_leak_in_the_log_fails_the_check() {
        let transcript = Transcript::default();
        let _log = transcript.record_log();
        tracing::trace!(password = "secret");
        transcript.check(&[]);
    }

    #[test]
    #[should_panic = "no text contains"]
    fn a_missing_phrase_fails_the_check() {
        let transcript = Transcript::default();
        transcript.debug("granted");
        transcript.check(&["granted", "refused"]);
    }
}

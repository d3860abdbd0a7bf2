//! Detects passwords and tokens leaked through errors, events, logs or `Debug` output. See
//! [`Transcript`].
//!
//! Tokens are recognized by their format and passwords by the word `secret`, which every test
//! password must therefore contain.

use std::{
    error::Error,
    fmt::{self, Debug, Display},
    io, iter,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redlocks::observe::{Event, NodeFailed, NodeRecovered, Observer, Warning};
use tracing::{Level, subscriber::DefaultGuard};

/// Collects everything that an application could print. Clones share the same buffer.
///
/// When used as an [`Observer`], it records every event. Call
/// [`assert_no_secrets`](Self::assert_no_secrets) at the end of the test.
#[derive(Clone, Default)]
pub struct Transcript(Arc<Mutex<Vec<String>>>);

impl Transcript {
    /// Records this thread's log output at every level until the guard is dropped.
    #[must_use]
    pub fn record_log(&self) -> DefaultGuard {
        let transcript = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::TRACE)
            .with_writer(move || transcript.clone());
        tracing::subscriber::set_default(subscriber.finish())
    }

    /// Records a value's compact and pretty-printed `Debug` output.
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

    /// Records the value, or the error along with each node's response.
    pub fn result(&self, result: &Result<impl Debug, redlocks::Error>) {
        match result {
            Ok(value) => self.debug(value),
            Err(error) => {
                self.error(error);
                self.debug(&error.report());
            }
        }
    }

    /// Asserts that the recorded output contains no secrets, then clears it.
    ///
    /// # Panics
    ///
    /// Panics if a secret is found or an `expected` phrase is missing. The phrases prove that the
    /// test actually produced the output it meant to search.
    #[track_caller]
    pub fn assert_no_secrets(&self, expected: &[&str]) {
        let texts = std::mem::take(&mut *self.texts());
        for text in &texts {
            assert!(!contains_secret(text), "secret leaked: {text}");
        }
        for phrase in expected {
            let is_found = texts.iter().any(|text| text.contains(phrase));
            assert!(is_found, "output does not contain {phrase:?}: {texts:#?}");
        }
    }

    fn push(&self, text: String) {
        self.texts().push(text);
    }

    fn texts(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the contents, since the `Debug` output of whatever owns this observer is recorded too.
impl Debug for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transcript")
    }
}

/// Records one entry per write, which is how the subscriber emits each log line.
impl io::Write for Transcript {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(String::from_utf8_lossy(line).into_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Records events to be searched later, since the library catches panics in observers.
#[deny(clippy::missing_trait_methods)]
impl Observer for Transcript {
    fn attached(&self) {}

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

/// Returns `true` if `text` contains a password or token, in plain text or as a byte list.
fn contains_secret(text: &str) -> bool {
    let mut decodings = iter::once(text.to_owned()).chain(byte_lists(text));
    decodings.any(|text| text.contains("secret") || contains_token(&text))
}

/// Returns `true` if `text` contains a 40-digit hex string that isn't a script digest.
fn contains_token(text: &str) -> bool {
    /// The prefixes that introduce a digest in server errors.
    const DIGEST_PREFIXES: [&str; 3] = ["EVALSHA ", "script: ", "f_"];

    let is_separator = |byte: &u8| !matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let mut start = 0;
    for digits in text.as_bytes().split(is_separator) {
        if digits.len() == 40
            && !DIGEST_PREFIXES
                .iter()
                .any(|end| text[..start].ends_with(end))
        {
            return true;
        }
        start += digits.len() + 1;
    }
    false
}

/// Decodes every byte list in `text`, such as `[49, 97]`.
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

    /// Returns a real token generated by the library.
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
    #[should_panic = "secret leaked"]
    fn leak_in_error_source_is_detected() {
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
        transcript.assert_no_secrets(&[]);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic = "secret leaked"]
    async fn leak_in_event_is_detected() {
        let transcript = Transcript::default();
        let builder = Redlock::builder().node(MemoryNode::named("a"));
        let redlock = builder.observer(transcript.clone()).build().unwrap();
        let _guard = redlock.lock("secret").await.unwrap();
        transcript.assert_no_secrets(&[]);
    }

    #[test]
    #[should_panic = "secret leaked"]
    fn leak_in_log_is_detected() {
        let transcript = Transcript::default();
        let _log = transcript.record_log();
        tracing::trace!(password = "secret");
        transcript.assert_no_secrets(&[]);
    }

    #[test]
    #[should_panic = "output does not contain"]
    fn missing_expected_phrase_is_detected() {
        let transcript = Transcript::default();
        transcript.debug("granted");
        transcript.assert_no_secrets(&["granted", "refused"]);
    }
}

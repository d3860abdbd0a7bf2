//! A cache for computed values: [`Cache`].

use std::{error::Error, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;

use crate::types::Ttl;

/// A store for computed values, such as a Redis server or a map. Used by
/// [`get_or_compute`](crate::Redlock::get_or_compute).
///
/// # Contract
///
/// * After [`write`](Self::write) has returned, all clients read the new value.
/// * The cache measures the TTL of a value **with its own clock**, so the value expires for all
///   readers at once. An expired value does not exist.
/// * It may lose any value at any time, but never returns a part of one, or the value of another
///   key.
/// * Keys are arbitrary text, and values are arbitrary bytes.
/// * Dropping the future of a call leaves the cache usable.
#[async_trait]
pub trait Cache: fmt::Debug + Send + Sync + 'static {
    /// Returns the value of this key, if there is one.
    ///
    /// # Errors
    ///
    /// [`CacheError`] if the cache did not answer.
    async fn read(&self, key: &str) -> Result<Option<Vec<u8>>, CacheError>;

    /// Stores a value for `ttl`, and replaces an older one.
    ///
    /// # Errors
    ///
    /// [`CacheError`] if the cache did not answer, or could not store the value.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may have been stored.
    async fn write(&self, key: &str, value: &[u8], ttl: Ttl) -> Result<(), CacheError>;
}

/// An error from reading or writing a cache. The message includes the cause.
#[derive(Clone, Debug, derive_more::Display)]
#[display("the cache failed: {cause}")]
pub struct CacheError {
    cause: Arc<dyn Error + Send + Sync>,
}

impl CacheError {
    /// An error with this cause, which must not contain passwords.
    #[must_use]
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self {
            cause: Arc::from(cause.into()),
        }
    }

    /// Creates the error for a cache that did not answer within this time.
    #[must_use]
    pub fn timed_out(timeout: Duration) -> Self {
        Self::new(format!("no answer within {timeout:?}"))
    }

    /// The underlying error. It can be downcast: the Redis caches of this project return a
    /// [`NodeError`](crate::NodeError).
    pub fn cause(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.cause
    }
}

impl Error for CacheError {
    /// Skips the [`cause`](Self::cause), which is already in the message, and returns its source.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}

/// A value that can be stored in a [`Cache`], as bytes.
///
/// ```
/// # mod redlocks { pub use redlock_core::{self as cache, *}; }
/// use redlocks::cache::CacheValue;
///
/// struct Price(u64);
///
/// impl CacheValue for Price {
///     type Error = std::num::ParseIntError;
///
///     fn to_bytes(&self) -> Result<Vec<u8>, Self::Error> {
///         Ok(self.0.to_string().into_bytes())
///     }
///
///     fn from_bytes(bytes: Vec<u8>) -> Result<Self, Self::Error> {
///         String::from_utf8_lossy(&bytes).parse().map(Self)
///     }
/// }
/// ```
pub trait CacheValue: Sized {
    /// Why a conversion failed.
    type Error: Into<Box<dyn Error + Send + Sync>>;

    /// Converts the value to bytes.
    ///
    /// # Errors
    ///
    /// If the conversion fails. The value is then not stored.
    fn to_bytes(&self) -> Result<Vec<u8>, Self::Error>;

    /// Converts bytes to a value.
    ///
    /// # Errors
    ///
    /// If the conversion fails, for example because another version of the program has stored the
    /// bytes. The value is then computed again.
    fn from_bytes(bytes: Vec<u8>) -> Result<Self, Self::Error>;
}

impl CacheValue for Vec<u8> {
    type Error = std::convert::Infallible;

    fn to_bytes(&self) -> Result<Self, Self::Error> {
        Ok(self.clone())
    }

    fn from_bytes(bytes: Self) -> Result<Self, Self::Error> {
        Ok(bytes)
    }
}

impl CacheValue for String {
    type Error = std::string::FromUtf8Error;

    fn to_bytes(&self) -> Result<Vec<u8>, Self::Error> {
        Ok(self.clone().into_bytes())
    }

    fn from_bytes(bytes: Vec<u8>) -> Result<Self, Self::Error> {
        Self::from_utf8(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_its_cause() {
        let refused = std::io::Error::other("connection refused");
        let error = CacheError::new(refused);
        assert_eq!(error.to_string(), "the cache failed: connection refused");
        assert!(error.cause().is::<std::io::Error>());
        let late = CacheError::timed_out(Duration::from_millis(50));
        assert_eq!(late.to_string(), "the cache failed: no answer within 50ms");
    }
}

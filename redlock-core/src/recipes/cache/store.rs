//! The [`Cache`] trait and its value and error types.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;

use crate::types::Ttl;

/// Storage for the values computed by [`get_or_compute`](crate::Redlock::get_or_compute), such as a
/// Redis server or an in-memory map.
///
/// # Contract
///
/// Implementations must meet these requirements:
///
/// * Once [`write`](Self::write) returns, the new value is visible to all clients.
/// * The cache measures TTLs **with its own clock**, so that a value expires for all readers
///   simultaneously. Expired values are treated as missing.
/// * The cache may evict any value at any time, but never returns a partial value or another key's
///   value.
/// * Keys can be arbitrary strings, and values can be arbitrary bytes.
/// * The cache remains usable after a call is cancelled.
#[async_trait]
pub trait Cache: fmt::Debug + Send + Sync + 'static {
    /// Returns the value stored under `key`, if any.
    ///
    /// # Errors
    ///
    /// Returns an error if the cache doesn't respond.
    async fn read(&self, key: &str) -> Result<Option<Vec<u8>>, CacheError>;

    /// Stores a value for `ttl`, replacing any existing value.
    ///
    /// # Errors
    ///
    /// Returns an error if the cache doesn't respond or can't store the value.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may or may not have been stored.
    async fn write(&self, key: &str, value: &[u8], ttl: Ttl) -> Result<(), CacheError>;
}

/// An error from reading or writing a cache. The message includes the cause.
#[derive(Clone, Debug, derive_more::Display)]
#[display("the cache failed: {cause}")]
pub struct CacheError {
    cause: Arc<dyn Error + Send + Sync>,
}

impl CacheError {
    /// Creates an error from its underlying cause, which must not contain passwords.
    #[must_use]
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self {
            cause: Arc::from(cause.into()),
        }
    }

    /// Creates an error indicating that the cache didn't respond within `timeout`.
    #[must_use]
    pub fn timed_out(timeout: Duration) -> Self {
        Self::new(format!("no response within {timeout:?}"))
    }

    /// Returns the underlying error, which can be downcast. For the built-in Redis caches, this is
    /// a [`NodeError`](crate::NodeError).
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

/// A value that can be converted to and from bytes for storage in a [`Cache`].
///
/// This is implemented for `String`, `Vec<u8>`, and an `Option` of any other `CacheValue`.
///
/// # Examples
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
    /// The error returned when a conversion fails.
    type Error: Into<Box<dyn Error + Send + Sync>>;

    /// Serializes the value.
    ///
    /// # Errors
    ///
    /// Returns an error if the value can't be serialized, in which case it isn't cached.
    fn to_bytes(&self) -> Result<Vec<u8>, Self::Error>;

    /// Deserializes a value.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes are invalid, for example because a different version of your
    /// application wrote them. The value is then recomputed. A new value is only cached if this
    /// method accepts its bytes.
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

/// Lets you cache the fact that something doesn't exist. `None` is cached for as long as any other
/// value.
///
/// `Some(value)` is encoded differently from a bare `value`, which is treated as a cache miss.
impl<T: CacheValue> CacheValue for Option<T> {
    type Error = Box<dyn Error + Send + Sync>;

    fn to_bytes(&self) -> Result<Vec<u8>, Self::Error> {
        match self {
            Some(value) => Ok([SOME_PREFIX, &value.to_bytes().map_err(Into::into)?].concat()),
            None => Ok(NONE.to_vec()),
        }
    }

    fn from_bytes(mut bytes: Vec<u8>) -> Result<Self, Self::Error> {
        if bytes == NONE {
            return Ok(None);
        }
        if !bytes.starts_with(SOME_PREFIX) {
            return Err("the value was not stored as an `Option`".into());
        }
        bytes.drain(..SOME_PREFIX.len());
        T::from_bytes(bytes).map(Some).map_err(Into::into)
    }
}

// A stable format. The first byte is invalid in UTF-8, so while an application is migrating a key
// from text to an `Option`, neither version can mistake the other's values for its own.
const NONE: &[u8] = b"\xFFnone";
const SOME_PREFIX: &[u8] = b"\xFFsome:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_encoding_is_stable() {
        let text = |text: &str| Some(Some(text.to_owned()));
        for (value, bytes) in [
            (None, &b"\xFFnone"[..]),
            (Some(None), b"\xFFsome:\xFFnone"),
            (text(""), b"\xFFsome:\xFFsome:"),
            (text("1.08"), b"\xFFsome:\xFFsome:1.08"),
        ] {
            assert_eq!(value.to_bytes().unwrap(), bytes);
            assert_eq!(Option::from_bytes(bytes.to_vec()).ok(), Some(value));
        }
    }

    #[test]
    fn options_and_bare_values_are_not_confused() {
        for bare in [&b""[..], b"1.08", b"\0", b"\x01", b"\xFF\xD8\xFF"] {
            Option::<Vec<u8>>::from_bytes(bare.to_vec()).unwrap_err();
        }
        for option in [None, Some("1.08".to_owned())] {
            String::from_bytes(option.to_bytes().unwrap()).unwrap_err();
        }
    }

    #[test]
    fn error_message_includes_cause() {
        let refused = std::io::Error::other("connection refused");
        let error = CacheError::new(refused);
        assert_eq!(error.to_string(), "the cache failed: connection refused");
        assert!(error.cause().is::<std::io::Error>());
        let timeout = CacheError::timed_out(Duration::from_millis(50));
        assert_eq!(
            timeout.to_string(),
            "the cache failed: no response within 50ms"
        );
    }
}

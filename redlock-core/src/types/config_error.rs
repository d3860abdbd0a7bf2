use std::{convert::Infallible, sync::Arc};

/// The error for invalid settings. Its message names the problem, and contains no passwords.
///
/// Most problems are reported before any request is sent. The exception is two nodes that are the
/// same server, which is only detected after connecting.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(Arc<str>);

impl ConfigError {
    /// The error with this message: one sentence without a full stop.
    #[must_use]
    pub fn new(message: impl Into<Arc<str>>) -> Self {
        Self(message.into())
    }
}

/// Conversion into a validated name: a [`Resource`](super::Resource) or an [`Owner`](super::Owner).
/// It is implemented for strings and for the name types themselves.
pub trait IntoName<T> {
    /// Checks the name.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if it is invalid.
    fn into_name(self) -> Result<T, ConfigError>;
}

impl<T, N: TryInto<T, Error: Into<ConfigError>>> IntoName<T> for N {
    fn into_name(self) -> Result<T, ConfigError> {
        self.try_into().map_err(Into::into)
    }
}

impl From<Infallible> for ConfigError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

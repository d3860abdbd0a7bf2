//! Error handling for rotating credentials.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;

use super::{Address, ClientError, Connector, Opened, ServerAddress, SharedConnector, Subscriber};

/// A wrapper for connectors that get their credentials from a provider.
///
/// An authentication failure is normally a permanent error that aborts all waiting calls. However,
/// a provider may be briefly unavailable or learn of a new password slightly after the server does.
/// Once authentication has succeeded, this wrapper therefore reports subsequent failures as
/// transient.
#[derive(derive_more::Debug)]
#[debug("RotatingCredentials")]
pub struct RotatingCredentials<C> {
    connector: SharedConnector<C>,
    has_authenticated: AtomicBool,
}

impl<C> RotatingCredentials<C> {
    /// Wraps `connector`.
    #[must_use]
    pub const fn new(connector: SharedConnector<C>) -> Self {
        Self {
            connector,
            has_authenticated: AtomicBool::new(false),
        }
    }

    fn record<T>(&self, result: Result<T, ClientError>) -> Result<T, ClientError> {
        let has_authenticated = self
            .has_authenticated
            .fetch_or(result.is_ok(), Ordering::Relaxed);
        if has_authenticated {
            result.map_err(ClientError::into_transient)
        } else {
            result
        }
    }
}

// The lint ensures that every trait method is forwarded, including those with a default.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl<C: 'static> Connector<C> for RotatingCredentials<C> {
    fn label(&self) -> String {
        self.connector.label()
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<C>, ClientError> {
        self.record(self.connector.connect(timeout).await)
    }

    async fn open_subscriber(
        &self,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        self.record(self.connector.open_subscriber(timeout).await)
    }

    fn can_subscribe(&self) -> bool {
        self.connector.can_subscribe()
    }

    fn is_borrowed(&self) -> bool {
        self.connector.is_borrowed()
    }

    fn pinned_database(&self) -> Option<i64> {
        self.connector.pinned_database()
    }

    fn backup(&self) -> Option<SharedConnector<C>> {
        Some(Arc::new(Self::new(self.connector.backup()?)))
    }

    fn is_cluster(&self) -> bool {
        self.connector.is_cluster()
    }

    fn remember_masters(&self, masters: Vec<Address>) {
        self.connector.remember_masters(masters);
    }

    fn address(&self) -> Option<ServerAddress> {
        self.connector.address()
    }

    fn is_plaintext(&self) -> bool {
        self.connector.is_plaintext()
    }

    fn password(&self) -> Option<&str> {
        self.connector.password()
    }
}

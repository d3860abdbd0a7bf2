use std::{error::Error, fmt, sync::Arc, time::Duration};

use crate::types::{Delivery, Failure, FailureKind};

/// The error returned when a request to a node fails.
///
/// The message identifies the node, the problem and the underlying cause.
#[derive(Clone, Debug)]
pub struct NodeError {
    label: Arc<str>,
    failure: Failure,
    /// The timeout that elapsed, or the time remaining in the quarantine.
    duration: Option<Duration>,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl NodeError {
    /// Creates an error for the node with the given label.
    ///
    /// The delivery defaults to [`Delivery::Unknown`], meaning that the node may have executed the
    /// request and will be sent a release. Use [`with_delivery`](Self::with_delivery) if you know
    /// what happened to the request.
    #[must_use]
    pub fn new(label: impl Into<Arc<str>>, kind: FailureKind) -> Self {
        Self {
            label: label.into(),
            failure: Failure::new(kind, Delivery::Unknown),
            duration: None,
            source: None,
        }
    }

    /// Creates an error for a request that the node does not support.
    #[must_use]
    pub fn unsupported(label: impl Into<Arc<str>>) -> Self {
        Self::new(label, FailureKind::Unsupported).with_delivery(Delivery::NotSent)
    }

    /// Creates an error for a node that did not respond within `timeout`.
    #[must_use]
    pub fn timed_out(label: impl Into<Arc<str>>, timeout: Duration) -> Self {
        Self {
            duration: Some(timeout),
            ..Self::new(label, FailureKind::TimedOut)
        }
    }

    /// Creates an error for a request that was refused because the node is in a restart quarantine.
    /// `remaining` is the time left in the quarantine.
    #[must_use]
    pub fn quarantined(label: impl Into<Arc<str>>, remaining: Duration) -> Self {
        Self {
            duration: Some(remaining),
            ..Self::new(label, FailureKind::Quarantined).with_delivery(Delivery::Refused)
        }
    }

    /// Sets whether the node may have executed the request.
    #[must_use]
    pub const fn with_delivery(mut self, delivery: Delivery) -> Self {
        self.failure.delivery = delivery;
        self
    }

    /// Attaches the underlying cause, such as a client library error. The cause must not contain
    /// passwords.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Returns the node's label.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the kind of failure.
    pub const fn kind(&self) -> FailureKind {
        self.failure.kind
    }

    /// Returns whether the node may have executed the request.
    pub const fn delivery(&self) -> Delivery {
        self.failure.delivery
    }

    /// Returns the underlying cause, such as a client library error, which you can downcast to its
    /// concrete type.
    pub fn cause(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }

    /// Returns the time left in the node's restart quarantine, or `None` if the error has another
    /// cause.
    pub const fn quarantine(&self) -> Option<Duration> {
        match self.failure.kind {
            FailureKind::Quarantined => self.duration,
            _ => None,
        }
    }

    /// Returns the [`kind`](Self::kind) and [`delivery`](Self::delivery) as a single value.
    pub const fn failure(&self) -> Failure {
        self.failure
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.label, self.failure.kind)?;
        match (self.duration, self.failure.kind) {
            (Some(remaining), FailureKind::Quarantined) => {
                // Round up so that the quarantine is really over after the reported time.
                let seconds = remaining.as_nanos().div_ceil(1_000_000_000);
                write!(
                    f,
                    " for another {seconds} s: it restarted and may have lost locks"
                )?;
            }
            (Some(timeout), _) if timeout < Duration::from_millis(1) => {
                write!(f, " after {timeout:?}")?
            }
            (Some(timeout), _) => write!(f, " after {} ms", timeout.as_millis())?,
            (None, _) => {}
        }
        if let Some(source) = &self.source {
            write!(f, ": {source}")?;
        }
        Ok(())
    }
}

impl Error for NodeError {
    /// Skips the [`cause`](Self::cause), which is already in the message, and returns its source.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause().and_then(Error::source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_includes_node_failure_and_cause() {
        let refused = std::io::Error::other("connection refused");
        let error = NodeError::new("d", FailureKind::Unreachable)
            .with_delivery(Delivery::NotSent)
            .with_source(refused);
        assert_eq!(error.to_string(), "d unreachable: connection refused");
        assert_eq!(error.cause().unwrap().to_string(), "connection refused");
        assert!(
            error.source().is_none(),
            "the message already includes the cause"
        );
        assert_eq!(error.delivery(), Delivery::NotSent);
        assert_eq!(error.label(), "d");

        let timeout = NodeError::timed_out("e", Duration::from_millis(50));
        assert_eq!(timeout.to_string(), "e timed out after 50 ms");
        assert_eq!(
            timeout.failure(),
            Failure {
                kind: FailureKind::TimedOut,
                delivery: Delivery::Unknown
            }
        );
        assert!(timeout.cause().is_none());
        assert!(timeout.quarantine().is_none());

        let remaining = Duration::from_millis(11_200);
        let restarted = NodeError::quarantined("a", remaining);
        assert_eq!(
            restarted.to_string(),
            "a is in quarantine for another 12 s: it restarted and may have lost locks"
        );
        assert_eq!(restarted.quarantine(), Some(remaining));
        assert_eq!(restarted.delivery(), Delivery::Refused);
    }
}

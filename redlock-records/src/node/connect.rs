//! Opens connections without overloading the server or getting the client's host blocked.

use std::{sync::Arc, time::Duration};

use redlock_core::{FailureKind, NodeError};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::{
    MAX_CONNECTIONS, STEP_TIMEOUT,
    backoff::{Backoff, Schedule},
    panicked,
};
use crate::{
    session::Result,
    store::{RecordConnection, RecordStore},
};

pub(super) type Connection = Box<dyn RecordConnection>;

/// How a node treats a server with [unsafe settings](RecordStore::info).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Risks {
    Accept,
    Reject,
}

/// Manages a node's connection attempts.
///
/// Servers may count aborted handshakes against the client's host. MySQL, for example, blocks the
/// host after 100 of them. Attempts therefore run to completion even when they're no longer needed.
pub(super) struct Logins {
    store: Arc<dyn RecordStore>,
    risks: Risks,
    unanswered: Backoff,
    held_against_host: Backoff,
}

impl Logins {
    pub(super) fn new(store: Arc<dyn RecordStore>, risks: Risks) -> Arc<Self> {
        Arc::new(Self {
            store,
            risks,
            unanswered: Backoff::new(UNANSWERED),
            held_against_host: Backoff::new(HELD_AGAINST_HOST),
        })
    }

    /// Opens a connection within [`STEP_TIMEOUT`], or fails immediately while backing off.
    pub(super) async fn open(self: &Arc<Self>) -> Result<Connection> {
        self.unanswered.admit()?;
        self.held_against_host.admit()?;
        let started = Instant::now();
        let (caller, answer) = oneshot::channel();
        tokio::spawn(Arc::clone(self).log_in(started, caller));

        let label = self.store.label();
        match timeout(STEP_TIMEOUT, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(panicked(label)),
            Err(_) => {
                let error = NodeError::timed_out(label, STEP_TIMEOUT);
                self.unanswered.record_failure(started, error.clone());
                self.held_against_host.record_harmless();
                Err(error)
            }
        }
    }

    /// Runs a connection attempt to completion, closing the connection if the caller has given up.
    async fn log_in(
        self: Arc<Self>,
        started: Instant,
        caller: oneshot::Sender<Result<Connection>>,
    ) {
        let Ok(result) = timeout(LONGEST_LOGIN, self.connect()).await else {
            // The caller has already recorded a timeout.
            return;
        };
        // Any response, even an error, shows that attempts are no longer piling up.
        self.unanswered.record_success();
        match &result {
            Ok(_) => self.held_against_host.record_success(),
            Err(error) if self.store.counts_toward_host_block(error) => {
                self.held_against_host
                    .record_failure(started, paused_after(error));
            }
            Err(_) => self.held_against_host.record_harmless(),
        }
        if let Err(Ok(unwanted)) = caller.send(result) {
            let _ = timeout(STEP_TIMEOUT, unwanted.close()).await;
        }
    }

    async fn connect(&self) -> Result<Connection> {
        // Connect first, since that's when the store detects unsafe settings.
        let connection = self.store.connect().await?;
        if self.risks == Risks::Reject
            && let Some((_, risk)) = self.store.info().risks().next()
        {
            connection.close().await;
            let cause = format!("strict mode is enabled and the server {risk}");
            let error = NodeError::new(self.store.label(), FailureKind::Misconfigured);
            return Err(error.with_source(cause));
        }
        Ok(connection)
    }
}

/// Returns the error to report while backing off. It's transient because the underlying problem may
/// have been fixed in the meantime.
fn paused_after(error: &NodeError) -> NodeError {
    let cause = format!("waiting up to 5 minutes to reconnect after this error: {error}");
    NodeError::new(error.label(), FailureKind::Rejected).with_source(cause)
}

/// Waits for one attempt at a time. The delay is constant so that we quickly find a server that has
/// moved to a new address.
const UNANSWERED: Schedule = Schedule {
    failures: MAX_CONNECTIONS,
    pauses: &[STEP_TIMEOUT.as_secs()],
};

/// These errors need an administrator to fix them, and each brings the host closer to being
/// blocked.
const HELD_AGAINST_HOST: Schedule = Schedule {
    failures: 1,
    pauses: &[1, 4, 16, 64, 256, 300],
};

/// Bounds the number of sockets left waiting on an unresponsive server.
const LONGEST_LOGIN: Duration = Duration::from_secs(300);

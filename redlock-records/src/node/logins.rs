//! Opens connections without harm to the server: [`Logins`].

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

/// What a node does with a server that has [risks](RecordStore::info).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Risks {
    Accept,
    Reject,
}

/// The logins of one node.
///
/// A server can hold a login that the client breaks off against the whole host. MySQL blocks the
/// host after 100 of them. So a login runs to its end even if it is no longer needed.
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

    /// Opens a connection within [`STEP_TIMEOUT`]. During a pause, it fails at once.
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

    /// Runs a login to its end, and closes the connection if the caller has given up by then.
    async fn log_in(
        self: Arc<Self>,
        started: Instant,
        caller: oneshot::Sender<Result<Connection>>,
    ) {
        let Ok(result) = timeout(LONGEST_LOGIN, self.connect()).await else {
            // The caller has recorded its timeout long ago.
            return;
        };
        // Even an error shows that logins no longer pile up.
        self.unanswered.record_success();
        match &result {
            Ok(_) => self.held_against_host.record_success(),
            Err(error) if self.store.is_held_against_host(error) => {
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
        // The store finds the risks while it connects.
        let connection = self.store.connect().await?;
        if self.risks == Risks::Reject
            && let Some((_, risk)) = self.store.info().risks().next()
        {
            connection.close().await;
            let cause = format!("the strict setting rejects it, because it {risk}");
            let error = NodeError::new(self.store.label(), FailureKind::Misconfigured);
            return Err(error.with_source(cause));
        }
        Ok(connection)
    }
}

/// The error during a pause. It is not permanent, because the cause may have been repaired since.
fn paused_after(error: &NodeError) -> NodeError {
    let cause = format!("logins pause for up to 5 minutes after this error: {error}");
    NodeError::new(error.label(), FailureKind::Rejected).with_source(cause)
}

/// One login at a time is awaited. The pause does not grow, so a server at a new address is soon
/// found.
const UNANSWERED: Schedule = Schedule {
    failures: MAX_CONNECTIONS,
    pauses: &[STEP_TIMEOUT.as_secs()],
};

/// Only an administrator can end such errors, and each of them brings the host closer to its limit.
const HELD_AGAINST_HOST: Schedule = Schedule {
    failures: 1,
    pauses: &[1, 4, 16, 64, 256, 300],
};

/// Limits the sockets that wait for a server that never answers.
const LONGEST_LOGIN: Duration = Duration::from_secs(300);

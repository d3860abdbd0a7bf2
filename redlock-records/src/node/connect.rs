//! Opens connections without overloading the server or getting the client's host blocked.

use std::{sync::Arc, time::Duration};

use redlock_core::{FailureKind, NodeError};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::{
    MAX_CONNECTIONS, OPERATION_TIMEOUT,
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
pub(super) enum RiskPolicy {
    Accept,
    Reject,
}

/// Manages a node's connection attempts.
///
/// Servers may count aborted handshakes against the client's host. MySQL, for example, blocks the
/// host after 100 of them. Attempts therefore run to completion even when they're no longer needed.
pub(super) struct Connector {
    store: Arc<dyn RecordStore>,
    risk_policy: RiskPolicy,
    timeout_backoff: Backoff,
    host_block_backoff: Backoff,
}

impl Connector {
    pub(super) fn new(store: Arc<dyn RecordStore>, risk_policy: RiskPolicy) -> Arc<Self> {
        Arc::new(Self {
            store,
            risk_policy,
            timeout_backoff: Backoff::new(TIMEOUT_BACKOFF),
            host_block_backoff: Backoff::new(HOST_BLOCK_BACKOFF),
        })
    }

    /// Opens a connection within [`OPERATION_TIMEOUT`], or fails immediately while backing off.
    pub(super) async fn open(self: &Arc<Self>) -> Result<Connection> {
        self.timeout_backoff.admit()?;
        self.host_block_backoff.admit()?;
        let started = Instant::now();
        let (caller, receiver) = oneshot::channel();
        tokio::spawn(Arc::clone(self).run_attempt(started, caller));

        let label = self.store.label();
        match timeout(OPERATION_TIMEOUT, receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(panicked(label)),
            Err(_) => {
                let error = NodeError::timed_out(label, OPERATION_TIMEOUT);
                self.timeout_backoff.record_failure(started, error.clone());
                self.host_block_backoff.record_inconclusive();
                Err(error)
            }
        }
    }

    /// Runs a connection attempt to completion, closing the connection if the caller has given up.
    async fn run_attempt(
        self: Arc<Self>,
        started: Instant,
        caller: oneshot::Sender<Result<Connection>>,
    ) {
        let Ok(result) = timeout(HANDSHAKE_TIMEOUT, self.connect()).await else {
            // The caller has already recorded a timeout.
            return;
        };
        // Any response, even an error, shows that attempts are no longer piling up.
        self.timeout_backoff.record_success();
        match &result {
            Ok(_) => self.host_block_backoff.record_success(),
            Err(error) if self.store.counts_toward_host_block(error) => {
                self.host_block_backoff
                    .record_failure(started, backoff_error(error));
            }
            Err(_) => self.host_block_backoff.record_inconclusive(),
        }
        if let Err(Ok(unused)) = caller.send(result) {
            let _ = timeout(OPERATION_TIMEOUT, unused.close()).await;
        }
    }

    async fn connect(&self) -> Result<Connection> {
        // Connect first, since that's when the store detects unsafe settings.
        let connection = self.store.connect().await?;
        if self.risk_policy == RiskPolicy::Reject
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
fn backoff_error(error: &NodeError) -> NodeError {
    let cause = format!("waiting up to 5 minutes to reconnect after this error: {error}");
    NodeError::new(error.label(), FailureKind::Rejected).with_source(cause)
}

/// Waits for one attempt at a time. The delay is constant so that we quickly find a server that has
/// moved to a new address.
const TIMEOUT_BACKOFF: Schedule = Schedule {
    failure_threshold: MAX_CONNECTIONS,
    delays: &[OPERATION_TIMEOUT.as_secs()],
};

/// These errors need an administrator to fix them, and each brings the host closer to being
/// blocked.
const HOST_BLOCK_BACKOFF: Schedule = Schedule {
    failure_threshold: 1,
    delays: &[1, 4, 16, 64, 256, 300],
};

/// Bounds the number of sockets left waiting on an unresponsive server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(300);

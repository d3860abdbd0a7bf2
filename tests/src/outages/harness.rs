//! The fixture and checks shared by all outage tests.

use std::{error::Error, future::Future, sync::Arc, time::Duration};

use redlock_core::{
    Delivery, FailureKind, LockNode, NodeError, Operation, Request, Resource, Token, Ttl, Vote,
};
use tokio::{runtime::Handle, time};

use super::{BoxError, Outage, OutageReport};
use crate::{backend::BackendServer, server::Proxy};

/// A server that can count the requests it executes, which lets most scenarios run unchanged on
/// every backend.
pub(super) trait InstrumentedServer: Sized {
    /// A substring that the proxy uses to recognize requests that modify a lock.
    const WRITE_MARKER: &str = TOKEN;
    /// The server clock's granularity. An extension may skip its write until the clock advances.
    const CLOCK_RESOLUTION: Duration = Duration::ZERO;

    fn process(&mut self) -> &mut dyn BackendServer;

    /// Returns how many times the server has executed `operation`.
    fn executions(&self, operation: Operation) -> Result<u64, BoxError>;

    /// Returns the names of the held locks.
    fn keys(&self) -> Result<Vec<String>, BoxError>;

    /// Returns the number of connections that nodes have open.
    fn connections(&self) -> Result<usize, BoxError>;

    /// Runs a backend-specific outage scenario.
    async fn run_backend_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), BoxError>;
}

pub(super) struct Harness<S> {
    pub(super) server: S,
    pub(super) proxy: Arc<Proxy>,
    /// The URL that the node connects to.
    pub(super) url: String,
    pub(super) outage: Outage,
    recovery_time: Option<Duration>,
    unknown: u32,
    probes: u64,
}

/// Whether the server is expected to execute a request even though the call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Execution {
    Executed,
    NotExecuted,
}

pub(super) const ACQUIRE: Operation = Operation::Acquire {
    ttl: LONG,
    fence: None,
};
pub(super) const EXTEND: Operation = Operation::Extend { ttl: LONG };
pub(super) const RELEASE: Operation = Operation::Release { notify: false };

/// Sends a request for a resource.
pub(super) async fn send(
    node: &dyn LockNode,
    name: &str,
    operation: Operation,
) -> Result<Vote, NodeError> {
    let resources = Resource::new(name).map_err(invalid)?;
    let token = Token::from_bytes(TOKEN.as_bytes()).map_err(invalid)?;
    Ok(node
        .call(&Request::new(resources, token, operation))
        .await?
        .vote)
}

fn invalid(error: impl Error + Send + Sync + 'static) -> NodeError {
    NodeError::new("the test", FailureKind::Other).with_source(error)
}

impl<S: InstrumentedServer> Harness<S> {
    pub(super) fn new(outage: Outage, mut server: S, proxy: Proxy, url: String) -> Self {
        if outage == Outage::AbsentAtStart {
            server.process().kill();
        }
        Self {
            server,
            proxy: Arc::new(proxy),
            url,
            outage,
            recovery_time: None,
            unknown: 0,
            probes: 0,
        }
    }

    /// Returns the number of acquire requests sent to probe for recovery.
    pub(super) const fn probes(&self) -> u64 {
        self.probes
    }

    /// Makes the node connect and load its scripts.
    pub(super) async fn warm_up(&self, node: &dyn LockNode) -> Result<(), BoxError> {
        for operation in [ACQUIRE, EXTEND, RELEASE] {
            check_granted(node, "r", operation).await?;
        }
        Ok(())
    }

    /// Checks that a request sent during the outage fails and is executed at most once.
    pub(super) async fn check_request_fails(
        &mut self,
        node: &dyn LockNode,
        operation: Operation,
        execution: Execution,
    ) -> Result<(), BoxError> {
        let before = self.server.executions(operation)?;
        let response = with_timeout(send(node, "r", operation)).await?;
        let Err(error) = response else {
            return Err(
                format!("{operation:?} got a response during the outage: {response:?}").into(),
            );
        };
        if execution == Execution::Executed {
            // The server may not execute the request until after the node has timed out.
            until("the request", || {
                Ok(self.server.executions(operation)? > before)
            })
            .await?;
        }
        let count = self.server.executions(operation)? - before;
        ensure(count <= 1, || {
            format!("{operation:?} was executed {count} times")
        })?;
        let delivery = error.delivery();
        ensure(count == 0 || delivery == Delivery::Unknown, || {
            format!("{operation:?} was executed, but its delivery is {delivery:?}")
        })?;
        ensure(execution == Execution::Executed || count == 0, || {
            format!("{operation:?} was executed although it could not reach the server")
        })?;
        self.unknown += u32::from(count == 1);
        Ok(())
    }

    /// Checks that the node grants locks again after the outage, and that releasing them leaves no
    /// keys.
    pub(super) async fn check_recovery(&mut self, node: &dyn LockNode) -> Result<(), BoxError> {
        let start = time::Instant::now();
        let mut last = String::new();
        loop {
            // Use a fresh name for each probe, since the previous one may have left a key.
            self.probes += 1;
            let response =
                with_timeout(send(node, &format!("probe {}", self.probes), ACQUIRE)).await?;
            ensure(start.elapsed() < RECOVERY_TIMEOUT, || {
                format!("no vote within {RECOVERY_TIMEOUT:?}: {last}")
            })?;
            match response {
                Ok(Vote::Granted { .. }) => break,
                other => last = format!("{other:?}"),
            }
            time::sleep(POLL_INTERVAL).await;
        }
        self.recovery_time = Some(start.elapsed());
        for probe in 1..self.probes {
            send_with_retry(node, &format!("probe {probe}"), RELEASE).await?;
        }
        check_granted(node, &format!("probe {}", self.probes), RELEASE).await?;
        let (vote, _) = send_with_retry(node, "r", RELEASE).await?;
        ensure(vote == Vote::granted() || vote == Vote::not_held(), || {
            format!("{vote:?}")
        })?;
        let keys = self.server.keys()?;
        ensure(keys.is_empty(), || {
            format!("keys remain after release: {keys:?}")
        })
    }

    pub(super) async fn report(&self, max: usize) -> Result<OutageReport, BoxError> {
        let mut connections = 0;
        // The proxy may still be closing connections that the node has abandoned.
        let is_within_limit = || {
            connections = self.server.connections()?;
            Ok(connections <= max)
        };
        until(
            &format!("all but {max} connections to close"),
            is_within_limit,
        )
        .await?;
        let recovery_time = self
            .recovery_time
            .ok_or("the scenario never checked for recovery")?;
        Ok(OutageReport {
            outage: self.outage,
            recovery_time,
            connections,
            unknown: self.unknown,
        })
    }

    pub(super) async fn check_no_leaks(&self, tasks: usize) -> Result<(), BoxError> {
        until("the dropped node's tasks to exit", || {
            Ok(self::tasks() <= tasks)
        })
        .await?;
        until("the dropped node's connections to close", || {
            Ok(self.server.connections()? == 0)
        })
        .await?;
        let keys = self.server.keys()?;
        ensure(keys.is_empty(), || format!("leaked keys: {keys:?}"))
    }
}

/// Sends a request and checks that it's granted.
pub(super) async fn check_granted(
    node: &dyn LockNode,
    name: &str,
    operation: Operation,
) -> Result<(), BoxError> {
    let (vote, attempts) = send_with_retry(node, name, operation).await?;
    // If the release was retried, the first attempt may already have deleted the key.
    let granted = vote == Vote::granted() || attempts > 1 && vote == Vote::not_held();
    ensure(granted, || {
        format!("the response to {operation:?} was {vote:?}")
    })
}

/// Sends a request, retrying timeouts in case the machine is slow. Returns the vote and the number
/// of attempts.
async fn send_with_retry(
    node: &dyn LockNode,
    name: &str,
    operation: Operation,
) -> Result<(Vote, u32), BoxError> {
    let start = time::Instant::now();
    let mut attempts = 1;
    loop {
        match send(node, name, operation).await {
            Ok(vote) => return Ok((vote, attempts)),
            Err(error) if error.kind() == FailureKind::TimedOut && start.elapsed() < TIMEOUT => {
                attempts += 1;
                time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the number of live tasks on the current runtime.
pub(super) fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

pub(super) fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), BoxError> {
    if condition {
        Ok(())
    } else {
        Err(message().into())
    }
}

/// Polls `done` until it returns `true`, failing after [`TIMEOUT`].
pub(super) async fn until(
    what: &str,
    mut done: impl FnMut() -> Result<bool, BoxError>,
) -> Result<(), BoxError> {
    let start = time::Instant::now();
    while !done()? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("timed out waiting for {what}")
        })?;
        time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Awaits `call`, failing after [`TIMEOUT`].
pub(super) async fn with_timeout<T>(call: impl Future<Output = T>) -> Result<T, BoxError> {
    let result = time::timeout(TIMEOUT, call).await;
    result.map_err(|_| "a call did not return within a minute".into())
}

const TOKEN: &str = "token-of-the-test";
pub(super) const PASSWORD: &str = "passw0rd";
/// Long enough that no key expires during a test.
const LONG: Ttl = Ttl::MAX;
/// Far longer than a reconnect takes, and far shorter than [`TIMEOUT`].
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

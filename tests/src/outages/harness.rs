//! A server behind a proxy, and the checks that all outage tests share.

use std::{error::Error, future::Future, sync::Arc, time::Duration};

use redlock_core::{
    Delivery, FailureKind, LockNode, NodeError, Operation, Request, Resource, Token, Ttl, Vote,
};
use tokio::{runtime::Handle, time};

use super::{Failed, Outage, OutageReport};
use crate::{backend::BackendServer, server::Proxy};

/// A server whose requests can be counted. All outages but a few are the same for each kind.
pub(super) trait Watched: Sized {
    /// The proxy recognizes the requests that change a lock by this text.
    const IN_EACH_WRITE: &str = TOKEN;
    /// An extension may write nothing until the server's clock has advanced.
    const CLOCK_RESOLUTION: Duration = Duration::ZERO;

    fn process(&mut self) -> &mut dyn BackendServer;

    /// How many such requests the server has executed.
    fn executions(&self, operation: Operation) -> Result<u64, Failed>;

    /// The names of the locks that are held.
    fn keys(&self) -> Result<Vec<String>, Failed>;

    /// How many connections of nodes are open.
    fn connections(&self) -> Result<usize, Failed>;

    /// Runs an outage that depends on the kind of server.
    async fn run_own_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), Failed>;
}

pub(super) struct Harness<S> {
    pub(super) server: S,
    pub(super) proxy: Arc<Proxy>,
    /// The URL for the node.
    pub(super) url: String,
    pub(super) outage: Outage,
    returned: Option<Duration>,
    unknown: u32,
    probes: u64,
}

/// Whether the server executes a request although its call fails.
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

impl<S: Watched> Harness<S> {
    pub(super) fn new(outage: Outage, mut server: S, proxy: Proxy, url: String) -> Self {
        if outage == Outage::AbsentAtStart {
            server.process().kill();
        }
        Self {
            server,
            proxy: Arc::new(proxy),
            url,
            outage,
            returned: None,
            unknown: 0,
            probes: 0,
        }
    }

    /// How many acquires were sent to find out when the node votes again.
    pub(super) const fn probes(&self) -> u64 {
        self.probes
    }

    /// Makes the node connect, and load its scripts.
    pub(super) async fn warm_up(&self, node: &dyn LockNode) -> Result<(), Failed> {
        for operation in [ACQUIRE, EXTEND, RELEASE] {
            expect_granted(node, "r", operation).await?;
        }
        Ok(())
    }

    /// Sends a request during the outage. The call must return an error, and the server must
    /// execute the request at most once.
    pub(super) async fn expect_error(
        &mut self,
        node: &dyn LockNode,
        operation: Operation,
        execution: Execution,
    ) -> Result<(), Failed> {
        let before = self.server.executions(operation)?;
        let answer = in_time(send(node, "r", operation)).await?;
        let Err(error) = answer else {
            return Err(format!("{operation:?} was answered in an outage: {answer:?}").into());
        };
        if execution == Execution::Executed {
            // The server may be slower than the node's timeout.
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

    /// Checks after the outage that the node votes again, and that a release leaves no key.
    pub(super) async fn expect_recovery(&mut self, node: &dyn LockNode) -> Result<(), Failed> {
        let start = time::Instant::now();
        let mut last = String::new();
        loop {
            // A new name for each attempt, because the last one may have left a key.
            self.probes += 1;
            let answer = in_time(send(node, &format!("probe {}", self.probes), ACQUIRE)).await?;
            ensure(start.elapsed() < RECOVERY, || {
                format!("no vote within {RECOVERY:?}: {last}")
            })?;
            match answer {
                Ok(Vote::Granted { .. }) => break,
                other => last = format!("{other:?}"),
            }
            time::sleep(PAUSE).await;
        }
        self.returned = Some(start.elapsed());
        for probe in 1..self.probes {
            send_until_answered(node, &format!("probe {probe}"), RELEASE).await?;
        }
        expect_granted(node, &format!("probe {}", self.probes), RELEASE).await?;
        let (vote, _) = send_until_answered(node, "r", RELEASE).await?;
        ensure(vote == Vote::granted() || vote == Vote::not_held(), || {
            format!("{vote:?}")
        })?;
        let keys = self.server.keys()?;
        ensure(keys.is_empty(), || {
            format!("keys are left after their release: {keys:?}")
        })
    }

    pub(super) async fn report(&self, most: usize) -> Result<OutageReport, Failed> {
        let mut connections = 0;
        // The proxy may still be closing connections that the node has given up.
        let has_few = || {
            connections = self.server.connections()?;
            Ok(connections <= most)
        };
        until(&format!("closing all but {most} connections"), has_few).await?;
        let returned = self.returned.ok_or("the outage has not ended")?;
        Ok(OutageReport {
            outage: self.outage,
            returned,
            connections,
            unknown: self.unknown,
        })
    }

    pub(super) async fn expect_nothing_left(&self, tasks: usize) -> Result<(), Failed> {
        until("the tasks of a dropped node to end", || {
            Ok(self::tasks() <= tasks)
        })
        .await?;
        until("the connections of a dropped node to end", || {
            Ok(self.server.connections()? == 0)
        })
        .await?;
        let keys = self.server.keys()?;
        ensure(keys.is_empty(), || format!("keys are left: {keys:?}"))
    }
}

/// Sends a request that a healthy server grants.
pub(super) async fn expect_granted(
    node: &dyn LockNode,
    name: &str,
    operation: Operation,
) -> Result<(), Failed> {
    let (vote, attempts) = send_until_answered(node, name, operation).await?;
    // If the release was retried, the first attempt may already have deleted the key.
    let granted = vote == Vote::granted() || attempts > 1 && vote == Vote::not_held();
    ensure(granted, || {
        format!("the answer to {operation:?} was {vote:?}")
    })
}

/// Sends a request, and retries after a timeout in case the machine is slow. Returns the vote and
/// the number of attempts.
async fn send_until_answered(
    node: &dyn LockNode,
    name: &str,
    operation: Operation,
) -> Result<(Vote, u32), Failed> {
    let start = time::Instant::now();
    let mut attempts = 1;
    loop {
        match send(node, name, operation).await {
            Ok(vote) => return Ok((vote, attempts)),
            Err(error) if error.kind() == FailureKind::TimedOut && start.elapsed() < TIMEOUT => {
                attempts += 1;
                time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// How many tasks this runtime has.
pub(super) fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

pub(super) fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), Failed> {
    if holds {
        Ok(())
    } else {
        Err(otherwise().into())
    }
}

/// Waits until `done` returns true, even on a slow machine.
pub(super) async fn until(
    what: &str,
    mut done: impl FnMut() -> Result<bool, Failed>,
) -> Result<(), Failed> {
    let start = time::Instant::now();
    while !done()? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("{what} took longer than a minute")
        })?;
        time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Checks that a call returns.
pub(super) async fn in_time<T>(call: impl Future<Output = T>) -> Result<T, Failed> {
    let ended = time::timeout(TIMEOUT, call).await;
    ended.map_err(|_| "a call did not return within a minute".into())
}

const TOKEN: &str = "token-of-the-test";
pub(super) const PASSWORD: &str = "passw0rd";
/// No key expires during the test.
const LONG: Ttl = Ttl::MAX;
/// Far longer than a reconnect takes, and far shorter than [`TIMEOUT`].
const RECOVERY: Duration = Duration::from_secs(20);
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const PAUSE: Duration = Duration::from_millis(5);

//! Tests how a node handles each [`Outage`], using a real server behind a
//! [`Proxy`](crate::server::Proxy).
//!
//! ```ignore
//! async fn connect(url: String) -> Result<Arc<dyn LockNode>, Box<dyn Error + Send + Sync>> {
//!     Ok(Arc::new(MyNode::open(&url)?))
//! }
//!
//! // Generates one test per outage. At most one connection may remain open.
//! redlocks_tests::outage_tests!(connect);
//! ```
//!
//! Each test verifies that:
//!
//! * the server never executes a request twice;
//! * the server never executes a request that the node reported as not executed;
//! * the node [recovers](OutageReport::recovery_time) after the outage;
//! * no keys, connections or tasks are leaked.

mod harness;
#[cfg(feature = "full")]
mod on_kubernetes;
#[cfg(feature = "full")]
mod on_mysql;
mod on_postgres;
mod on_redis;
mod scenarios;

use std::{error::Error, fmt, future::Future, sync::Arc, time::Duration};

use redlock_core::LockNode;

use self::harness::{Harness, InstrumentedServer};
#[cfg(feature = "full")]
use crate::backend::BackendKind;

/// A server or network failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outage {
    /// The server is not running when the node is created.
    AbsentAtStart,
    /// The server is killed and restarted. Redis loses its data.
    Killed,
    /// The server is suspended, then resumes and processes the requests it has received.
    Hung,
    /// New connections are refused, and existing ones are closed.
    Refused,
    /// The connection is closed in the middle of a reply.
    DisconnectMidReply,
    /// Requests are executed, but their replies are lost. Then the connection is closed.
    LostReplies,
    /// Requests are lost, even on new connections.
    LostRequests,
    /// A request arrives after the node has abandoned its connection.
    LateRequest,
    /// Authentication fails until the password is corrected.
    WrongPassword,
    /// The server is a replica that is later promoted.
    Replica,
    /// The server is demoted to a replica, and its address now points to the new master.
    Failover,
    /// A new client connects over a high-latency link, which can take longer than the node timeout.
    HighLatency,
    /// The connection is closed while idle. The next request must still succeed.
    ClosedWhileIdle,
    /// The existing connection stops delivering requests, but new connections work.
    DeadConnection,
    /// Like `DeadConnection`, but the client sends only reads. It cancels each one before the
    /// node's own timeout fires, so the node never sees a timeout.
    DeadConnectionWhileReading,
    /// Redis rejects subscriptions for a while.
    RejectedSubscriptions,
    /// Redis rejects the commands that aren't essential for locking.
    RejectedQueries,
}

impl Outage {
    /// All outages.
    pub const ALL: [Self; 17] = [
        Self::AbsentAtStart,
        Self::Killed,
        Self::Hung,
        Self::Refused,
        Self::DisconnectMidReply,
        Self::LostReplies,
        Self::LostRequests,
        Self::LateRequest,
        Self::WrongPassword,
        Self::Replica,
        Self::Failover,
        Self::HighLatency,
        Self::ClosedWhileIdle,
        Self::DeadConnection,
        Self::DeadConnectionWhileReading,
        Self::RejectedSubscriptions,
        Self::RejectedQueries,
    ];
}

/// How a node reaches PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// Without a pooler.
    #[cfg_attr(not(feature = "full"), expect(dead_code, reason = "`run_on` uses it"))]
    Direct,
    /// Through PgBouncer in transaction mode. The proxy is in front of the pooler.
    ThroughPgBouncer,
}

/// The results of one outage.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct OutageReport {
    /// The outage.
    pub outage: Outage,
    /// The time from the end of the outage until the node next granted a lock.
    pub recovery_time: Duration,
    /// The number of open connections after recovery.
    pub connections: usize,
    /// The number of requests that were executed but got no response.
    pub unknown: u32,
}

impl fmt::Display for OutageReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            outage,
            recovery_time,
            connections,
            unknown,
        } = self;
        write!(
            f,
            "{outage:?}: recovered after {} ms; {connections} connections; {unknown} requests \
             executed without a response",
            recovery_time.as_millis()
        )
    }
}

/// The reason a test failed or couldn't start.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Tests a Redis node against one outage.
///
/// `connect` creates the node from a server URL, which may be unreachable at the time. The node is
/// allowed to keep one connection open.
///
/// The test counts the tasks on the caller's Tokio runtime, so nothing else should use that
/// runtime. Starting a server blocks the calling thread.
///
/// # Errors
///
/// Returns an error if the node misbehaves or the server fails to start.
///
/// # Cancel safety
///
/// Dropping the future shuts down the server and the proxy.
pub async fn run<C, F>(outage: Outage, connect: C) -> Result<OutageReport, BoxError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, BoxError>>,
{
    run_with(on_redis::prepare(outage)?, 1, connect).await
}

/// Like [`run`], but for any backend's default node.
#[cfg(feature = "full")]
pub async fn run_on<C, F>(
    kind: BackendKind,
    outage: Outage,
    connect: C,
) -> Result<OutageReport, BoxError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, BoxError>>,
{
    match kind {
        BackendKind::Redis => run(outage, connect).await,
        BackendKind::Postgres => {
            run_with(on_postgres::prepare(outage, Route::Direct)?, 1, connect).await
        }
        BackendKind::MySql => run_with(on_mysql::prepare(outage)?, 4, connect).await,
        BackendKind::Kubernetes => run_with(on_kubernetes::prepare(outage)?, 8, connect).await,
    }
}

/// Like [`run`], but for a node that connects to PostgreSQL through PgBouncer.
pub async fn run_on_pgbouncer<C, F>(outage: Outage, connect: C) -> Result<OutageReport, BoxError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, BoxError>>,
{
    let harness = on_postgres::prepare(outage, Route::ThroughPgBouncer)?;
    run_with(harness, 1, connect).await
}

async fn run_with<C, F>(
    mut harness: Harness<impl InstrumentedServer>,
    connections: usize,
    connect: C,
) -> Result<OutageReport, BoxError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, BoxError>>,
{
    let outage = harness.outage;
    let tasks = harness::tasks();
    if outage == Outage::HighLatency {
        let node = connect(harness.url.clone()).await?;
        scenarios::first_lock_with_slow_handshake(&harness, node).await?;
        scenarios::first_lock_with_high_latency(&harness, &connect).await?;
    }
    let node = connect(harness.url.clone()).await?;
    scenarios::run(outage, &mut harness, &node).await?;
    let report = harness.report(connections).await?;
    drop(node);
    harness.check_no_leaks(tasks).await?;
    Ok(report)
}

/// Creates a test for each [`Outage`]: `outage_tests!(connect)`.
///
/// `connect` is passed to [`run`](crate::outages::run). The calling crate must enable Tokio's
/// `macros` feature.
#[macro_export]
macro_rules! outage_tests {
    ($connect:expr) => {
        $crate::outage_tests! { @each $connect;
            absent_at_start AbsentAtStart, killed Killed, hung Hung, refused Refused,
            disconnect_mid_reply DisconnectMidReply, lost_replies LostReplies,
            lost_requests LostRequests, late_request LateRequest,
            wrong_password_corrected WrongPassword, replica_promoted Replica, failover Failover,
            high_latency HighLatency, closed_while_idle ClosedWhileIdle, dead_connection DeadConnection,
            dead_connection_while_reading DeadConnectionWhileReading,
            rejected_subscriptions RejectedSubscriptions, rejected_queries RejectedQueries
        }
    };
    (@each $connect:expr; $($name:ident $outage:ident),*) => {
        $(
            #[tokio::test]
            async fn $name() {
                let outage = $crate::outages::Outage::$outage;
                match $crate::outages::run(outage, $connect).await {
                    Ok(report) => println!("{report}"),
                    Err(error) => panic!("{outage:?}: {error}"),
                }
            }
        )*

        #[test]
        fn every_outage_has_a_test() {
            let tested = [$($crate::outages::Outage::$outage),*];
            assert_eq!(tested, $crate::outages::Outage::ALL);
        }
    };
}

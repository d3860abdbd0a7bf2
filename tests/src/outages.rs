//! Tests how a node handles each [`Outage`], using a real server behind a
//! [`Proxy`](crate::server::Proxy).
//!
//! ```ignore
//! async fn connect(url: String) -> Result<Arc<dyn LockNode>, Box<dyn Error + Send + Sync>> {
//!     Ok(Arc::new(MyNode::open(&url)?))
//! }
//!
//! // One test for each outage. The node may have one connection.
//! redlocks_tests::outage_tests!(connect);
//! ```
//!
//! Each test checks that
//!
//! * no request is executed twice, and none is executed if the node reported that it was not;
//! * the node [votes again](OutageReport::returned) after the outage;
//! * no key, no connection and no task is left at the end.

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

use self::harness::{Harness, Watched};
#[cfg(feature = "full")]
use crate::backend::BackendKind;

/// A failure of a server, or of the connection to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outage {
    /// The server is not running when the node is created.
    AbsentAtStart,
    /// The server is killed and restarted. Redis loses its data.
    Killed,
    /// The server is suspended. Later it continues with the requests that it has received.
    Hung,
    /// New connections are refused, and existing ones are closed.
    Refused,
    /// The connection is closed in the middle of a reply.
    CutInReply,
    /// Requests are executed, but their replies are lost. Then the connection is closed.
    LostReplies,
    /// Requests are lost, even on new connections.
    LostRequests,
    /// A request arrives after the node has given up its connection.
    LateRequest,
    /// The password is wrong, and corrected later.
    WrongPassword,
    /// The server is a replica, and promoted later.
    Replica,
    /// The server becomes a replica, and its address leads to the new master.
    Failover,
    /// The server is so far away that connecting takes longer than the default node timeout.
    Distant,
    /// The connection is closed while idle. The next request must still succeed.
    ClosedWhileIdle,
    /// The existing connection stops delivering requests, but new connections work.
    DeadConnection,
    /// The same, for a client that only reads, and that drops its calls before the node's own
    /// timeout.
    DeadConnectionWhileReading,
    /// Redis rejects subscriptions for a while.
    RejectedSubscriptions,
    /// Redis rejects all commands but those that a lock needs.
    RejectedQueries,
}

impl Outage {
    /// All outages.
    pub const ALL: [Self; 17] = [
        Self::AbsentAtStart,
        Self::Killed,
        Self::Hung,
        Self::Refused,
        Self::CutInReply,
        Self::LostReplies,
        Self::LostRequests,
        Self::LateRequest,
        Self::WrongPassword,
        Self::Replica,
        Self::Failover,
        Self::Distant,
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
    /// The time from the end of the outage to the node's next vote.
    pub returned: Duration,
    /// The number of open connections after recovery.
    pub connections: usize,
    /// The number of requests that were executed without an answer.
    pub unknown: u32,
}

impl fmt::Display for OutageReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            outage,
            returned,
            connections,
            unknown,
        } = self;
        write!(
            f,
            "{outage:?}: votes again after {} ms; {connections} connections; {unknown} requests \
             executed without an answer",
            returned.as_millis()
        )
    }
}

/// Why a test has failed, or could not start.
pub type Failed = Box<dyn Error + Send + Sync>;

/// Tests a node for Redis in one outage.
///
/// `connect` creates the node for the server with this URL, which may be unreachable. The node may
/// keep one connection open.
///
/// Nothing else should use the tokio runtime of the caller, because its tasks are counted. The
/// calling thread blocks while a server starts.
///
/// # Errors
///
/// Returns a description of what the node did wrong, or of why the server could not start.
///
/// # Cancel safety
///
/// If the future is dropped, the server and the proxy stop.
pub async fn run<C, F>(outage: Outage, connect: C) -> Result<OutageReport, Failed>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, Failed>>,
{
    run_with(on_redis::prepare(outage)?, 1, connect).await
}

/// As [`run`], for the default node of any store.
#[cfg(feature = "full")]
pub async fn run_on<C, F>(
    kind: BackendKind,
    outage: Outage,
    connect: C,
) -> Result<OutageReport, Failed>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, Failed>>,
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

/// As [`run`], for a node that reaches PostgreSQL through PgBouncer.
pub async fn run_on_pgbouncer<C, F>(outage: Outage, connect: C) -> Result<OutageReport, Failed>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, Failed>>,
{
    let harness = on_postgres::prepare(outage, Route::ThroughPgBouncer)?;
    run_with(harness, 1, connect).await
}

async fn run_with<C, F>(
    mut harness: Harness<impl Watched>,
    connections: usize,
    connect: C,
) -> Result<OutageReport, Failed>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, Failed>>,
{
    let outage = harness.outage;
    let tasks = harness::tasks();
    if outage == Outage::Distant {
        scenarios::first_locks_on_a_distant_server(&harness, &connect).await?;
    }
    let node = connect(harness.url.clone()).await?;
    scenarios::run(outage, &mut harness, &node).await?;
    let report = harness.report(connections).await?;
    drop(node);
    harness.expect_nothing_left(tasks).await?;
    Ok(report)
}

/// Creates a test for each [`Outage`]: `outage_tests!(connect)`.
///
/// `connect` is passed to [`run`](crate::outages::run). Your crate needs `tokio` with the
/// feature `macros`.
#[macro_export]
macro_rules! outage_tests {
    ($connect:expr) => {
        $crate::outage_tests! { @each $connect;
            absent_at_start AbsentAtStart, killed Killed, hung Hung, refused Refused,
            cut_in_the_middle_of_a_reply CutInReply, lost_replies LostReplies,
            lost_requests LostRequests, a_request_that_arrives_late LateRequest,
            a_wrong_password_made_right WrongPassword, a_replica_promoted Replica, failover Failover,
            distant Distant, closed_while_idle ClosedWhileIdle, dead_connection DeadConnection,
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
        fn every_outage_has_its_test() {
            let tested = [$($crate::outages::Outage::$outage),*];
            assert_eq!(tested, $crate::outages::Outage::ALL);
        }
    };
}

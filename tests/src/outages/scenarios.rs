//! The outage scenarios that are common to all backends.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future;
use redlock_core::{LockNode, Operation, Redlock};
use tokio::time::sleep;

use super::{
    BoxError, Outage,
    harness::{
        ACQUIRE, EXTEND, Execution, Harness, InstrumentedServer, POLL_INTERVAL, RELEASE, TIMEOUT,
        check_granted, ensure, send, until, with_timeout,
    },
};

use crate::{
    FLUSH_TIMEOUT,
    server::{Direction, Flow},
};

pub(super) async fn run(
    outage: Outage,
    harness: &mut Harness<impl InstrumentedServer>,
    shared: &Arc<dyn LockNode>,
) -> Result<(), BoxError> {
    let node = &**shared;
    match outage {
        Outage::AbsentAtStart => absent_at_start(harness, node).await,
        Outage::Killed => killed(harness, node).await,
        Outage::Hung => hung(harness, node).await,
        Outage::Refused => refused(harness, node).await,
        Outage::DisconnectMidReply => cut_mid_reply(harness, node).await,
        Outage::LostReplies => lost_replies(harness, node).await,
        Outage::LostRequests => lost_requests(harness, node).await,
        Outage::LateRequest => late_request(harness, node).await,
        Outage::HighLatency => {
            harness.proxy.heal()?;
            harness.check_recovery(node).await
        }
        Outage::ClosedWhileIdle => closed_while_idle(harness, node).await,
        Outage::DeadConnection => dead_connection(harness, node).await,
        Outage::DeadConnectionWhileReading => dead_connection_while_reading(harness, shared).await,
        Outage::WrongPassword
        | Outage::Replica
        | Outage::Failover
        | Outage::RejectedSubscriptions
        | Outage::RejectedQueries => {
            InstrumentedServer::run_backend_outage(outage, harness, node).await
        }
    }
}

async fn absent_at_start(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    check_acquire_fails(node).await?;
    harness.server.process().restart()?;
    harness.check_recovery(node).await
}

async fn killed(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.server.process().kill();
    check_acquire_fails(node).await?;
    harness.server.process().restart()?;
    harness.check_recovery(node).await
}

async fn hung(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    let before = harness.server.executions(ACQUIRE)?;
    harness.server.process().suspend();
    check_acquire_fails(node).await?;
    harness.server.process().resume();
    harness.check_recovery(node).await?;
    let count = harness.server.executions(ACQUIRE)? - before;
    // One acquire was sent during the outage, and the rest are recovery probes.
    let sent = 1 + harness.probes();
    ensure(count <= sent, || {
        format!("{sent} acquires were sent, but {count} were executed")
    })
}

async fn refused(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.proxy.refuse();
    harness.proxy.cut();
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        harness
            .check_request_fails(node, operation, Execution::NotExecuted)
            .await?;
    }
    harness.proxy.heal()?;
    harness.check_recovery(node).await
}

async fn cut_mid_reply<S: InstrumentedServer>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        prepare(harness, node, operation).await?;
        harness
            .proxy
            .on_request_containing(S::WRITE_MARKER, Direction::Replies, Flow::CutAfter(1));
        harness
            .check_request_fails(node, operation, Execution::Executed)
            .await?;
        harness.check_recovery(node).await?;
    }
    Ok(())
}

async fn lost_replies<S: InstrumentedServer>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        prepare(harness, node, operation).await?;
        harness
            .proxy
            .on_request_containing(S::WRITE_MARKER, Direction::Replies, Flow::Drop);
        let lost = harness.proxy.traffic().replies.lost;
        let proxy = Arc::clone(&harness.proxy);
        let reset = async {
            until("a reply to be lost", || {
                Ok(proxy.traffic().replies.lost > lost)
            })
            .await?;
            proxy.cut();
            proxy.heal().map_err(BoxError::from)
        };
        let error = harness.check_request_fails(node, operation, Execution::Executed);
        let (failed, reset) = future::join(error, reset).await;
        reset?;
        failed?;
        harness.check_recovery(node).await?;
    }
    Ok(())
}

async fn lost_requests(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    for new_connections in [false, true] {
        harness.proxy.set(Direction::Requests, Flow::Drop);
        if new_connections {
            harness.proxy.cut();
        }
        harness
            .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
            .await?;
        harness.proxy.heal()?;
        harness.check_recovery(node).await?;
    }
    Ok(())
}

/// Checks that a delayed acquire isn't sent twice. When it finally arrives, it unavoidably leaves a
/// key until that key expires or is released again.
async fn late_request<S: InstrumentedServer>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness
        .proxy
        .on_request_containing(S::WRITE_MARKER, Direction::Requests, Flow::Hold);
    let proxy = Arc::clone(&harness.proxy);
    let strand = async {
        until("the request", || Ok(!proxy.is_armed())).await?;
        proxy.strand();
        proxy.set(Direction::Requests, Flow::Pass);
        Ok::<_, BoxError>(())
    };
    let error = harness.check_request_fails(node, ACQUIRE, Execution::NotExecuted);
    let (failed, stranded) = future::join(error, strand).await;
    stranded?;
    failed?;
    harness.check_recovery(node).await?;

    let before = harness.server.executions(ACQUIRE)?;
    harness.proxy.deliver();
    until("the late request", || {
        Ok(harness.server.executions(ACQUIRE)? > before)
    })
    .await?;
    let keys = harness.server.keys()?;
    ensure(keys == ["r"], || format!("the late request left {keys:?}"))?;
    harness.check_recovery(node).await
}

/// Checks that the time a new node takes to connect doesn't count against the node timeout.
pub(super) async fn first_lock_with_slow_handshake(
    harness: &Harness<impl InstrumentedServer>,
    node: Arc<dyn LockNode>,
) -> Result<(), BoxError> {
    // The whole scenario must fit within a borrowed connection's own response timeout, which
    // defaults to 500 ms.
    let node_timeout = Duration::from_millis(150);
    let handshake_delay = 2 * node_timeout;
    let builder = Redlock::builder().node(node).node_timeout(node_timeout);
    let redlock = builder.build()?;

    let start = Instant::now();
    harness.proxy.set(Direction::Requests, Flow::Hold);
    let resume = async {
        sleep(handshake_delay).await;
        harness.proxy.set(Direction::Requests, Flow::Pass);
    };
    let acquire = async { (redlock.lock("first").try_acquire().await, start.elapsed()) };
    let ((), (result, elapsed)) = future::join(resume, acquire).await;
    match result {
        Ok(Some(guard)) => drop(guard),
        // On a loaded machine, the request itself can use up the whole node timeout.
        Err(_) if elapsed >= handshake_delay + node_timeout => {}
        other => return Err(format!("gave up after only {elapsed:?}: {other:?}").into()),
    }
    with_timeout(redlock.flush(FLUSH_TIMEOUT)).await?;
    Ok(())
}

/// Checks that a new client with default settings can acquire its first lock over a high-latency
/// link.
pub(super) async fn first_lock_with_high_latency<C, F>(
    harness: &Harness<impl InstrumentedServer>,
    connect: &C,
) -> Result<(), BoxError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, BoxError>>,
{
    harness
        .proxy
        .set(Direction::Requests, Flow::Delay(ONE_WAY_LATENCY));
    harness
        .proxy
        .set(Direction::Replies, Flow::Delay(ONE_WAY_LATENCY));
    for waits in [false, true] {
        let start = Instant::now();
        loop {
            let redlock = Redlock::builder()
                .node(connect(harness.url.clone()).await?)
                .build()?;
            let lock = redlock.lock("r");
            let first = match waits {
                true => lock.timeout(TIMEOUT).await.map(Some),
                false => lock.try_acquire().await,
            };
            if let Ok(Some(guard)) = first {
                guard.release().await;
                // The release may have timed out. Its key must be gone before the next step.
                with_timeout(redlock.flush(FLUSH_TIMEOUT)).await?;
                break;
            }
            // The response may be late on a loaded machine. Retry with a new node, so that it has
            // to connect from scratch.
            ensure(start.elapsed() < TIMEOUT, || {
                format!("failed to acquire the first lock: {first:?}")
            })?;
        }
    }
    Ok(())
}

async fn closed_while_idle(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.proxy.cut();
    sleep(IDLE).await;
    check_granted(node, "r", ACQUIRE).await?;
    harness.check_recovery(node).await
}

async fn dead_connection(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    harness.proxy.freeze();
    let start = Instant::now();
    // A node may wait a few seconds before it reconnects, so that new requests do not overtake
    // those on the old connection.
    while let Err(error) = with_timeout(send(node, "r", ACQUIRE)).await? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("the connection was not replaced: {error}")
        })?;
        sleep(POLL_INTERVAL).await;
    }
    harness.proxy.cut();
    harness.check_recovery(node).await
}

/// Checks that a dead connection is replaced even though the node never sees a timeout, because the
/// client cancels each call first.
async fn dead_connection_while_reading(
    harness: &mut Harness<impl InstrumentedServer>,
    node: &Arc<dyn LockNode>,
) -> Result<(), BoxError> {
    harness.warm_up(&**node).await?;
    let redlock = Redlock::builder()
        .node(Arc::clone(node))
        .node_timeout(SHORT_NODE_TIMEOUT)
        .build()?;
    let election = redlock.leader("r");
    harness.proxy.freeze();
    let start = Instant::now();
    let mut failures = 0;
    while let Err(error) = with_timeout(election.current_leader()).await? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("the connection was not replaced: {error}")
        })?;
        failures += 1;
        sleep(POLL_INTERVAL).await;
    }
    ensure(failures > 0, || {
        "a read succeeded on a dead connection".to_owned()
    })?;
    harness.proxy.cut();
    harness.check_recovery(&**node).await
}

/// Puts the key in a state where `operation` will be granted.
async fn prepare<S: InstrumentedServer>(
    harness: &Harness<S>,
    node: &dyn LockNode,
    operation: Operation,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    if operation != ACQUIRE {
        check_granted(node, "r", ACQUIRE).await?;
        sleep(S::CLOCK_RESOLUTION).await;
    }
    Ok(())
}

/// Checks that an acquire fails. Used when the server's command statistics are unavailable.
async fn check_acquire_fails(node: &dyn LockNode) -> Result<(), BoxError> {
    let response = with_timeout(send(node, "r", ACQUIRE)).await?;
    ensure(response.is_err(), || {
        format!("got a response during the outage: {response:?}")
    })
}

/// The one-way latency for [`Outage::HighLatency`].
const ONE_WAY_LATENCY: Duration = Duration::from_millis(30);

/// Shorter than the node's own response timeout.
const SHORT_NODE_TIMEOUT: Duration = Duration::from_millis(50);

/// Long enough for a node to notice that its connection has closed.
const IDLE: Duration = Duration::from_millis(1_200);

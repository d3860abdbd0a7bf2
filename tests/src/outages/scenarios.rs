//! What happens in the outages that are the same for each kind of server.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future;
use redlock_core::{LockNode, Operation, Redlock};
use tokio::time::sleep;

use super::{
    Failed, Outage,
    harness::{
        ACQUIRE, EXTEND, Execution, Harness, PAUSE, RELEASE, TIMEOUT, Watched, ensure,
        expect_granted, in_time, send, until,
    },
};

use crate::{
    FLUSH_TIMEOUT,
    server::{Direction, Flow},
};

pub(super) async fn run(
    outage: Outage,
    harness: &mut Harness<impl Watched>,
    shared: &Arc<dyn LockNode>,
) -> Result<(), Failed> {
    let node = &**shared;
    match outage {
        Outage::AbsentAtStart => absent_at_start(harness, node).await,
        Outage::Killed => killed(harness, node).await,
        Outage::Hung => hung(harness, node).await,
        Outage::Refused => refused(harness, node).await,
        Outage::CutInReply => cut_in_reply(harness, node).await,
        Outage::LostReplies => lost_replies(harness, node).await,
        Outage::LostRequests => lost_requests(harness, node).await,
        Outage::LateRequest => late_request(harness, node).await,
        Outage::Distant => {
            harness.proxy.heal()?;
            harness.expect_recovery(node).await
        }
        Outage::ClosedWhileIdle => closed_while_idle(harness, node).await,
        Outage::DeadConnection => dead_connection(harness, node).await,
        Outage::DeadConnectionWhileReading => dead_connection_while_reading(harness, shared).await,
        Outage::WrongPassword
        | Outage::Replica
        | Outage::Failover
        | Outage::RejectedSubscriptions
        | Outage::RejectedQueries => Watched::run_own_outage(outage, harness, node).await,
    }
}

async fn absent_at_start(
    harness: &mut Harness<impl Watched>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    expect_no_answer(node).await?;
    harness.server.process().restart()?;
    harness.expect_recovery(node).await
}

async fn killed(harness: &mut Harness<impl Watched>, node: &dyn LockNode) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    harness.server.process().kill();
    expect_no_answer(node).await?;
    harness.server.process().restart()?;
    harness.expect_recovery(node).await
}

async fn hung(harness: &mut Harness<impl Watched>, node: &dyn LockNode) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    let before = harness.server.executions(ACQUIRE)?;
    harness.server.process().stop();
    expect_no_answer(node).await?;
    harness.server.process().resume();
    harness.expect_recovery(node).await?;
    let count = harness.server.executions(ACQUIRE)? - before;
    // One acquire was sent during the outage. The others are the probes after it.
    let sent = 1 + harness.probes();
    ensure(count <= sent, || {
        format!("{sent} acquires were sent, and {count} executed")
    })
}

async fn refused(harness: &mut Harness<impl Watched>, node: &dyn LockNode) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    harness.proxy.refuse();
    harness.proxy.cut();
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        harness
            .expect_error(node, operation, Execution::NotExecuted)
            .await?;
    }
    harness.proxy.heal()?;
    harness.expect_recovery(node).await
}

async fn cut_in_reply<S: Watched>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        prepare(harness, node, operation).await?;
        harness.proxy.on_request_containing(
            S::IN_EACH_WRITE,
            Direction::Replies,
            Flow::CutAfter(1),
        );
        harness
            .expect_error(node, operation, Execution::Executed)
            .await?;
        harness.expect_recovery(node).await?;
    }
    Ok(())
}

async fn lost_replies<S: Watched>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    for operation in [ACQUIRE, EXTEND, RELEASE] {
        prepare(harness, node, operation).await?;
        harness
            .proxy
            .on_request_containing(S::IN_EACH_WRITE, Direction::Replies, Flow::Drop);
        let lost = harness.proxy.traffic().replies.lost;
        let proxy = Arc::clone(&harness.proxy);
        let reset = async {
            until("a reply to be lost", || {
                Ok(proxy.traffic().replies.lost > lost)
            })
            .await?;
            proxy.cut();
            proxy.heal().map_err(Failed::from)
        };
        let error = harness.expect_error(node, operation, Execution::Executed);
        let (failed, reset) = future::join(error, reset).await;
        reset?;
        failed?;
        harness.expect_recovery(node).await?;
    }
    Ok(())
}

async fn lost_requests(
    harness: &mut Harness<impl Watched>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    for new_connections in [false, true] {
        harness.proxy.set(Direction::Requests, Flow::Drop);
        if new_connections {
            harness.proxy.cut();
        }
        harness
            .expect_error(node, ACQUIRE, Execution::NotExecuted)
            .await?;
        harness.proxy.heal()?;
        harness.expect_recovery(node).await?;
    }
    Ok(())
}

/// No node can stop a late acquire from leaving a key until it expires or is released again.
/// However, the node must not send the request twice.
async fn late_request<S: Watched>(
    harness: &mut Harness<S>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    harness
        .proxy
        .on_request_containing(S::IN_EACH_WRITE, Direction::Requests, Flow::Hold);
    let proxy = Arc::clone(&harness.proxy);
    let strand = async {
        until("the request", || Ok(!proxy.is_armed())).await?;
        proxy.strand();
        proxy.set(Direction::Requests, Flow::Pass);
        Ok::<_, Failed>(())
    };
    let error = harness.expect_error(node, ACQUIRE, Execution::NotExecuted);
    let (failed, stranded) = future::join(error, strand).await;
    stranded?;
    failed?;
    harness.expect_recovery(node).await?;

    let before = harness.server.executions(ACQUIRE)?;
    harness.proxy.deliver();
    until("the late request", || {
        Ok(harness.server.executions(ACQUIRE)? > before)
    })
    .await?;
    let keys = harness.server.keys()?;
    ensure(keys == ["r"], || {
        format!("the late request has left {keys:?}")
    })?;
    harness.expect_recovery(node).await
}

/// Acquires a program's first lock with the default settings. Connecting takes longer than the node
/// timeout, and must not count towards it.
pub(super) async fn first_locks_on_a_distant_server<C, F>(
    harness: &Harness<impl Watched>,
    connect: &C,
) -> Result<(), Failed>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<Arc<dyn LockNode>, Failed>>,
{
    harness
        .proxy
        .set(Direction::Requests, Flow::Delay(DISTANCE));
    harness.proxy.set(Direction::Replies, Flow::Delay(DISTANCE));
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
                in_time(redlock.flush(FLUSH_TIMEOUT)).await?;
                break;
            }
            // On a busy machine, the answer may be late. Retry with a new node, which has to
            // connect again.
            ensure(start.elapsed() < TIMEOUT, || {
                format!("the first lock: {first:?}")
            })?;
        }
    }
    Ok(())
}

async fn closed_while_idle(
    harness: &mut Harness<impl Watched>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    harness.proxy.cut();
    sleep(IDLE).await;
    expect_granted(node, "r", ACQUIRE).await?;
    harness.expect_recovery(node).await
}

async fn dead_connection(
    harness: &mut Harness<impl Watched>,
    node: &dyn LockNode,
) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    harness.proxy.freeze();
    let start = Instant::now();
    // A node may wait a few seconds before it reconnects, so that new requests do not overtake
    // those on the old connection.
    while let Err(error) = in_time(send(node, "r", ACQUIRE)).await? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("the connection is not replaced: {error}")
        })?;
        sleep(PAUSE).await;
    }
    harness.proxy.cut();
    harness.expect_recovery(node).await
}

/// The redlock drops each call after its node timeout, so the node never sees one of them time out.
async fn dead_connection_while_reading(
    harness: &mut Harness<impl Watched>,
    node: &Arc<dyn LockNode>,
) -> Result<(), Failed> {
    harness.warm_up(&**node).await?;
    let redlock = Redlock::builder()
        .node(Arc::clone(node))
        .node_timeout(SHORT_WAIT)
        .build()?;
    let election = redlock.leader("r");
    harness.proxy.freeze();
    let start = Instant::now();
    let mut failures = 0;
    while let Err(error) = in_time(election.current_leader()).await? {
        ensure(start.elapsed() < TIMEOUT, || {
            format!("the connection is not replaced: {error}")
        })?;
        failures += 1;
        sleep(PAUSE).await;
    }
    ensure(failures > 0, || {
        "a read was answered on a dead connection".to_owned()
    })?;
    harness.proxy.cut();
    harness.expect_recovery(&**node).await
}

/// Sets up the key so that the next request with this operation is granted.
async fn prepare<S: Watched>(
    harness: &Harness<S>,
    node: &dyn LockNode,
    operation: Operation,
) -> Result<(), Failed> {
    harness.warm_up(node).await?;
    if operation != ACQUIRE {
        expect_granted(node, "r", ACQUIRE).await?;
        sleep(S::CLOCK_RESOLUTION).await;
    }
    Ok(())
}

/// Checks that an acquire fails. Used when the server's command statistics are unavailable.
async fn expect_no_answer(node: &dyn LockNode) -> Result<(), Failed> {
    let answer = in_time(send(node, "r", ACQUIRE)).await?;
    ensure(answer.is_err(), || {
        format!("answered in an outage: {answer:?}")
    })
}

/// The latency of the distant server in each direction.
const DISTANCE: Duration = Duration::from_millis(30);

/// Shorter than the time that a node waits for an answer.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// Longer than a node may take to notice that its connection has ended.
const IDLE: Duration = Duration::from_millis(1_200);

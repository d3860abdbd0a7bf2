//! Calls that start on one runtime and continue or end on another.

use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, mpsc},
    thread,
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Either, Shared},
};
use redlock_testkit::{MemoryNode, NodeExt, RequestKind};
use redlocks::{
    Redlock, Renewal,
    node::{Resource, Token, Ttl},
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};

use super::custom_node::CustomNode;
use crate::support::{MS, SECOND, paused_runtime};

/// Two runtimes, and a redlock whose background task runs on the first.
struct TwoRuntimes {
    first: tokio::runtime::Runtime,
    second: tokio::runtime::Runtime,
    nodes: [MemoryNode; 3],
    gate: Arc<Mutex<Option<Gate>>>,
    redlock: Redlock,
}

/// Blocks requests of this kind until the sender is dropped. A timer would not work here, because
/// it stops with its runtime.
type Gate = (RequestKind, Shared<oneshot::Receiver<()>>);

impl TwoRuntimes {
    fn new() -> Self {
        let first = paused_runtime();
        let second = paused_runtime();
        let gate = Arc::<Mutex<Option<Gate>>>::default();
        let (nodes, redlock) = first.block_on(async {
            let nodes = ["a", "b", "c"].map(MemoryNode::named);
            let mut builder = Redlock::builder().ttl(SECOND).node_timeout(50 * MS);
            for (node, label) in nodes.iter().zip(["a", "b", "c"]) {
                let gate = Arc::clone(&gate);
                builder = builder.node(CustomNode::new(
                    label,
                    node.clone(),
                    move |kind, answer| match gate.lock().unwrap().clone() {
                        Some((blocked, gate)) if blocked == kind => gate.then(|_| answer).boxed(),
                        _ => answer,
                    },
                ));
            }
            let redlock = builder.renewal(Renewal::off()).build().unwrap();
            redlock.lock("first").await.unwrap().release().await;
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            (nodes, redlock)
        });
        Self {
            first,
            second,
            nodes,
            gate,
            redlock,
        }
    }

    /// Blocks requests of this kind until the returned sender is dropped.
    fn block(&self, operation: RequestKind) -> oneshot::Sender<()> {
        let (unblock, unblocked) = oneshot::channel();
        *self.gate.lock().unwrap() = Some((operation, unblocked.shared()));
        unblock
    }

    /// Ends the second runtime and drops a call on it. When the background task on the first
    /// runtime has taken over, unblocks the nodes and checks them.
    fn end_second(self, call: Pin<Box<impl Future>>, unblock: oneshot::Sender<()>) {
        let Self {
            first,
            second,
            nodes,
            redlock,
            ..
        } = self;
        drop(second);
        drop(call);
        first.block_on(async {
            yield_now().await;
            drop(unblock);
            let start = Instant::now();
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            assert!(start.elapsed() < 900 * MS, "the keys may have expired");
        });
        let has_key = |node: &MemoryNode| node.keys().iter().any(|key| key.token != other_client());
        assert!(!nodes.iter().any(has_key), "a key is left");
    }
}

fn other_client() -> Token {
    Token::from_bytes(*b"another client").unwrap()
}

fn begin(runtime: &tokio::runtime::Runtime, call: &mut (impl Future + Unpin)) {
    runtime.block_on(async {
        assert!(
            futures::poll!(call).is_pending(),
            "the call has already completed"
        )
    });
}

#[test]
fn a_release_is_finished_in_the_background_when_its_runtime_ends() {
    let setup = TwoRuntimes::new();
    let guard = setup
        .second
        .block_on(setup.redlock.lock("r").into_future())
        .unwrap();
    let unblock = setup.block(RequestKind::Release);
    let mut release = Box::pin(guard.release());
    begin(&setup.second, &mut release);
    setup.end_second(release, unblock);
}

#[test]
fn a_refused_attempt_is_released_in_the_background_when_its_runtime_ends() {
    let setup = TwoRuntimes::new();
    setup.first.block_on(async {
        let resource = Resource::new("r").unwrap();
        let ttl = Ttl::new(60 * SECOND).unwrap();
        for node in &setup.nodes[1..] {
            node.acquire(&resource, &other_client(), ttl).await.unwrap();
        }
    });
    let unblock = setup.block(RequestKind::Release);
    let lock = setup.redlock.lock("r");
    let mut attempt = Box::pin(async move { lock.try_acquire().await });
    begin(&setup.second, &mut attempt);
    assert_eq!(setup.nodes[0].keys().len(), 1, "there is no key to release");
    setup.end_second(attempt, unblock);
}

#[test]
fn a_joined_attempt_continues_when_its_first_runtime_ends() {
    let setup = TwoRuntimes::new();
    let owner = setup.redlock.lock("r").reentrant();
    let mut first_call = Box::pin(owner.acquire());
    let mut second_call = Box::pin(owner.acquire());
    let unblock = setup.block(RequestKind::Acquire);
    begin(&setup.second, &mut first_call);
    begin(&setup.first, &mut second_call);
    drop(setup.second);
    drop(first_call);
    begin(&setup.first, &mut second_call);
    drop(unblock);
    let guard = setup.first.block_on(second_call).unwrap();
    assert_eq!(guard.depth(), 1);
    setup.first.block_on(guard.release()).unwrap();
}

#[test]
fn a_timer_of_an_idle_runtime_wakes_a_task_on_another_runtime() {
    let first = paused_runtime();
    let second = paused_runtime();
    let clock = TokioRuntime::new();
    let mut timer = {
        let _inside = second.enter();
        clock.sleep_until(clock.now().saturating_add(SECOND))
    };
    begin(&second, &mut timer);
    let limit = || tokio::time::sleep(2 * SECOND);
    let first_to_complete =
        first.block_on(async { futures::future::select(timer, Box::pin(limit())).await });
    assert!(
        matches!(first_to_complete, Either::Left(_)),
        "the timer did not wake the task"
    );
}

#[test]
fn the_node_timeout_of_an_ended_runtime_does_not_affect_a_call_without_a_runtime() {
    let setup = TwoRuntimes::new();
    let unblock = setup.block(RequestKind::Acquire);
    let mut first = setup.redlock.lock("r").into_future();
    begin(&setup.second, &mut first);
    drop(unblock);
    let _guard = setup.second.block_on(first).unwrap();
    let _blocked = setup.block(RequestKind::Acquire);
    drop(setup.second);
    assert!(
        setup
            .redlock
            .lock("s")
            .into_future()
            .now_or_never()
            .is_none()
    );
}

/// Runs the clean-up that remains after a runtime shuts down, in virtual time. Reports whether it
/// finished within a minute.
#[derive(Debug)]
struct VirtualExit {
    runtime: TokioRuntime,
    has_ended: mpsc::Sender<bool>,
}

impl VirtualExit {
    fn new() -> (Self, mpsc::Receiver<bool>) {
        let (has_ended, ended) = mpsc::channel();
        let runtime = TokioRuntime::new();
        (Self { runtime, has_ended }, ended)
    }
}

impl Runtime for VirtualExit {
    fn now(&self) -> Moment {
        self.runtime.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.runtime.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.runtime.spawn(task)
    }

    fn finish(&self, task: BoxFuture<'static, ()>) {
        let has_ended = self.has_ended.clone();
        thread::spawn(move || {
            let result = paused_runtime().block_on(async { timeout(60 * SECOND, task).await });
            has_ended.send(result.is_ok()).unwrap();
        });
    }
}

#[test]
fn the_last_release_does_not_wait_forever_for_a_majority() {
    let (exit, ended) = VirtualExit::new();
    let nodes = MemoryNode::cluster(3);
    let tokio = paused_runtime();
    let redlock = Redlock::builder()
        .nodes(nodes.clone())
        .runtime(exit)
        .build()
        .unwrap();
    let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
    nodes[..2].iter().for_each(MemoryNode::hang);
    drop(tokio);
    drop(guard);
    assert!(
        ended.recv().unwrap(),
        "the thread still waits for the nodes that hang"
    );
}

#[test]
fn the_last_release_waits_100_ms_for_slow_nodes() {
    for (delay, keys) in [(95 * MS, 0), (105 * MS, 1)] {
        let (exit, ended) = VirtualExit::new();
        let nodes = MemoryNode::cluster(3);
        let tokio = paused_runtime();
        let slow = CustomNode::new("slow", nodes[2].clone(), move |kind, answer| match kind {
            RequestKind::Release => tokio::time::sleep(delay).then(|()| answer).boxed(),
            _ => answer,
        });
        let builder = Redlock::builder().nodes(nodes[..2].to_vec()).node(slow);
        let redlock = builder.ttl(600 * SECOND).runtime(exit).build().unwrap();
        let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
        assert!(tokio.block_on(redlock.flush(FLUSH_TIMEOUT)));
        drop(tokio);
        drop(guard);
        assert!(ended.recv().unwrap());
        let left: Vec<_> = nodes.iter().map(|node| node.keys().len()).collect();
        assert_eq!(left, [0, 0, keys], "{delay:?}");
    }
}

/// A timer belongs to one runtime. So this fails if concurrent requests share a single timer.
#[test]
fn a_request_times_out_while_the_runtime_of_another_request_stands_still() {
    for running in 0..2 {
        let runtimes = [paused_runtime(), paused_runtime()];
        let node = MemoryNode::named("a");
        node.hang();
        let redlock = Redlock::builder()
            .node(node)
            .node_timeout(100 * MS)
            .build()
            .unwrap();
        let mut attempts = Vec::new();
        for (runtime, name) in runtimes.iter().zip(["first", "second"]) {
            let lock = redlock.lock(name);
            attempts.push(runtime.spawn(async move { lock.try_acquire().await }));
            runtime.block_on(yield_now());
        }
        assert!(!attempts.iter().any(|attempt| attempt.is_finished()));
        let attempt = async { timeout(60 * SECOND, &mut attempts[running]).await };
        let result = runtimes[running]
            .block_on(attempt)
            .expect("it has not timed out")
            .unwrap();
        assert!(
            matches!(result, Err(redlocks::Error::Unavailable(_))),
            "{result:?}"
        );
    }
}

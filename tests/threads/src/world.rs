//! The clients, nodes and checks that all scenarios share.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeSet, HashMap},
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{channel::oneshot, future::join_all};
use redlock_core::{
    Event, EventKind, Fingerprint, Guard, LossSignal, Moment, Observer, Redlock, RedlockBuilder,
    Resource, ResourceSet, Token,
};
use redlock_testkit::{Fault, FaultyNode, MemoryNode, SimRandom};

use crate::{
    runtime::{ThreadedRuntime, is_shut_down, sleep, spawn},
    scheduler::{MAX_JUMPS, MS, below, choose, log, max_jump, now, one_in, preemption_point, tick},
};

pub const TTL: Duration = Duration::from_secs(10);

/// Returns `true` if nothing should expire, time out or fail in this execution.
pub fn is_calm() -> bool {
    !has_long_jumps() && !is_shut_down()
}

/// Detects a lost wakeup. Scenarios only sleep for a few milliseconds, so anything that takes this
/// long was rescued by a fallback timer.
pub fn assert_prompt(what: &str, since: Duration) {
    let elapsed = now() - since;
    assert!(!is_calm() || elapsed < 95 * MS, "{what} took {elapsed:?}");
}

/// One or three in-memory nodes, their clients, and the tasks that use them.
#[derive(Default)]
pub struct World {
    nodes: Vec<MemoryNode>,
    clients: RefCell<Vec<Redlock>>,
    /// Only the clients have clones of this.
    client_runtime: ThreadedRuntime,
    tasks: RefCell<Vec<oneshot::Receiver<()>>>,
    events: Arc<EventChecker>,
    /// Every resource that the nodes have been asked about.
    resources: Arc<Mutex<BTreeSet<Resource>>>,
    holders: RefCell<Vec<(ResourceSet, Token, LossSignal)>>,
    may_lose_keys: Cell<bool>,
}

impl World {
    /// Creates one or two clients with the default settings.
    pub fn new() -> Rc<Self> {
        Self::with_clients(1 + below(2), |builder| builder)
    }

    pub fn with_clients(
        count: u32,
        configure: impl Fn(RedlockBuilder) -> RedlockBuilder,
    ) -> Rc<Self> {
        let mut world = Self::default();
        let latency = choose(&[Latency::None, Latency::Yield, Latency::Millisecond]);
        let node_count = if one_in(4) { 3 } else { 1 };
        let links: Vec<_> = (0..node_count).map(|_| world.add_node(latency)).collect();
        for _ in 0..count {
            let mut builder = Redlock::builder()
                .nodes(links.clone())
                .ttl(TTL)
                .runtime(world.client_runtime.clone())
                .random(SimRandom::new(below(u32::MAX).into()));
            // Clients without observers take different code paths.
            if !one_in(4) {
                builder = builder.observer(Arc::clone(&world.events));
            }
            let client = configure(builder).build().unwrap();
            world.clients.get_mut().push(client);
        }
        Rc::new(world)
    }

    /// Returns a random client.
    pub fn client(&self) -> Redlock {
        choose(&self.clients.borrow())
    }

    /// Spawns a task that uses a random client.
    pub fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(Rc<Self>, Redlock) + 'static) {
        let world = Rc::clone(self);
        let client = self.client();
        let done = spawn(async { task(world, client).await });
        self.tasks.borrow_mut().push(done);
    }

    pub async fn join_tasks(&self) {
        while !self.tasks.borrow().is_empty() {
            join_all(self.tasks.take()).await;
        }
    }

    /// Turns off [`assert_exclusive`](Self::assert_exclusive), for a scenario that deletes keys.
    pub fn allow_lost_keys(&self) {
        self.may_lose_keys.set(true);
    }

    /// Restarts the nodes one after another, after `crash` has brought each one down.
    pub fn restart_nodes(&self, crash: fn(&MemoryNode)) {
        for node in &self.nodes {
            log("restarts a node");
            crash(node);
            tick();
            node.restart();
        }
    }

    /// Asserts that a valid guard has no valid rival, and that a quorum has its keys.
    pub fn assert_exclusive(&self, guard: &Guard) {
        let names = guard.resources();
        let token = guard.token();
        let signal = guard.loss_signal();
        let holder = (names.clone(), token.clone(), signal.clone());
        self.holders.borrow_mut().push(holder);
        // Other threads may add holders while this one is preempted.
        let holders = self.holders.borrow().clone();
        let has_rival = holders.iter().any(|(theirs, other, signal)| {
            other != token && theirs.iter().any(|name| names.contains(name)) && signal.is_valid()
        });
        let has_keys = |node: &&MemoryNode| {
            let expiry = |name| node.key_expiry(name, token).map(Moment::since_origin);
            names.iter().all(|name| expiry(name) > Some(now()))
        };
        let has_quorum = self.nodes.iter().filter(has_keys).count() > self.nodes.len() / 2;
        // A guard that is still valid now was also valid during the reads above.
        if signal.is_valid() && !self.may_lose_keys.get() {
            assert!(!has_rival, "two guards are valid");
            assert!(has_quorum, "a valid guard has no quorum");
        }
    }

    /// Returns `true` if the lock has ended, but observers still count it as held.
    pub fn has_unreported_end(&self, guard: &Guard) -> bool {
        !guard.is_valid() && self.events.is_held(guard.token())
    }

    /// Waits for the tasks, drops the clients, and asserts that nothing is left behind.
    pub async fn finish(&self) {
        self.finish_after(Duration::ZERO).await;
    }

    /// Like [`finish`](Self::finish), but allows time for keys to expire.
    pub async fn finish_after(&self, delay: Duration) {
        self.join_tasks().await;
        for client in self.clients.take() {
            assert!(client.flush(20 * TTL).await, "flush timed out");
        }
        drop(self.holders.take());
        sleep(if has_long_jumps() { 3 * TTL } else { delay }).await;
        // Use up the clock's jumps, so that no thread can still be stalled.
        for _ in 0..MAX_JUMPS + 2 {
            sleep(MS).await;
        }
        self.assert_nodes_are_clean();
        assert!(!self.client_runtime.has_clones(), "a client was leaked");
        self.events.assert_balanced();
    }

    fn assert_nodes_are_clean(&self) {
        let with_keys = self.nodes.iter().filter(|node| !node.keys().is_empty());
        if is_shut_down() {
            // An exiting process only releases keys, and doesn't wait for a slow minority.
            let minority = self.nodes.len() / 2;
            assert!(with_keys.count() <= minority, "a key was leaked");
            return;
        }
        assert_eq!(with_keys.count(), 0, "a key was leaked");
        let resources = self.resources.lock().unwrap().clone();
        for node in &self.nodes {
            for name in &resources {
                let has_ticket = !node.queue(name).is_empty() || node.reservation(name).is_some();
                assert!(!has_ticket, "a ticket was leaked");
                let subscriptions = node.subscription_count(name);
                assert_eq!(subscriptions, 0, "a subscription was leaked");
            }
        }
    }

    fn add_node(&mut self, latency: Latency) -> FaultyNode<MemoryNode> {
        let label = format!("node{}", self.nodes.len());
        let runtime = Arc::new(ThreadedRuntime::default());
        let node = MemoryNode::new(label.clone(), runtime.clone());
        self.nodes.push(node.clone());
        let link = FaultyNode::with_runtime(node, runtime);
        let resources = Arc::clone(&self.resources);
        link.set_rule(move |kind, resource| {
            log(format!("sends {kind:?} for {resource} to {label}"));
            resources.lock().unwrap().insert(resource.clone());
            latency.fault()
        });
        link
    }
}

fn has_long_jumps() -> bool {
    max_jump() >= TTL
}

#[derive(Clone, Copy)]
enum Latency {
    None,
    Yield,
    Millisecond,
}

impl Latency {
    fn fault(self) -> Fault {
        match self {
            Self::Yield if one_in(2) => Fault::DelayRequest(Duration::ZERO),
            Self::Yield => Fault::DelayReply(Duration::ZERO),
            // `Runtime::finish` can't advance the clock.
            Self::Millisecond if !is_shut_down() => Fault::DelayReply(MS),
            Self::Millisecond | Self::None => Fault::None,
        }
    }
}

/// Checks that the events that drive gauges come in pairs.
#[derive(Debug, Default)]
struct EventChecker(Mutex<Gauges>);

#[derive(Debug, Default)]
struct Gauges {
    waiters: i64,
    /// Whether each lock that was acquired is still held.
    is_held: HashMap<Option<Fingerprint>, bool>,
}

impl EventChecker {
    fn is_held(&self, token: &Token) -> bool {
        let gauges = self.0.lock().unwrap();
        gauges.is_held.get(&Some(token.fingerprint())) == Some(&true)
    }

    fn assert_balanced(&self) {
        let gauges = self.0.lock().unwrap();
        assert_eq!(gauges.waiters, 0, "a wait's end was never reported");
        let is_any_held = gauges.is_held.values().any(|is_held| *is_held);
        assert!(!is_any_held, "a lock's end was never reported");
    }
}

impl Observer for EventChecker {
    fn event(&self, event: &Event<'_>) {
        preemption_point();
        let mut gauges = self.0.lock().unwrap();
        match event.kind {
            EventKind::Acquired { .. } => _ = gauges.is_held.insert(event.token, true),
            EventKind::Lost { .. } | EventKind::Released { .. } | EventKind::Detached { .. } => {
                let was_held = gauges.is_held.insert(event.token, false);
                assert_eq!(was_held, Some(true), "a lock ended without being held");
            }
            EventKind::WaitStarted { .. } => gauges.waiters += 1,
            EventKind::WaitFinished { .. } => gauges.waiters -= 1,
            _ => {}
        }
    }
}

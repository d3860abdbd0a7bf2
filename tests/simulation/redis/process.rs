//! The clients. Each host runs one process after another, whose tasks wait for locks, hold them and
//! sit idle.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use redlock_core::{Guard, Lock, LockNode, Moment, NoRuntime, Observer, Redlock, Runtime, Warning};
use redlock_redis::{Node, SharedConnector};
use redlock_testkit::SimRandom;
use tokio::time::{sleep, timeout};

use super::{
    history::Condition,
    network::{FakeConnection, Link},
    world::{SharedWorld, Topology},
};
use crate::harness::{Kind, MS, SECOND, index, up_to};

pub(super) const HOSTS: usize = 4;

/// The locks that the processes compete for, each with its names.
type Choices = &'static [&'static [&'static str]];

/// Draws the locks of a run. The fewer there are, the likelier a rival is waiting for each.
pub(super) fn draw_choices(world: &SharedWorld) -> Choices {
    // The first two are on other masters of a cluster.
    const ALL: Choices = &[&["{b}"], &["{c}"], &["{a}1"], &["{a}1", "{a}2"], &["{a}2"]];
    let first = match world.topology {
        Topology::Cluster => 0,
        _ => 2,
    };
    let random = world.random();
    if random.chance(0.5) {
        return &ALL[first..];
    }
    let only = first + index(random, ALL.len() - first);
    &ALL[only..=only]
}

/// Runs processes until the faults have ended at `calm_at`, and checks that the last one can still
/// acquire a lock.
pub(super) async fn run_host(
    world: SharedWorld,
    index: usize,
    choices: Choices,
    calm_at: Duration,
) {
    let host = Host { world, index };
    let processes = async {
        loop {
            let process = Process::start(&host, choices);
            let tasks = (0..process.tasks).map(|_| process.run_task(calm_at));
            tokio::select! {
                biased;
                _ = join_all(tasks) => {}
                () = process.watch_for_pauses() => {}
            }
            if host.world.now() >= calm_at {
                return process.check_progress().await;
            }
        }
    };
    host.unless_frozen(processes).await;
}

/// The runtime and observer of a host's processes.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) world: SharedWorld,
    pub(super) index: usize,
}

struct Process {
    id: usize,
    world: SharedWorld,
    redlock: Redlock,
    nodes: Vec<Node<FakeConnection>>,
    ttl: Duration,
    tasks: u32,
    choices: Choices,
}

impl Process {
    fn start(host: &Host, choices: Choices) -> Self {
        let world = host.world.clone();
        let random = world.random();
        let tasks = 1 + u32::from(random.chance(0.3));
        let id = world.lock().add_process(host.index, tasks);
        let allows_eviction = random.chance(0.3);
        let node = |server| {
            let max_latency = if random.chance(0.2) { 30 } else { 3 };
            let link: SharedConnector<_> = Arc::new(Link {
                world: world.clone(),
                host: host.index,
                process: id,
                server,
                latency: up_to(random, max_latency) * MS,
            });
            let node = Node::new(link).unwrap();
            // Without this, a client that connects while `INFO` is denied acquires nothing.
            match allows_eviction {
                true => node.allow_eviction(),
                false => node,
            }
        };
        let nodes: Vec<_> = (0..world.topology.nodes()).map(node).collect();
        let ttl = [2, 10, 60][index(random, 3)] * SECOND;
        let builder = Redlock::builder()
            .nodes(nodes.clone())
            .ttl(ttl)
            .runtime(host.clone())
            .observer(host.clone())
            .random(SimRandom::new(random.next_u64()));
        Self {
            id,
            redlock: builder.build().unwrap(),
            world,
            nodes,
            ttl,
            tasks,
            choices,
        }
    }

    async fn run_task(&self, calm_at: Duration) {
        let random = self.world.random();
        let until_calm = |max: Duration| {
            let remaining = calm_at.saturating_sub(self.world.now());
            random.between(Duration::ZERO, max).min(remaining + SECOND)
        };
        for _ in 0..up_to(random, 4) {
            if let Some(guard) = self.acquire(until_calm(5 * SECOND)).await {
                let max = [SECOND, 4 * SECOND, 20 * SECOND][index(random, 3)];
                self.hold(guard, until_calm(max)).await;
            }
            if self.world.now() >= calm_at {
                return;
            }
            if random.chance(0.3) {
                sleep(until_calm(4 * SECOND)).await;
            }
        }
    }

    /// Waits for a random lock, either in its queue or by trying repeatedly.
    async fn acquire(&self, max_wait: Duration) -> Option<Guard> {
        let random = self.world.random();
        let names = self.choices[index(random, self.choices.len())];
        let lock = || -> Lock { self.redlock.lock_all(names.iter().copied()) };
        if random.chance(0.5) {
            return lock().timeout(max_wait).await.ok();
        }
        let deadline = self.world.now() + max_wait;
        let interval = random.between(50 * MS, 300 * MS);
        while self.world.now() < deadline {
            if let Ok(Some(guard)) = lock().try_acquire().await {
                return Some(guard);
            }
            sleep(interval).await;
        }
        None
    }

    async fn hold(&self, guard: Guard, duration: Duration) {
        let hold = self.world.lock().on_acquired(self.id, &guard, self.ttl);
        if let Ok(reason) = timeout(duration, guard.lost()).await {
            return self.world.lock().on_lost(hold, reason);
        }
        self.world.lock().on_finished(hold, &guard);
        let release = guard.release().await;
        self.world.lock().on_released(hold, &release);
    }

    async fn watch_for_pauses(&self) {
        loop {
            sleep(400 * MS).await;
            if self.nodes.iter().any(|node| node.info().pause().is_some()) {
                self.world.lock().on_pause(self.id);
            }
        }
    }

    async fn check_progress(&self) {
        // A refusal for an unreadable eviction policy stands for up to a second.
        sleep(SECOND).await;
        let lock = self.redlock.lock(format!("process {}", self.id));
        match lock.timeout(15 * SECOND).await {
            Ok(guard) => drop(guard.release().await),
            Err(error) => self.world.lock().fail(Kind::NoProgress, error),
        }
    }
}

impl Host {
    /// Polls `future`, except while the host is frozen.
    async fn unless_frozen<T>(&self, future: impl Future<Output = T>) -> T {
        let frozen = Condition::Frozen(self.index);
        let mut future = pin!(future);
        loop {
            self.world.wait_out(&[frozen]).await;
            let until_frozen = poll_fn(|context| {
                if self.world.lock().history.has(frozen, self.world.now()) {
                    return Poll::Ready(None);
                }
                future.as_mut().poll(context).map(Some)
            });
            if let Some(output) = until_frozen.await {
                return output;
            }
        }
    }
}

impl Runtime for Host {
    fn now(&self) -> Moment {
        Moment::from_duration(self.world.now())
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.world.sleep_until(deadline.since_origin()).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        let host = self.clone();
        tokio::spawn(async move { host.unless_frozen(task).await });
        Ok(())
    }

    fn wall_clock(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + self.world.now()
    }

    fn process_name(&self) -> String {
        format!("host/{}", self.index)
    }
}

impl Observer for Host {
    fn warning(&self, warning: &Warning) {
        if let Warning::Restart { .. } = warning {
            self.world.lock().on_restart_warning(self.index);
        }
    }
}

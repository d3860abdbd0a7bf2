//! Implements a thread-based `Runtime` for applications that don't use an async runtime.
//!
//! `cargo run --example custom_runtime --features executor`

use std::{
    error::Error,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use futures::{FutureExt, channel::oneshot, executor::block_on, future::BoxFuture};
use redlocks::testkit::MemoryNode;
use redlocks::{
    Redlock,
    runtime::{Moment, NoRuntime, Runtime},
};

/// A runtime with one thread for all timers, and one thread for each spawned task.
#[derive(Debug)]
struct ThreadRuntime {
    origin: Instant,
    timers: Sender<Timer>,
}

/// A deadline, and the channel that wakes the sleeping task.
type Timer = (Instant, oneshot::Sender<()>);

impl ThreadRuntime {
    fn start() -> Arc<Self> {
        let (timers, receiver) = channel();
        thread::spawn(move || run_timers(&receiver));
        Arc::new(Self {
            origin: Instant::now(),
            timers,
        })
    }
}

impl Runtime for ThreadRuntime {
    fn now(&self) -> Moment {
        Moment::from_duration(self.origin.elapsed())
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        let (wake, woken) = oneshot::channel();
        match self.origin.checked_add(deadline.since_origin()) {
            // This cannot fail, because the timer thread runs until `timers` is dropped.
            Some(at) => drop(self.timers.send((at, wake))),
            // The deadline is too far away for `Instant`, so sleep forever.
            None => return std::future::pending().boxed(),
        }
        woken.map(drop).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        thread::Builder::new()
            .spawn(|| block_on(task))
            .map(drop)
            .map_err(|_| NoRuntime)
    }
}

fn run_timers(receiver: &Receiver<Timer>) {
    let mut timers: Vec<Timer> = Vec::new();
    loop {
        let now = Instant::now();
        for (_, wake) in timers.extract_if(.., |(at, wake)| *at <= now || wake.is_canceled()) {
            // This fails if the sleep was cancelled.
            let _ = wake.send(());
        }
        let next = timers.iter().map(|(at, _)| at.duration_since(now)).min();
        match receiver.recv_timeout(next.unwrap_or(Duration::from_secs(3600))) {
            Ok(timer) => timers.push(timer),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = ThreadRuntime::start();
    let node = |label| MemoryNode::new(label, Arc::<ThreadRuntime>::clone(&runtime));
    let nodes = ["a", "b", "c"].map(node);
    let ttl = Duration::from_secs(1);
    let builder = Redlock::builder().nodes(nodes.clone()).ttl(ttl);
    let redlock = builder.runtime(runtime).build()?;
    block_on(async {
        let guard = redlock.lock("lock:order:42").await?;
        thread::sleep(2 * ttl);
        println!("held for twice its TTL: {}", guard.is_valid());
        println!("{}", guard.release().await);

        let guard = redlock.lock("lock:order:43").await?;
        // Crash every node before restarting any, or renewal could restore the key in between.
        nodes.iter().for_each(MemoryNode::crash_with_data_loss);
        nodes.iter().for_each(MemoryNode::restart);
        println!("lost: {}", guard.lost().await);
        Ok(())
    })
}

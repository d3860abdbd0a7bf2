//! Locks random accounts at a fixed rate, and suspends the servers once along the way.

use std::{
    collections::BTreeSet,
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use futures::future::join_all;
use redlocks::{Guard, Redlock};
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{Failure, backend::Backend, worker::runtime};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Workload {
    /// Four clients lock two accounts per call with `lock_all`.
    LockAll,
    /// Four clients lock two accounts per call, one after the other in sorted order.
    Sorted,
    /// Like `lock-all`, but a Tokio semaphore limits each client to 32 concurrent calls.
    Limited,
    /// Thirty-two clients lock one account per call.
    Single,
}

impl Workload {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::LockAll => "`lock_all`",
            Self::Sorted => "Two locks in sorted order",
            Self::Limited => "`lock_all`, 32 calls at a time",
            Self::Single => "One lock, 32 clients",
        }
    }

    const fn clients(self) -> usize {
        match self {
            Self::Single => 32,
            Self::LockAll | Self::Sorted | Self::Limited => 4,
        }
    }

    const fn accounts_per_call(self) -> usize {
        match self {
            Self::Single => 1,
            Self::LockAll | Self::Sorted | Self::Limited => 2,
        }
    }

    const fn max_concurrent_calls(self) -> usize {
        match self {
            Self::Limited => 32,
            Self::LockAll | Self::Sorted | Self::Single => Semaphore::MAX_PERMITS,
        }
    }
}

/// An open-loop load: calls arrive on schedule whether or not earlier ones have completed.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) workload: Workload,
    /// Calls per second, across all clients.
    pub(super) rate: u32,
    /// How long the load continues after the stall.
    pub(super) seconds: u32,
}

/// The results of one run.
pub(super) struct Timeline {
    /// The number of grants in the last second before the stall.
    pub(super) before: u32,
    /// The number of grants in each second after the stall.
    pub(super) after: Vec<u32>,
    /// The number of calls that timed out or returned another error.
    pub(super) failures: u32,
}

impl Load {
    pub(super) fn run(self, backend: Backend, threads: NonZeroUsize) -> Result<Timeline, Failure> {
        runtime(threads)?.block_on(async {
            let service = Service::connect(&backend.urls(), self.workload).await?;
            // Calls arrive from another thread, so that a busy runtime can't slow them down.
            spawn_blocking(move || self.send_calls(&Arc::new(service), backend)).await?
        })
    }

    fn send_calls(self, service: &Arc<Service>, mut backend: Backend) -> Result<Timeline, Failure> {
        let runtime = Handle::current();
        let mut next_arrival = Instant::now();
        let mut send_for = |seconds: u32| -> Vec<u32> {
            let send_for_one_second = |_| {
                for _ in 0..self.rate {
                    next_arrival += Duration::from_secs(1) / self.rate;
                    thread::sleep(next_arrival.saturating_duration_since(Instant::now()));
                    runtime.spawn(Arc::clone(service).handle_call());
                }
                service.grants.swap(0, Relaxed)
            };
            (0..seconds).map(send_for_one_second).collect()
        };

        send_for(WARM_UP_SECONDS);
        let before = send_for(1)[0];
        backend.suspend();
        send_for(STALL_SECONDS);
        backend.resume();
        let after = send_for(self.seconds);

        if service.had_two_holders.load(Relaxed) {
            return Err("an account had two holders".into());
        }
        Ok(Timeline {
            before,
            after,
            failures: service.failures.load(Relaxed),
        })
    }
}

/// The clients, and the counters that their calls update.
struct Service {
    workload: Workload,
    clients: Vec<(Redlock, Semaphore)>,
    is_held: [AtomicBool; ACCOUNTS],
    had_two_holders: AtomicBool,
    grants: AtomicU32,
    failures: AtomicU32,
}

impl Service {
    async fn connect(urls: &[String], workload: Workload) -> Result<Self, Failure> {
        let mut clients = Vec::new();
        for _ in 0..workload.clients() {
            let redlock = redlocks::open(urls)?;
            redlock.check().await?;
            clients.push((redlock, Semaphore::new(workload.max_concurrent_calls())));
        }
        Ok(Self {
            workload,
            clients,
            is_held: [const { AtomicBool::new(false) }; ACCOUNTS],
            had_two_holders: AtomicBool::new(false),
            grants: AtomicU32::new(0),
            failures: AtomicU32::new(0),
        })
    }

    async fn handle_call(self: Arc<Self>) {
        if self.try_handle_call().await.is_err() {
            self.failures.fetch_add(1, Relaxed);
        }
    }

    async fn try_handle_call(&self) -> Result<(), Failure> {
        let (redlock, limit) = &self.clients[rand::random_range(0..self.clients.len())];
        let accounts: BTreeSet<_> = (0..self.workload.accounts_per_call())
            .map(|_| rand::random_range(0..ACCOUNTS))
            .collect();
        let _permit = timeout(TIMEOUT, limit.acquire()).await??;
        let guards = self.lock(redlock, &accounts).await?;
        self.grants.fetch_add(1, Relaxed);
        for &account in &accounts {
            let was_held = self.is_held[account].swap(true, Relaxed);
            self.had_two_holders.fetch_or(was_held, Relaxed);
        }
        sleep(HOLD.mul_f64(rand::random_range(0.5..1.5))).await;
        for &account in &accounts {
            self.is_held[account].store(false, Relaxed);
        }
        join_all(guards.into_iter().map(Guard::release)).await;
        Ok(())
    }

    async fn lock(
        &self,
        redlock: &Redlock,
        accounts: &BTreeSet<usize>,
    ) -> Result<Vec<Guard>, redlocks::Error> {
        let names = accounts.iter().map(|account| format!("account:{account}"));
        let locks = match self.workload {
            Workload::LockAll | Workload::Limited => vec![redlock.lock_all(names)],
            Workload::Sorted | Workload::Single => names.map(|name| redlock.lock(name)).collect(),
        };
        let mut guards = Vec::new();
        for lock in locks {
            guards.push(lock.timeout(TIMEOUT).await?);
        }
        Ok(guards)
    }
}

pub(super) const ACCOUNTS: usize = 100;
/// The mean hold time.
pub(super) const HOLD: Duration = Duration::from_millis(5);
pub(super) const STALL_SECONDS: u32 = 2;
const WARM_UP_SECONDS: u32 = 1;
const TIMEOUT: Duration = Duration::from_secs(5);

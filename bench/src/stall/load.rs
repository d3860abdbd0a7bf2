//! Locks random accounts at a fixed rate, and suspends the servers once along the way.

use std::{
    collections::BTreeSet,
    num::NonZeroUsize,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use futures::future::join_all;
use redlocks::{Guard, Lock, Redlock};
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    Failure,
    backend::{self, Backend},
    series::Series,
    worker::runtime,
};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Workload {
    /// Locks two accounts per call with `lock_all`.
    LockAll,
    /// Locks two accounts per call, one after the other in sorted order.
    Sorted,
    /// Like `lock-all`, but a Tokio semaphore in each client limits its concurrent calls.
    Limited,
    /// Tries to lock two accounts per call, and sleeps for a random time after each refusal.
    RetryLoop,
    /// Locks one account per call.
    Single,
}

impl Workload {
    pub(super) const fn default_clients(self) -> u32 {
        match self {
            Self::Single => 32,
            Self::LockAll | Self::Sorted | Self::Limited | Self::RetryLoop => 4,
        }
    }

    const fn accounts_per_call(self) -> usize {
        match self {
            Self::Single => 1,
            Self::LockAll | Self::Sorted | Self::Limited | Self::RetryLoop => 2,
        }
    }
}

/// An open-loop load: calls arrive on schedule whether or not earlier ones have completed.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) workload: Workload,
    /// Calls per second, across all clients.
    pub(super) rate: u32,
    pub(super) clients: u32,
    /// The number of concurrent calls in [`Workload::Limited`], across all clients.
    pub(super) limit: u32,
    /// How long the load continues after the stall.
    pub(super) seconds: u32,
}

/// The results of one run.
pub(super) struct Timeline {
    /// The number of grants in the last second before the stall.
    pub(super) before: u32,
    /// The acquisition latencies of the calls that were granted in that second, in milliseconds.
    pub(super) waits_before: Series,
    /// The number of grants in each second after the stall.
    pub(super) after: Vec<u32>,
    /// The number of calls that timed out or returned another error.
    pub(super) failures: u32,
}

impl Load {
    pub(super) fn name(self) -> String {
        match self.workload {
            Workload::LockAll => "`lock_all`".to_owned(),
            Workload::Sorted => "Two locks in sorted order".to_owned(),
            Workload::Limited => format!("`lock_all`, {} per client", self.calls_per_client()),
            Workload::RetryLoop => "Retry loop".to_owned(),
            Workload::Single => "One lock".to_owned(),
        }
    }

    /// Returns how many calls each client may run concurrently.
    fn calls_per_client(self) -> usize {
        match self.workload {
            Workload::Limited => self.limit.div_ceil(self.clients) as usize,
            _ => Semaphore::MAX_PERMITS,
        }
    }

    pub(super) fn run(self, backend: Backend, threads: NonZeroUsize) -> Result<Timeline, Failure> {
        runtime(threads)?.block_on(async {
            let service = Service::connect(&backend.urls(), self).await?;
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
        service.waits().clear();
        let before = send_for(1)[0];
        let millis = |wait: Duration| wait.as_secs_f64() * 1e3;
        let waits_before = service.waits().drain(..).map(millis).collect();
        backend.suspend();
        send_for(STALL_SECONDS);
        backend.resume();
        let after = send_for(self.seconds);

        if service.had_two_holders.load(Relaxed) {
            return Err("an account had two holders".into());
        }
        Ok(Timeline {
            before,
            waits_before,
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
    /// The acquisition latency of each granted call.
    waits: Mutex<Vec<Duration>>,
    failures: AtomicU32,
}

impl Service {
    async fn connect(urls: &[String], load: Load) -> Result<Self, Failure> {
        let mut clients = Vec::new();
        for _ in 0..load.clients {
            let redlock = backend::connect(urls).await?;
            clients.push((redlock, Semaphore::new(load.calls_per_client())));
        }
        Ok(Self {
            workload: load.workload,
            clients,
            is_held: [const { AtomicBool::new(false) }; ACCOUNTS],
            had_two_holders: AtomicBool::new(false),
            grants: AtomicU32::new(0),
            waits: Mutex::default(),
            failures: AtomicU32::new(0),
        })
    }

    fn waits(&self) -> MutexGuard<'_, Vec<Duration>> {
        self.waits.lock().unwrap_or_else(PoisonError::into_inner)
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
        let started = Instant::now();
        let _permit = timeout(TIMEOUT, limit.acquire()).await??;
        let guards = self.lock(redlock, &accounts).await?;
        self.grants.fetch_add(1, Relaxed);
        self.waits().push(started.elapsed());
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
    ) -> Result<Vec<Guard>, Failure> {
        let names = accounts.iter().map(|account| format!("account:{account}"));
        let locks = match self.workload {
            Workload::LockAll | Workload::Limited => vec![redlock.lock_all(names)],
            Workload::Sorted | Workload::Single => names.map(|name| redlock.lock(name)).collect(),
            Workload::RetryLoop => {
                let guard = timeout(TIMEOUT, retry_loop(redlock.lock_all(names))).await??;
                return Ok(vec![guard]);
            }
        };
        let mut guards = Vec::new();
        for lock in locks {
            guards.push(lock.timeout(TIMEOUT).await?);
        }
        Ok(guards)
    }
}

/// Waits as most other Redlock libraries do, without a queue or notifications.
async fn retry_loop(lock: Lock) -> Result<Guard, redlocks::Error> {
    loop {
        match lock.try_acquire().await {
            Ok(Some(guard)) => return Ok(guard),
            Err(error) if !error.is_transient() => return Err(error),
            Ok(None) | Err(_) => sleep(MAX_RETRY_DELAY.mul_f64(rand::random())).await,
        }
    }
}

pub(super) const ACCOUNTS: usize = 100;
/// The mean hold time.
pub(super) const HOLD: Duration = Duration::from_millis(5);
pub(super) const STALL_SECONDS: u32 = 2;
const WARM_UP_SECONDS: u32 = 1;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The default of `rslock`.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);

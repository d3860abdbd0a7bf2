//! Floods a semaphore with `try_acquire` calls, while the same clients also use unrelated locks.

use std::{
    collections::HashMap,
    future::pending,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use redlocks::{Guard, Redlock};
use tokio::{
    task::{self, JoinSet},
    time::{Instant, sleep, sleep_until},
};

use super::CLIENTS;
use crate::Failure;

/// An open-loop load: tries arrive on schedule whether or not earlier ones have completed.
#[derive(Clone, Copy)]
pub(super) struct FloodLoad {
    pub(super) permits: usize,
    /// Tries per second, across all clients.
    pub(super) rate: u32,
    pub(super) seconds: u32,
    /// The mean hold time, or `None` to hold permits until the end of the run.
    pub(super) hold: Option<Duration>,
}

impl FloodLoad {
    pub(super) const fn tries(self) -> u32 {
        self.rate * self.seconds
    }
}

/// What had happened by the end of a run.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) granted: usize,
    /// The latency of each refusal, measured from its scheduled arrival time.
    pub(super) refusals: Vec<Duration>,
    pub(super) errors: usize,
    pub(super) lost_permits: usize,
    pub(super) lost_locks: usize,
    pub(super) unrelated_errors: usize,
    /// The highest number of permits that were valid at the same time.
    pub(super) max_holders: usize,
}

/// Connected clients that hold all of the permits, plus one unrelated lock each.
pub(super) struct Flood {
    load: FloodLoad,
    clients: Vec<Redlock>,
    permits: Vec<Guard>,
    locks: Vec<Guard>,
}

impl Flood {
    pub(super) async fn prepare(urls: &[String], load: FloodLoad) -> Result<Self, Failure> {
        let mut clients = Vec::new();
        let mut permits = Vec::new();
        let mut locks = Vec::new();
        for index in 0..CLIENTS {
            let client = redlocks::open(urls)?;
            client.check().await?;
            locks.push(client.lock(format!("held {index}")).await?);
            let share = (load.permits - permits.len()) / (CLIENTS - index);
            if share > 0 {
                let semaphore = client.semaphore(NAME, load.permits);
                permits.extend(semaphore.acquire_many(share).await?);
            }
            // Let the keys reach every server, so that they keep a quorum if one restarts.
            client.flush(FLUSH_TIMEOUT).await;
            clients.push(client);
        }
        Ok(Self {
            load,
            clients,
            permits,
            locks,
        })
    }

    pub(super) async fn run(self) -> Tally {
        let load = self.load;
        let recorder = Recorder::default();
        let mut tasks = JoinSet::new();
        for permit in self.permits {
            tasks.spawn(hold_permit(permit, load, recorder.clone()));
        }
        for client in &self.clients {
            tasks.spawn(try_unrelated_locks(client.clone(), recorder.clone()));
        }

        let start = Instant::now();
        let end = start + Duration::from_secs(load.seconds.into());
        for (index, client) in (0..load.tries()).zip(self.clients.iter().cycle()) {
            let arrival = start + Duration::from_secs(index.into()) / load.rate;
            sleep_until(arrival).await;
            // An overloaded runtime falls behind schedule, which must not buy it extra time.
            if Instant::now() > end {
                break;
            }
            tasks.spawn(try_permit(client.clone(), arrival, load, recorder.clone()));
            while tasks.try_join_next().is_some() {}
        }
        sleep_until(end).await;

        let State { mut tally, held } = mem::take(&mut *recorder.lock());
        tally.lost_permits += count_lost(held.values());
        tally.lost_locks = count_lost(&self.locks);

        tasks.shutdown().await;
        drop((held, recorder, self.locks));
        join_all(
            self.clients
                .iter()
                .map(|client| client.flush(FLUSH_TIMEOUT)),
        )
        .await;
        tally
    }
}

async fn try_permit(client: Redlock, arrival: Instant, load: FloodLoad, recorder: Recorder) {
    // Create the semaphore for each try, as a request handler would.
    match client.semaphore(NAME, load.permits).try_acquire().await {
        Ok(Some(permit)) => {
            recorder.lock().tally.granted += 1;
            hold_permit(permit, load, recorder).await;
        }
        Ok(None) => recorder.lock().tally.refusals.push(arrival.elapsed()),
        Err(_) => recorder.lock().tally.errors += 1,
    }
}

async fn hold_permit(permit: Guard, load: FloodLoad, recorder: Recorder) {
    recorder.lock().hold(task::id(), permit);
    match load.hold {
        Some(mean) => sleep(mean.mul_f64(rand::random_range(0.5..1.5))).await,
        None => pending().await,
    }
    recorder.lock().release(task::id());
}

async fn try_unrelated_locks(client: Redlock, recorder: Recorder) {
    loop {
        let name = format!("unrelated {}", rand::random::<u64>());
        if !matches!(client.lock(name).try_acquire().await, Ok(Some(_))) {
            recorder.lock().tally.unrelated_errors += 1;
        }
        sleep(UNRELATED_INTERVAL).await;
    }
}

fn count_lost<'a>(guards: impl IntoIterator<Item = &'a Guard>) -> usize {
    guards.into_iter().filter(|guard| !guard.is_valid()).count()
}

/// Collects the results of a run's tasks.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<State>>);

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
struct State {
    tally: Tally,
    held: HashMap<task::Id, Guard>,
}

impl State {
    fn hold(&mut self, holder: task::Id, permit: Guard) {
        self.held.insert(holder, permit);
        let holders = self.held.len() - count_lost(self.held.values());
        self.tally.max_holders = self.tally.max_holders.max(holders);
    }

    fn release(&mut self, holder: task::Id) {
        self.tally.lost_permits += count_lost(&self.held.remove(&holder));
    }
}

const NAME: &str = "flooded";
const UNRELATED_INTERVAL: Duration = Duration::from_millis(200);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

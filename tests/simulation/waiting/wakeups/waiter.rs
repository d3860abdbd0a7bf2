//! Provides the workload that each waiting task runs.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
};

use futures::future::{Either, select};
use redlock_core::{Error, Guard, Lock, Redlock, Renewal, Resource, Retry};
use redlock_testkit::{SimClient, SimRandom, SimRuntime};

use super::{
    invariants::WaitInvariants,
    max_wait::LIVENESS_TIMEOUT,
    settings::{MS, Notifications, WaitSettings},
};
use crate::harness::{Kind, Recorder, index};

/// A client whose tasks contend for the locks.
#[derive(Clone)]
pub(super) struct Waiter {
    pub(super) sim: SimRuntime,
    pub(super) client: SimClient,
    pub(super) number: usize,
    pub(super) redlock: Redlock,
    pub(super) resources: Arc<[Resource]>,
    pub(super) settings: Arc<WaitSettings>,
    pub(super) invariants: Arc<WaitInvariants>,
    pub(super) recorder: Recorder,
    /// Guards that are leaked until the end of the run.
    pub(super) forgotten: Arc<Mutex<Vec<Guard>>>,
}

/// An RAII guard that tells the invariant checker when a task stops waiting.
struct QueueEntry<'a> {
    waiter: &'a Waiter,
    resource: &'a Resource,
    task: u64,
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.waiter.invariants.gave_up(self.task, self.resource);
    }
}

impl Waiter {
    /// Acquires and releases random locks while faults are being injected.
    pub(super) async fn work(&self) {
        for _ in 0..OPERATIONS {
            self.sleep(self.random_delay()).await;
            let resource = self.resources[index(self.random(), self.resources.len())].clone();
            let renewal = if self.random().chance(0.5) {
                Renewal::off()
            } else {
                Renewal::default()
            };
            let lock = self.redlock.lock(&resource).renewal(renewal);
            let lock = lock.max_hold(self.settings.ttl * 3 / 2);
            if let Some((task, guard)) = self.acquire(&lock, &resource).await {
                self.hold(task, guard, renewal).await;
            }
        }
    }

    /// Acquires every lock in turn once all faults are healed.
    pub(super) async fn acquire_each(&self) {
        for resource in &*self.resources {
            let lock = self
                .redlock
                .lock(resource)
                .retry(Retry::default().unlimited());
            match self
                .wait(resource, lock.timeout(LIVENESS_TIMEOUT).into_future())
                .await
            {
                Ok((task, guard)) => {
                    self.sleep(MS).await;
                    self.invariants.hold_ended(task, resource, guard.token());
                    self.recorder.release(guard).await;
                }
                Err(error) => {
                    let number = self.number;
                    self.recorder.fail(
                        Kind::NoProgress,
                        format!("client {number} makes no progress: {error}"),
                    );
                }
            }
        }
    }

    /// Acquires the lock with or without a timeout, and records a violation if the call overruns
    /// it.
    async fn acquire(&self, lock: &Lock, resource: &Resource) -> Option<(u64, Guard)> {
        if self.random().chance(0.15) {
            return self
                .maybe_cancel(self.wait(resource, lock.clone().into_future()))
                .await;
        }
        let timeout = if self.random().chance(0.5) {
            self.random().between(MS, self.settings.ttl / 4)
        } else {
            self.settings.ttl * 4
        };
        self.maybe_cancel(async {
            // Freezes are measured in true time, whereas the timeout runs on the client's clock.
            let start = self.sim.now();
            let true_timeout = self
                .client
                .true_time(self.now().saturating_add(timeout))
                .duration_since(start);
            let result = self
                .wait(resource, lock.clone().timeout(timeout).into_future())
                .await;
            let elapsed = self.sim.now().duration_since(start);
            let frozen = self.invariants.frozen_since(self.number, start);
            if elapsed > true_timeout + MS + frozen {
                let number = self.number;
                self.recorder.fail(
                    Kind::Overdue,
                    format!("client {number} waited {elapsed:?} (timeout {true_timeout:?})"),
                );
            }
            result
        })
        .await
    }

    /// Runs `acquire`, sometimes cancelling it. Returns `None` if it fails or is cancelled.
    async fn maybe_cancel(
        &self,
        acquire: impl Future<Output = Result<(u64, Guard), Error>>,
    ) -> Option<(u64, Guard)> {
        if !self.random().chance(self.settings.cancel_chance) {
            return self.count_result(acquire.await);
        }
        if self.random().chance(0.3) {
            // Cancel the call just as it's woken, for example by a notification.
            let mut polls = 1 + self.random().below(4);
            let mut acquire = pin!(acquire);
            let result = poll_fn(|cx| match polls {
                0 => Poll::Ready(None),
                _ => {
                    polls -= 1;
                    acquire.as_mut().poll(cx).map(Some)
                }
            });
            let result = result.await;
            if result.is_none() {
                self.saw("cancelled when woken");
            }
            return result.and_then(|result| self.count_result(result));
        }
        let timer = pin!(self.client.sleep(self.random_delay() * 3));
        match select(pin!(acquire), timer).await {
            Either::Left((result, _)) => self.count_result(result),
            Either::Right(_) => {
                self.saw("cancelled");
                None
            }
        }
    }

    fn count_result(&self, result: Result<(u64, Guard), Error>) -> Option<(u64, Guard)> {
        self.saw(match &result {
            Ok(_) => "acquired",
            Err(Error::TimedOut { .. }) => "timed out",
            Err(Error::AttemptRefused(_)) => "contended",
            Err(Error::Unavailable(_)) => "unavailable",
            Err(Error::TooSlow(_)) => "too slow",
            Err(other) => panic!("unexpected error with valid settings: {other}"),
        });
        result.ok()
    }

    /// Runs `acquire` and reports the wait to the invariant checker. Returns the task's number and
    /// the guard.
    async fn wait(
        &self,
        resource: &Resource,
        acquire: impl Future<Output = Result<Guard, Error>>,
    ) -> Result<(u64, Guard), Error> {
        let mut entry = None;
        let mut acquire = pin!(acquire);
        let guard = poll_fn(|cx| {
            // A task joins the queue when it's first polled.
            entry.get_or_insert_with(|| {
                let task = self.invariants.wait_started(self.number, resource);
                QueueEntry {
                    waiter: self,
                    resource,
                    task,
                }
            });
            acquire.as_mut().poll(cx)
        })
        .await?;
        let task = entry.as_ref().map_or(0, |entry| entry.task);
        self.invariants.acquired(task, &guard);
        Ok((task, guard))
    }

    async fn hold(&self, task: u64, guard: Guard, renewal: Renewal) {
        let resource = guard.resource().clone();
        let token = guard.token().clone();
        self.sleep(self.random_delay()).await;
        let hold_ended = || self.invariants.hold_ended(task, &resource, &token);
        match self.random().below(12) {
            0..5 => {
                hold_ended();
                self.saw("released");
                self.recorder.release(guard).await;
            }
            5..9 => {
                hold_ended();
                self.saw("dropped");
                drop(guard);
            }
            9 => {
                self.saw("forgotten");
                let loss = guard.loss_signal();
                self.forgotten
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push(guard);
                loss.lost().await;
                hold_ended();
            }
            10 if renewal == Renewal::off() => {
                self.saw("held too long");
                guard.lost().await;
                hold_ended();
            }
            _ => {
                if self.settings.notifications == Notifications::Unreliable {
                    self.saw("frozen");
                    let duration = self.random().between(Duration::ZERO, self.settings.ttl);
                    self.invariants
                        .frozen(self.number, self.sim.now().saturating_add(duration));
                    self.client.freeze(duration);
                    self.sleep(MS).await;
                }
                hold_ended();
                self.recorder.release(guard).await;
            }
        }
    }

    /// Returns a random delay, usually a few message latencies but occasionally much longer.
    fn random_delay(&self) -> Duration {
        let typical_max = self.settings.network.max_latency * 6;
        let max = if self.random().chance(0.8) {
            typical_max
        } else {
            typical_max.max(self.settings.ttl / 20)
        };
        self.random().between(Duration::ZERO, max)
    }

    async fn sleep(&self, duration: Duration) {
        self.client.sleep(duration).await;
    }

    fn now(&self) -> redlock_core::Moment {
        self.sim.without_stalls(|| self.client.now())
    }

    fn random(&self) -> &SimRandom {
        self.sim.random()
    }

    fn saw(&self, event: &'static str) {
        self.sim
            .log(format_args!("client {}: {event}", self.number));
        self.recorder.saw(event);
    }
}

/// How many times each task tries to acquire a lock in one run.
const OPERATIONS: usize = 4;

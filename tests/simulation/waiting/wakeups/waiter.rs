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
    max_wait::ENOUGH_FOR_ALL,
    settings::{MS, Notifications, WaitSettings},
};
use crate::harness::{Kind, Recorder, index};

/// The tasks of one client, which acquire locks that others hold.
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
    /// Guards that are not dropped before the end of the run.
    pub(super) forgotten: Arc<Mutex<Vec<Guard>>>,
}

/// A task that waits. Dropping this reports to the invariants that it has stopped.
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
    /// Acquires and releases some locks, while faults occur.
    pub(super) async fn work(&self) {
        for _ in 0..OPERATIONS {
            self.sleep(self.pause()).await;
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

    /// Acquires each lock after all faults have ended.
    pub(super) async fn acquire_each(&self) {
        for resource in &*self.resources {
            let lock = self
                .redlock
                .lock(resource)
                .retry(Retry::default().unlimited());
            match self
                .wait(resource, lock.timeout(ENOUGH_FOR_ALL).into_future())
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

    /// Acquires with or without a timeout, and checks that the timeout is observed.
    async fn acquire(&self, lock: &Lock, resource: &Resource) -> Option<(u64, Guard)> {
        if self.random().chance(0.15) {
            return self
                .may_cancel(self.wait(resource, lock.clone().into_future()))
                .await;
        }
        let timeout = if self.random().chance(0.5) {
            self.random().between(MS, self.settings.ttl / 4)
        } else {
            self.settings.ttl * 4
        };
        self.may_cancel(async {
            // Freezes are measured in true time, but the timeout on the client's clock.
            let start = self.sim.now();
            let true_timeout = self
                .client
                .true_time(self.now().saturating_add(timeout))
                .duration_since(start);
            let result = self
                .wait(resource, lock.clone().timeout(timeout).into_future())
                .await;
            let took = self.sim.now().duration_since(start);
            let frozen = self.invariants.frozen_since(self.number, start);
            if took > true_timeout + MS + frozen {
                let number = self.number;
                self.recorder.fail(
                    Kind::Overdue,
                    format!("client {number} waited for {took:?}, not {true_timeout:?}"),
                );
            }
            result
        })
        .await
    }

    /// Returns `None` if the acquire has failed or was cancelled.
    async fn may_cancel(
        &self,
        acquire: impl Future<Output = Result<(u64, Guard), Error>>,
    ) -> Option<(u64, Guard)> {
        if !self.random().chance(self.settings.cancels) {
            return self.count_result(acquire.await);
        }
        if self.random().chance(0.3) {
            // Cancels the acquire when it is woken, for example by a notification.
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
        let timer = pin!(self.client.sleep(self.pause() * 3));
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
            Err(Error::Contended(_)) => "contended",
            Err(Error::Unavailable(_)) => "unavailable",
            Err(Error::TooSlow(_)) => "too slow",
            Err(other) => panic!("the settings are valid, but the error was: {other}"),
        });
        result.ok()
    }

    /// Runs an acquire, and reports to the invariants that a task waits. Returns the number of the
    /// task.
    async fn wait(
        &self,
        resource: &Resource,
        acquire: impl Future<Output = Result<Guard, Error>>,
    ) -> Result<(u64, Guard), Error> {
        let mut entry = None;
        let mut acquire = pin!(acquire);
        let guard = poll_fn(|cx| {
            // A task enters the queue at its first poll.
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
        self.sleep(self.pause()).await;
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

    /// Usually a few message latencies, and sometimes much longer.
    fn pause(&self) -> Duration {
        let messages = self.settings.network.max_latency * 6;
        let longest = if self.random().chance(0.8) {
            messages
        } else {
            messages.max(self.settings.ttl / 20)
        };
        self.random().between(Duration::ZERO, longest)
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

/// The number of locks that a task acquires in one run.
const OPERATIONS: usize = 4;

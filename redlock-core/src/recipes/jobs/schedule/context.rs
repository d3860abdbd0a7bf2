//! A schedule's validated settings, and its access to the clock and the nodes.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    Schedule,
    calendar::{Calendar, Due, format_tick},
    planner::{Limits, Planner},
    store::Store,
    stored::StoredSchedule,
};
use crate::{
    client::Lock,
    fanout::Nodes,
    outcome::Error,
    recipes::jobs::{
        Job,
        mark::{Mark, RunIdentity},
    },
    rules::Renewal,
    types::{ConfigError, ResourceSet},
};

/// Everything that follows from a [`Schedule`]'s settings.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) lock: Lock,
    pub(super) name: ResourceSet,
    pub(super) calendar: Calendar,
    pub(super) store: Store,
    pub(super) poll_interval: Duration,
    limits: Limits,
    retention: Duration,
}

impl Context {
    /// Validates the settings, without sending any requests.
    pub(super) fn new<G>(schedule: &Schedule<G>) -> Result<Self, Error> {
        let lock = schedule.lock.clone();
        let name = lock.resources()?;
        let calendar = Calendar::new(&schedule.expression, &schedule.time_zone)?;
        schedule.check_limits()?;
        let context = Self {
            store: Store::new(&lock.client.nodes, lock.key_prefix(), name.first())?,
            poll_interval: schedule.poll_interval,
            limits: schedule.limits,
            retention: schedule.retention,
            calendar,
            name,
            lock,
        };
        context.check_ttls(context.due()?)?;
        Ok(context)
    }

    /// Returns a planner that starts now, and adopts a new schedule as of `backdate` ago.
    pub(super) fn planner(&self, backdate: Duration) -> Planner {
        Planner::new(self.calendar.id(), self.limits, self.now(), backdate)
    }

    pub(super) fn stored(&self) -> Result<StoredSchedule, Error> {
        StoredSchedule::new(&self.lock, self.name.first())
    }

    /// Returns the ticks on either side of the current time.
    pub(super) fn due(&self) -> Result<Due, ConfigError> {
        self.calendar.due(self.now())
    }

    /// Returns the job that [`once`](crate::Redlock::once) would create for the tick.
    pub(super) fn job(&self, due: Due) -> Job {
        Job {
            lock: self.lock.clone(),
            identity: RunIdentity::Tick {
                tick: format_tick(due.tick),
                window: due.interval(),
            },
            mark_done_on_error: false,
            skip_if_running: false,
        }
    }

    /// Returns how long the nodes have to keep a record that is written now.
    pub(super) fn record_ttl(&self, due: Due) -> Duration {
        let until_next = due.next.duration_since(self.now()).unwrap_or_default();
        until_next.saturating_add(self.retention)
    }

    /// Waits until the wall clock reaches `time`, or until another tick is the latest due one.
    pub(super) async fn wait_until(&self, due: Due, time: SystemTime) {
        loop {
            let now = self.now();
            let remaining = time.min(due.next).duration_since(now).unwrap_or_default();
            if remaining.is_zero() || !due.contains(now) {
                return;
            }
            // Timers follow neither a change of the wall clock nor a suspension.
            self.sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
        }
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        let nodes = self.nodes();
        nodes.timer(nodes.now().saturating_add(duration)).await;
    }

    pub(super) fn now(&self) -> SystemTime {
        self.lock.runtime().wall_clock()
    }

    pub(super) fn nodes(&self) -> &Arc<Nodes> {
        &self.lock.client.nodes
    }

    /// Checks that the nodes accept the TTLs of the lock, the mark and the record.
    fn check_ttls(&self, due: Due) -> Result<(), ConfigError> {
        let job = self.job(due);
        let lock = job.lock_with_defaults();
        lock.check()?;
        drop(Mark::new(&lock, &job.identity)?);
        let record = lock.renewal(Renewal::off()).max_hold(Duration::MAX);
        let ttl = due.interval().saturating_add(self.retention);
        let record = record.ttl(ttl.max(self.lock.settings.ttl()));
        record.check().map_err(|error| {
            ConfigError::new(format!(
                "the nodes cannot keep the schedule's record for its retention period: {error}"
            ))
        })
    }
}

const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

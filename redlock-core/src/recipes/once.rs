use std::{fmt, time::Duration};

use futures::{FutureExt, select_biased};

use crate::{
    client::{Lock, Redlock, RunOutput},
    fanout::{LockId, store_mark},
    held::Guard,
    outcome::{Error, NodeAnswer, Status},
    rules::{AttemptSchedule, Drift, LockState, Renewal, Retry},
    types::{ConfigError, KeyState, Lease, MARK_SEPARATOR, Moment},
};

impl Redlock {
    /// Creates a job that several hosts start at about the same time, and that must run only once.
    ///
    /// `tick` identifies this run, and must be the same text on all hosts: the time for which the
    /// job was scheduled, not the time of the call. `window` is how late a host may be: a host that
    /// calls before the job is done, or within this time afterwards, does not repeat it.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # async fn send_report() -> Result<(), redlock_core::Error> { Ok(()) }
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let window = Duration::from_secs(3600);
    /// let report = redlock.once("nightly-report", "2026-12-24", window);
    /// match report.run(async |_lease| send_report().await).await? {
    ///     Some(()) => println!("sent"),
    ///     None => println!("another host has sent it"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn once(&self, name: impl AsRef<str>, tick: impl fmt::Display, window: Duration) -> Once {
        let name = name.as_ref();
        let mark = self.lock(format!("{name}{MARK_SEPARATOR}{tick}"));
        // The builder has checked its own TTL against the node timeout and the drift. A shorter one
        // may be invalid.
        let lifetime = window.saturating_mul(2).max(mark.configured_ttl());
        let mark = mark
            .ttl(lifetime)
            .renewal(Renewal::off())
            .max_hold(Duration::MAX);
        let mut job = self.lock(name);
        // A holder that began more than a window ago is probably stuck in an earlier run.
        job.expected_hold = window;
        Once {
            job,
            mark,
            window,
            errors_count: false,
        }
    }
}

/// A job that runs once, although several hosts start it. Created by [`Redlock::once`].
///
/// The host that acquires the job's lock runs the job, and then marks it as done. The other hosts
/// wait for the lock, see the mark, and skip the job. If a host crashes during the job, the next
/// one runs it when the lock expires. All ticks use the same lock, so their runs never overlap.
///
/// A job runs more than once if
///
/// * a host calls this later than `window` after the job was done: choose a window that is longer
///   than the difference between the clocks of the hosts, plus the longest delay of their
///   schedulers;
/// * a host crashes, or loses the lock, after the job and before it has stored that the job is
///   done;
/// * the nodes lose their data.
///
/// So the job should tolerate a rare repetition.
///
/// The nodes keep the mark for twice the window, or for the [builder's
/// TTL](crate::RedlockBuilder::ttl) if that is longer. Use the same values on all hosts. If a
/// quarantine sets a `max_ttl`, twice the window plus the grace must not exceed it.
#[derive(Clone, Debug)]
#[must_use = "nothing runs until you call `run`"]
pub struct Once {
    /// The lock that is held while the job runs.
    job: Lock,
    /// The lock that marks the job as done. It is never released, and outlasts the window.
    mark: Lock,
    window: Duration,
    errors_count: bool,
}

impl Once {
    /// Marks the job as done even if it returns an error. By default, the next host tries it again.
    pub fn errors_count_as_done(self) -> Self {
        Self {
            errors_count: true,
            ..self
        }
    }

    /// Changes the settings of the lock that is held during the job, such as its
    /// [`ttl`](Lock::ttl), or the [`timeout`](Lock::timeout) of hosts that wait.
    pub fn locked(self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        Self {
            job: settings(self.job),
            ..self
        }
    }

    /// Runs the job, unless it is done. Waits while another host is running it. `None` means that
    /// another host has run it.
    ///
    /// The job has the same return types as the body of [`Lock::run`], and is dropped if the lock
    /// is lost.
    ///
    /// # Errors
    ///
    /// Any error from [`acquire`](Self::acquire), [`mark_done`](Self::mark_done) or the job, and
    /// [`Error::Lost`]. After an error, the job may have run, and another host may repeat it.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job is dropped, and another host may run it.
    pub async fn run<F, R, T, E>(&self, job: F) -> Result<Option<T>, E>
    where
        F: AsyncFnOnce(Lease) -> R,
        R: RunOutput<T, E>,
        E: From<Error>,
    {
        let Some(guard) = self.acquire().await? else {
            return Ok(None);
        };
        let result = guard.while_held(job(guard.lease())).await?.into_result();
        let is_done = result.is_ok() || self.errors_count;
        let marked = if is_done {
            self.mark_done().await
        } else {
            Ok(())
        };
        guard.release().await;
        let value = result?;
        marked?;
        Ok(Some(value))
    }

    /// Waits for the job's lock. `None` means that the job is done.
    ///
    /// Only for programs that do not use [`run`](Self::run): do the work, call
    /// [`mark_done`](Self::mark_done), and then release the guard.
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`], or from [`is_done`](Self::is_done).
    /// [`Error::WindowPassed`] if this host was frozen or cut off for so long that it may have
    /// missed the mark.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub async fn acquire(&self) -> Result<Option<Guard>, Error> {
        self.check_window()?;
        let called = self.job.runtime().now();
        let mut watch = MarkWatch::new(self, called);
        if watch.poll().await? {
            return Ok(None);
        }
        // Other ticks may hold the lock until the mark has expired, so watch the mark during the
        // wait.
        let lock = self.job.clone().timeout_since(called).into_future();
        let guard = select_biased! {
            done = watch.done().fuse() => return done.map(|()| None),
            guard = lock.fuse() => guard?,
        };
        match watch.read().await {
            Ok(false) => Ok(Some(guard)),
            done => {
                guard.release().await;
                done.map(|_| None)
            }
        }
    }

    /// Whether the nodes have the mark that the job is done. To decide whether to run the job, use
    /// [`acquire`](Self::acquire).
    ///
    /// # Errors
    ///
    /// [`Error::Undecided`] if too few nodes answered. [`Error::Config`] if the window is too short
    /// or too long.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn is_done(&self) -> Result<bool, Error> {
        self.check_window()?;
        is_marked(&self.mark.inspect().await?)
    }

    /// Marks the job as done, unless it already is. Only for programs that do not use
    /// [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if too few nodes answered.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, other hosts may not know that the job is done.
    pub async fn mark_done(&self) -> Result<(), Error> {
        self.check_window()?;
        set_mark(&self.mark).await
    }

    fn check_window(&self) -> Result<(), ConfigError> {
        let window = self.window;
        if window.is_zero() {
            return Err(ConfigError::new("the window is zero: use a longer one"));
        }
        self.mark.check().map_err(|error| {
            ConfigError::new(format!(
                "the nodes cannot keep the job's mark for twice the window of {window:?}: {error}"
            ))
        })
    }
}

/// Reads the mark of a job so often that it cannot be set and expire between two readings.
struct MarkWatch<'a> {
    mark: &'a Lock,
    /// The shortest time that the nodes keep the mark, measured by this host's clock.
    lifetime: Duration,
    /// A mark that this host must not miss was set after this moment, if at all.
    unmarked_at: Moment,
}

impl<'a> MarkWatch<'a> {
    fn new(once: &'a Once, called: Moment) -> Self {
        let lifetime = Drift::default().within(once.mark.configured_ttl());
        Self {
            mark: &once.mark,
            lifetime,
            unmarked_at: called.before(once.window),
        }
    }

    /// Whether the job is done.
    async fn read(&mut self) -> Result<bool, Error> {
        let runtime = self.mark.runtime();
        let sent = runtime.now();
        let status = self.mark.inspect().await?;
        if is_marked(&status)? {
            return Ok(true);
        }
        if runtime.now().since(self.unmarked_at) >= self.lifetime {
            return Err(Error::WindowPassed {
                mark: status.resource().clone(),
            });
        }
        self.unmarked_at = sent;
        Ok(false)
    }

    /// Reads the mark, but ignores an outage: the lock's retry policy decides how long to tolerate
    /// one.
    async fn poll(&mut self) -> Result<bool, Error> {
        match self.read().await {
            Err(Error::Undecided(_)) => Ok(false),
            result => result,
        }
    }

    /// Resolves when the job is done.
    async fn done(&mut self) -> Result<(), Error> {
        let runtime = self.mark.runtime();
        loop {
            runtime
                .sleep_until(runtime.now().after(self.lifetime / 4))
                .await;
            if self.poll().await? {
                return Ok(());
            }
        }
    }
}

/// Stores a mark, and tries again through an outage.
async fn set_mark(mark: &Lock) -> Result<(), Error> {
    let nodes = &mark.client.nodes;
    let spec = mark.spec()?;
    let id = LockId {
        token: nodes.random_token(spec.owner.as_ref())?,
        resources: spec.resources,
    };
    let ttl = spec.settings.timing.key_ttl(spec.settings.ttl);
    let deadline = nodes.now().after(TIME_TO_MARK);
    let mut schedule = AttemptSchedule::new(Retry::default());
    loop {
        match store_mark(nodes, &id, ttl).await {
            Err(error) if error.is_retryable() && nodes.now() < deadline => {}
            result => return result,
        }
        let next = schedule.next(nodes.now(), nodes.random_u32());
        nodes.timer(next.min(deadline)).await;
    }
}

fn is_marked(status: &Status) -> Result<bool, Error> {
    // One node is enough: nothing sets the key before the job has ended.
    if status
        .nodes()
        .iter()
        .any(|node| matches!(node.answer(), Ok(KeyState::Held { .. })))
    {
        return Ok(true);
    }
    // While the list of nodes is being changed, a host with a shorter list may have set the mark.
    // Only a majority is sure to include one of its nodes.
    let failed = status.nodes().iter().filter_map(NodeAnswer::error).count();
    if failed * 2 >= status.nodes().len() || *status.state() == LockState::Unknown {
        return Err(Error::Undecided(Box::new(status.clone())));
    }
    Ok(false)
}

/// How long to keep trying to mark a job as done, so that a short outage does not cause a repeat.
const TIME_TO_MARK: Duration = Duration::from_secs(10);

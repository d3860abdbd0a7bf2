use std::{fmt, time::Duration};

use crate::{Error, KeyState, Lease, Lock, LockState, Redlock, Renewal, RunOutput};

impl Redlock {
    /// Creates a job that several hosts start at about the same time, and that must run only once.
    ///
    /// `tick` identifies this run, and must be the same text on all hosts: the time for which the
    /// job was scheduled, not the time of the call. `window` is how long the nodes remember that
    /// the job is done.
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
        let done = self.lock(format!("{name}#done@{tick}")).ttl(window).renewal(Renewal::off());
        Once { job: self.lock(name), done, errors_count: false }
    }
}

/// A job that runs once, although several hosts start it. Created by [`Redlock::once`].
///
/// The host that acquires the job's lock runs the job, and then marks it as done for the length of
/// `window`. The other hosts wait for the lock, see the mark, and skip the job. If a host crashes
/// during the job, the next one runs it when the lock expires.
///
/// A job runs more than once if
///
/// * a host calls this later than `window` after the job was done: choose a window that is longer than the difference
///   between the clocks of the hosts, plus the longest delay of their schedulers;
/// * a host crashes, or loses the lock, after the job and before it has stored that the job is done;
/// * the nodes lose their data.
///
/// So the job should tolerate a rare repetition. On nodes with a quarantine, `window` can be at most their `max_ttl`.
#[derive(Clone, Debug)]
#[must_use = "nothing runs until you call `run`"]
pub struct Once {
    /// The lock that is held while the job runs.
    job: Lock,
    /// The lock that marks the job as done. It is never released, and expires after the window.
    done: Lock,
    errors_count: bool,
}

impl Once {
    /// Marks the job as done even if it returns an error. By default, the next host tries it again.
    pub fn errors_count_as_done(self) -> Self {
        Self { errors_count: true, ..self }
    }

    /// Changes the settings of the lock that is held during the job, such as its [`ttl`](Lock::ttl), or the
    /// [`timeout`](Lock::timeout) of hosts that wait.
    pub fn locked(self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        Self { job: settings(self.job), ..self }
    }

    /// Runs the job, unless it is done. Waits while another host is running it. `None` means that another host has run it.
    ///
    /// The job has the same return types as the body of [`Lock::run`], and is dropped if the lock
    /// is lost.
    ///
    /// # Errors
    ///
    /// Any error from [`Lock::run`], [`is_done`](Self::is_done), [`mark_done`](Self::mark_done) or
    /// the job. After an error, the job may have run, and another host may repeat it.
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
        self.job
            .run(async |lease| {
                if self.is_done().await? {
                    return Ok(None);
                }
                let result = job(lease).await.into_result();
                let is_done = result.is_ok() || self.errors_count;
                let marked = if is_done { self.mark_done().await } else { Ok(()) };
                let value = result?;
                marked?;
                Ok::<_, E>(Some(value))
            })
            .await
    }

    /// Whether the job is done. Only for programs that do not use [`run`](Self::run): call it while
    /// holding the job's lock.
    ///
    /// # Errors
    ///
    /// [`Error::Undecided`] if too few nodes answered. [`Error::Config`] if the window is too short or too long.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn is_done(&self) -> Result<bool, Error> {
        self.done.check()?;
        let status = self.done.inspect().await?;
        // One node is enough: nothing sets the key before the job has ended.
        if status.nodes().iter().any(|node| matches!(node.answer(), Ok(KeyState::Held { .. }))) {
            return Ok(true);
        }
        match status.state() {
            LockState::Unknown => Err(Error::Undecided(Box::new(status))),
            _ => Ok(false),
        }
    }

    /// Marks the job as done. Only for programs that do not use [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, other hosts may not know that the job is done.
    pub async fn mark_done(&self) -> Result<(), Error> {
        match self.done.clone().timeout(TIME_TO_MARK).await {
            // The key stays until the window has passed.
            Ok(guard) => drop(guard.into_lease()),
            Err(error) if error.is_contended() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// How long to keep trying to mark a job as done, so that a short outage does not cause a repeat.
const TIME_TO_MARK: Duration = Duration::from_secs(10);

//! Leader election with a handle.

use std::{mem, sync::Arc, time::Duration};

use redlock_core::Error;
use scopeguard::ScopeGuard;
use tokio::time;

use super::{Lock, LossSignal, Redlock, bridge::Bridge};

impl Redlock {
    /// Creates an election in which one of the candidate processes becomes the leader.
    ///
    /// See the async [`Redlock::leader`](crate::Redlock::leader) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn schedule(_: redlocks::Fence) {}
    /// # fn example(redlock: redlocks::blocking::Redlock) -> Result<(), redlocks::Error> {
    /// let leadership = redlock.leader("scheduler").spawn()?;
    /// loop {
    ///     // Check before each step, because losing leadership doesn't interrupt this thread.
    ///     if let Some(term) = leadership.term() {
    ///         schedule(term.fence());
    ///     }
    ///     std::thread::sleep(Duration::from_secs(1));
    /// }
    /// # }
    /// ```
    pub fn leader(&self, name: impl AsRef<str>) -> Election {
        Election {
            election: self.bridge.redlock.leader(name),
            bridge: Arc::clone(&self.bridge),
        }
    }
}

/// A leader election and its settings.
///
/// See the async [`Election`](crate::recipes::Election) for details.
#[derive(Clone, Debug)]
#[must_use = "an election does nothing until you call `spawn`"]
pub struct Election {
    election: redlock_core::Election,
    bridge: Arc<Bridge>,
}

impl Election {
    /// Configures the underlying lock.
    ///
    /// See the async [`Election::configure_lock`](crate::recipes::Election::configure_lock) for
    /// details.
    pub fn configure_lock(mut self, configure: impl FnOnce(Lock) -> Lock) -> Self {
        self.election = self
            .election
            .configure_lock(|lock| configure(Lock::new(lock, &self.bridge)).lock);
        self
    }

    /// Sets how long the leader can go without reporting progress before it loses its term.
    ///
    /// See the async [`Election::progress_timeout`](crate::recipes::Election::progress_timeout) for
    /// details.
    pub fn progress_timeout(mut self, timeout: Duration) -> Self {
        self.election = self.election.progress_timeout(timeout);
        self
    }

    /// Starts campaigning on the background thread.
    ///
    /// See the async [`Election::spawn`](crate::recipes::Election::spawn) for details.
    ///
    /// # Errors
    ///
    /// Returns [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn spawn(&self) -> Result<Leadership, Error> {
        let inner = Inner {
            leadership: self.bridge.block_on(async { self.election.spawn() })?,
            bridge: Arc::clone(&self.bridge),
        };
        Ok(Leadership(scopeguard::guard(inner, resign_on_drop)))
    }
}

/// A handle to an election running on the background thread.
///
/// Your work isn't interrupted when a term ends, so follow the rules described on the async
/// [`Leadership`](crate::recipes::Leadership).
///
/// Dropping the handle withdraws from the election and blocks for up to one second while the lock
/// is released.
#[derive(derive_more::Debug)]
#[debug("{:?}", _0.leadership)]
#[must_use = "dropping the handle withdraws from the election and ends its term immediately"]
pub struct Leadership(ScopeGuard<Inner, fn(Inner)>);

struct Inner {
    leadership: redlock_core::Leadership,
    bridge: Arc<Bridge>,
}

impl Leadership {
    /// Returns the current term if this process is the leader. This doesn't contact the nodes.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        self.0.leadership.term().map(|term| self.wrap(term))
    }

    /// Blocks for up to `timeout` until this process becomes the leader.
    ///
    /// Returns `None` if it hasn't been elected by then, in which case it remains a candidate.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Leadership::elected`](crate::recipes::Leadership::elected), or
    /// [`Error::CannotBlock`] if [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn elected(&self, timeout: Duration) -> Result<Option<Term>, Error> {
        let elected = async {
            time::timeout(timeout, self.0.leadership.elected())
                .await
                .ok()
        };
        let term = self.0.bridge.block_on(elected)?.transpose()?;
        Ok(term.map(|term| self.wrap(term)))
    }

    /// Steps down if `term` is still the current term. This doesn't block.
    ///
    /// See the async [`Leadership::step_down`](crate::recipes::Leadership::step_down) for details.
    pub fn step_down(&self, term: &Term) {
        // After a fork, the election belongs to the parent process.
        if !self.0.bridge.is_forked() {
            self.0.leadership.step_down(term);
        }
    }

    /// Withdraws from the election and blocks while the lock is released.
    ///
    /// See the async [`Leadership::resign`](crate::recipes::Leadership::resign) for details.
    ///
    /// # Errors
    ///
    /// Returns [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed). In that case, the lock is
    /// released in the background.
    pub fn resign(self) -> Result<(), Error> {
        let Inner { leadership, bridge } = ScopeGuard::into_inner(self.0);
        bridge.block_on(leadership.resign())
    }

    fn wrap(&self, term: redlock_core::Term) -> Term {
        let bridge = Arc::clone(&self.0.bridge);
        Term { term, bridge }
    }
}

fn resign_on_drop(Inner { leadership, bridge }: Inner) {
    if bridge.is_forked() {
        // The election belongs to the parent process.
        mem::forget(leadership);
    } else {
        bridge.run_cleanup(leadership.resign());
    }
}

/// A single term of leadership.
///
/// This type dereferences to the async [`Term`](crate::recipes::Term) for its non-blocking methods.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Term {
    #[deref]
    term: redlock_core::Term,
    bridge: Arc<Bridge>,
}

impl Term {
    /// Returns a handle that lets other threads detect when the term ends.
    #[must_use]
    pub fn loss_signal(&self) -> LossSignal {
        LossSignal::new(self.term.loss_signal(), &self.bridge)
    }
}

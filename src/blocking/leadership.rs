//! Leader election with a handle.

use std::{mem, sync::Arc, time::Duration};

use redlock_core::Error;
use scopeguard::ScopeGuard;
use tokio::time::timeout;

use super::{Lock, LossSignal, Redlock, bridge::Bridge};

impl Redlock {
    /// An election in which one of the participating processes becomes the leader:
    /// [`Redlock::leader`](crate::Redlock::leader).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn schedule(_: redlocks::Fence) {}
    /// # fn example(redlock: redlocks::blocking::Redlock) -> Result<(), redlocks::Error> {
    /// let leadership = redlock.leader("scheduler").spawn()?;
    /// loop {
    ///     // Asks before each step, because nothing else stops this thread.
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

/// The settings of an election: [`Election`](crate::recipes::Election).
#[derive(Clone, Debug)]
#[must_use = "this does not take part in the election until it is spawned"]
pub struct Election {
    election: redlock_core::Election,
    bridge: Arc<Bridge>,
}

impl Election {
    /// Changes the settings of the lock:
    /// [`Election::configure_lock`](crate::recipes::Election::configure_lock).
    pub fn configure_lock(mut self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        self.election = self
            .election
            .configure_lock(|lock| settings(Lock::new(lock, &self.bridge)).lock);
        self
    }

    /// Ends a term without progress:
    /// [`Election::progress_timeout`](crate::recipes::Election::progress_timeout).
    pub fn progress_timeout(mut self, timeout: Duration) -> Self {
        self.election = self.election.progress_timeout(timeout);
        self
    }

    /// Takes part in the election on the background thread:
    /// [`Election::spawn`](crate::recipes::Election::spawn).
    ///
    /// # Errors
    ///
    /// A [refusal to wait](super#refusals-to-wait).
    pub fn spawn(&self) -> Result<Leadership, Error> {
        let inner = Inner {
            leadership: self.bridge.wait(async { self.election.spawn() })?,
            bridge: Arc::clone(&self.bridge),
        };
        Ok(Leadership(scopeguard::guard(inner, resign_on_drop)))
    }
}

/// A handle to an election that runs on the background thread. Nothing stops your work when a term
/// ends, so follow the rules of the async [`Leadership`](crate::recipes::Leadership).
///
/// Dropping the handle leaves the election, and waits up to one second for the release.
#[derive(derive_more::Debug)]
#[debug("{:?}", _0.leadership)]
#[must_use = "dropping the handle leaves the election, and ends its term at once"]
pub struct Leadership(ScopeGuard<Inner, fn(Inner)>);

struct Inner {
    leadership: redlock_core::Leadership,
    bridge: Arc<Bridge>,
}

impl Leadership {
    /// The current term, if this process leads. This sends no request.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        self.0.leadership.term().map(|term| self.wrap(term))
    }

    /// Waits until this process leads, at most for `limit`. Returns `None` if it does not lead by
    /// then. It still takes part in the election.
    ///
    /// # Errors
    ///
    /// Any error from [`Leadership::elected`](crate::recipes::Leadership::elected), and a [refusal
    /// to wait](super#refusals-to-wait).
    pub fn elected(&self, limit: Duration) -> Result<Option<Term>, Error> {
        let elected = async { timeout(limit, self.0.leadership.elected()).await.ok() };
        let term = self.0.bridge.wait(elected)?.transpose()?;
        Ok(term.map(|term| self.wrap(term)))
    }

    /// Ends this term, if it is still the current one. This does not wait:
    /// [`Leadership::step_down`](crate::recipes::Leadership::step_down).
    pub fn step_down(&self, term: &Term) {
        // After a fork, the election belongs to the parent process.
        if !self.0.bridge.is_forked() {
            self.0.leadership.step_down(term);
        }
    }

    /// Leaves the election, and waits for the release:
    /// [`Leadership::resign`](crate::recipes::Leadership::resign).
    ///
    /// # Errors
    ///
    /// A [refusal to wait](super#refusals-to-wait). The lock is then released in the background.
    pub fn resign(self) -> Result<(), Error> {
        let Inner { leadership, bridge } = ScopeGuard::into_inner(self.0);
        bridge.wait(leadership.resign())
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
        bridge.wait_at_most(leadership.resign());
    }
}

/// One period of leadership. It dereferences to the async [`Term`](crate::recipes::Term) for the
/// methods that never wait.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Term {
    #[deref]
    term: redlock_core::Term,
    bridge: Arc<Bridge>,
}

impl Term {
    /// A signal with which threads can detect the end of the term.
    #[must_use]
    pub fn loss_signal(&self) -> LossSignal {
        LossSignal::new(self.term.loss_signal(), &self.bridge)
    }
}

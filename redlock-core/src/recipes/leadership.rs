//! An election that runs in the background: [`Leadership`].

use std::{
    mem,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, channel::oneshot};

use super::leader::{Election, Term};
use crate::{
    outcome::Error,
    runtime::{DropSignal, NoRuntime, locked},
};

impl Election {
    /// Takes part in the election in a background task, and returns a handle to it.
    ///
    /// Prefer [`run`](Self::run) if the leader's work fits into one body, because `run` stops that
    /// body when the term ends. With a handle, that is up to you: read [`Leadership`] first.
    ///
    /// Errors, such as a missing async runtime, are returned by [`Leadership::elected`].
    pub fn spawn(&self) -> Leadership {
        let status = Arc::new(Status::default());
        let (leave, has_left) = oneshot::channel::<()>();
        let (running, ended) = oneshot::channel::<()>();

        let of_body = Arc::clone(&status);
        let election = self.run_with_shutdown(has_left, move |term: Term| async move {
            of_body.publish(Ok(Some(term.clone())));
            term.shutdown().await;
        });
        // The guard also publishes its error if the runtime drops the task, or never starts it.
        let of_task = Arc::clone(&status);
        let mut why_ended = scopeguard::guard(Error::from(NoRuntime), move |error| {
            of_task.publish(Err(error));
            drop(running);
        });
        let task = async move {
            if let Err(error) = election.await {
                *why_ended = error;
            }
        };
        let _ = self.runtime().spawn(task.boxed());
        Leadership {
            status,
            leave,
            ended,
        }
    }
}

/// A handle to an election that runs in the background. Created by [`Election::spawn`].
///
/// ```
/// # use redlock_core::{Error, Fence, Redlock};
/// # async fn schedule_for_ever(_: Fence) {}
/// async fn scheduler(redlock: Redlock) -> Result<(), Error> {
///     let leadership = redlock.leader("scheduler").spawn();
///     loop {
///         let term = leadership.elected().await?;
///         let loss = term.loss();
///         tokio::select! {
///             biased; // takes no further step after the loss
///             _ = loss.lost() => println!("no longer the leader"),
///             () = schedule_for_ever(term.fence()) => {}
///         }
///     }
/// }
/// ```
///
/// The process takes part until the handle is dropped or [resigns](Self::resign), also during
/// outages. After a lost term, it takes part again a second later.
///
/// # Nothing stops your work
///
/// The handle only reports whether this process leads. So follow these rules:
///
/// * Let the work own the handle. Dropping it ends the term at once, also if it was a temporary, as
///   in `election.spawn().elected().await`.
/// * Stop the work when [`Term::loss`] reports the end of the term. Do not copy the leadership into
///   a flag of your own, which could stay set: call [`term`](Self::term) each time.
/// * End the work before you resign, because the next leader starts at once.
/// * If the storage rejects the [fencing token](Term::fence), resign and spawn again. The term may
///   still be valid, but only a new one has a larger token.
/// * If a task that does the work panics or hangs, this process still leads. Let that task own the
///   handle, so that a panic drops it. Against a hang, set a
///   [`progress_timeout`](Election::progress_timeout).
#[derive(derive_more::Debug)]
#[debug("Leadership {{ term: {:?}, .. }}", self.term())]
#[must_use = "dropping the handle leaves the election, and ends its term at once"]
pub struct Leadership {
    status: Arc<Status>,
    /// Dropping this leaves the election.
    leave: oneshot::Sender<()>,
    /// Resolves when the task has ended.
    ended: oneshot::Receiver<()>,
}

impl Leadership {
    /// The current term, if this process leads. This sends no request.
    pub fn term(&self) -> Option<Term> {
        let latest = locked(&self.status.0).latest.clone();
        latest.ok()?.filter(is_current)
    }

    /// Waits until this process leads, and returns the term. If it already leads, this returns at
    /// once.
    ///
    /// # Errors
    ///
    /// The error that has ended the election, as for [`Election::run`]: invalid settings, or nodes
    /// that are unusable before the first term, for example because of a wrong password.
    /// [`Error::NoRuntime`] if there was no runtime for the election's task, or if it has shut down.
    /// All later calls return the same error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing. The process still takes part, and may become the leader.
    pub async fn elected(&self) -> Result<Term, Error> {
        loop {
            let (latest, changed) = self.status.watch();
            if let Some(term) = latest?.filter(is_current) {
                return Ok(term);
            }
            let _ = changed.await;
        }
    }

    /// Leaves the election. If this process leads, this ends the term, and waits for the release of
    /// its lock. Dropping the handle does the same, but releases in the background.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    pub async fn resign(self) {
        drop(self.leave);
        let _ = self.ended.await;
    }
}

/// What the task of an election shares with its handle.
#[derive(Default)]
struct Status(Mutex<State>);

struct State {
    /// The latest term, which may be over, or the error that has ended the election.
    ///
    /// Nothing has to clear it, because a term knows when it has ended. A flag could stay set: the
    /// body that would clear it is dropped when the lock is lost.
    latest: Latest,
    changed: DropSignal,
}

type Latest = Result<Option<Term>, Error>;

impl Status {
    fn publish(&self, latest: Latest) {
        let changed = DropSignal::default();
        let previous = mem::replace(&mut *locked(&self.0), State { latest, changed });
        // This runs wakers, so the mutex must be unlocked by now.
        drop(previous);
    }

    /// Returns the latest value, and a future that resolves at the next one.
    fn watch(&self) -> (Latest, oneshot::Receiver<()>) {
        let mut state = locked(&self.0);
        (state.latest.clone(), state.changed.subscribe())
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            latest: Ok(None),
            changed: DropSignal::default(),
        }
    }
}

fn is_current(term: &Term) -> bool {
    term.loss().is_valid()
}

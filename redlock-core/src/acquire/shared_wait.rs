//! What the tasks that wait for one lock share, and pass on to each other.

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use futures::future::BoxFuture;

use super::trace::AcquireTrace;
use crate::{
    fanout::{Nodes, Place},
    held::{Guard, ValidSettings},
    outcome::{Action, Error, Report},
    rules::{Responses, Retry},
    runtime::locked,
    types::{Owner, ResourceSet},
};

/// What all tasks in a queue share.
#[derive(Default)]
pub(crate) struct SharedWait {
    obstacle: Mutex<Obstacle>,
    /// The place of this process in the queue on the nodes.
    pub(super) place: Mutex<Option<Arc<Place>>>,
    /// Whether the work is in a pause of its retry policy. The next task then starts anew, with the
    /// shortest pause and all of its attempts. It still inherits the place.
    pub(super) is_polling: AtomicBool,
}

/// Why the tasks in a queue do not have the lock.
#[derive(Clone, Default)]
pub(crate) enum Obstacle {
    /// The first attempt is still running.
    #[default]
    Unknown,
    /// An earlier task has got the lock, or others hold the permits of a recipe.
    Others,
    /// The last attempt failed.
    Failed(Box<Error>),
}

/// The wait at the nodes, including a running attempt. If the first task gives up, the next one
/// continues it. Otherwise, under overload, no task would be first for long enough to complete an
/// attempt.
pub(crate) struct Work {
    pub(crate) key: WorkKey,
    pub(crate) trace: AcquireTrace,
    pub(crate) future: BoxFuture<'static, Result<Guards, Error>>,
}

/// What a task wants. It continues only [`Work`] with an equal key.
#[derive(PartialEq)]
pub(crate) struct WorkKey {
    pub(crate) settings: ValidSettings,
    pub(crate) owner: Option<Owner>,
    pub(crate) retry: Retry,
    /// What a recipe acquires while it holds the lock. Empty for a plain lock.
    pub(crate) purpose: String,
}

/// The result of a wait.
pub(crate) struct Guards {
    /// The lock that the queue belongs to.
    pub(crate) lock: Guard,
    /// What a recipe has acquired while it held that lock.
    pub(crate) more: Vec<Guard>,
}

impl Obstacle {
    /// The error for a task that gives up. A running attempt is not a failure of its nodes.
    pub(crate) fn into_error(self, nodes: &Nodes, resources: &ResourceSet) -> Error {
        let report = |responses| {
            Box::new(Report::without_errors(
                &nodes.labels,
                Action::Acquire,
                resources,
                responses,
            ))
        };
        match self {
            Self::Unknown => Error::Unavailable(report(Responses::new(nodes.quorum))),
            Self::Others => Error::Contended(report(Responses::not_asked(nodes.quorum))),
            Self::Failed(error) => *error,
        }
    }
}

impl SharedWait {
    pub(super) fn obstacle(&self) -> Obstacle {
        locked(&self.obstacle).clone()
    }

    pub(super) fn set_obstacle(&self, obstacle: Obstacle) {
        *locked(&self.obstacle) = obstacle;
    }

    /// Records that others come first, unless an attempt has already shown why the tasks wait.
    pub(crate) fn set_blocked(&self) {
        let mut obstacle = locked(&self.obstacle);
        if matches!(*obstacle, Obstacle::Unknown) {
            *obstacle = Obstacle::Others;
        }
    }

    /// Gives up the place of this process in the queue on the nodes, if it has one.
    pub(crate) fn leave(&self) {
        let place = locked(&self.place).take();
        if let Some(place) = place {
            place.leave();
        }
    }
}

impl Drop for SharedWait {
    fn drop(&mut self) {
        self.leave();
    }
}

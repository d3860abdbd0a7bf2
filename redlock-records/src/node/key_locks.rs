//! Serializes requests per resource, so that a release can't overtake its acquire.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use futures::{
    FutureExt,
    channel::oneshot::{self, Receiver, Sender},
    future::{Shared, join_all},
};
use redlock_core::{Resource, locked};

/// Maps each resource with pending requests to the completion of the most recent one.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<Mutex<HashMap<Resource, End>>>);

/// Resolves when a [`Turn`] is dropped.
type End = Shared<Receiver<()>>;

/// A request's place in line for its resources. Dropping it lets the next requests start.
pub(super) struct Turn {
    turns: Turns,
    names: Vec<Resource>,
    earlier: Vec<End>,
    end: End,
    _running: Sender<()>,
}

impl Turns {
    /// Queues behind all earlier requests for these resources. All the queues are joined
    /// atomically, so two requests can't deadlock.
    pub(super) fn take(&self, names: &[Resource]) -> Turn {
        let (running, end) = oneshot::channel();
        let end = end.shared();
        let mut latest = locked(&self.0);
        let earlier = names
            .iter()
            .filter_map(|name| latest.insert(name.clone(), end.clone()));
        Turn {
            turns: self.clone(),
            names: names.to_vec(),
            earlier: earlier.collect(),
            end,
            _running: running,
        }
    }
}

impl Turn {
    /// Waits for earlier requests to finish. Even a cancelled request must do this, because each
    /// request only waits for its immediate predecessors.
    pub(super) async fn wait(&mut self) {
        join_all(self.earlier.drain(..)).await;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut latest = locked(&self.turns.0);
        for name in &self.names {
            if latest.get(name).is_some_and(|end| end.ptr_eq(&self.end)) {
                latest.remove(name);
            }
        }
    }
}

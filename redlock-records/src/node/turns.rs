//! Keeps the requests about each resource in order, so that no release overtakes its acquire.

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

/// The end of the latest request about each resource that has one.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<Mutex<HashMap<Resource, End>>>);

/// Resolves when a [`Turn`] is dropped.
type End = Shared<Receiver<()>>;

/// The place of a request among those about its resources. Dropping it lets the next ones start.
pub(super) struct Turn {
    turns: Turns,
    names: Vec<Resource>,
    earlier: Vec<End>,
    end: End,
    _running: Sender<()>,
}

impl Turns {
    /// Lines up behind all earlier requests about these resources. It does so for all of them in
    /// one step, so two requests cannot wait for each other.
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
    /// Waits until the earlier requests have ended. Even a request that is no longer wanted must do
    /// so, because the next one waits only for this one.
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

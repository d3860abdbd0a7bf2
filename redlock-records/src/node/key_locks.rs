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
pub(super) struct KeyLocks(Arc<Mutex<HashMap<Resource, Completion>>>);

/// Resolves when a [`KeyGuard`] is dropped. `Shared` can lose a wakeup if several threads poll it,
/// but all requests run on the background thread.
type Completion = Shared<Receiver<()>>;

/// A request's place in line for its resources. Dropping it lets the next requests start.
pub(super) struct KeyGuard {
    key_locks: KeyLocks,
    names: Vec<Resource>,
    predecessors: Vec<Completion>,
    completion: Completion,
    _running: Sender<()>,
}

impl KeyLocks {
    /// Queues behind all earlier requests for these resources. All the queues are joined
    /// atomically, so two requests can't deadlock.
    pub(super) fn enqueue(&self, names: &[Resource]) -> KeyGuard {
        let (running, completion) = oneshot::channel();
        let completion = completion.shared();
        let mut latest = locked(&self.0);
        let predecessors = names
            .iter()
            .filter_map(|name| latest.insert(name.clone(), completion.clone()));
        KeyGuard {
            key_locks: self.clone(),
            names: names.to_vec(),
            predecessors: predecessors.collect(),
            completion,
            _running: running,
        }
    }
}

impl KeyGuard {
    /// Waits for earlier requests to finish. Even a cancelled request must do this, because each
    /// request only waits for its immediate predecessors.
    pub(super) async fn wait(&mut self) {
        join_all(self.predecessors.drain(..)).await;
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut latest = locked(&self.key_locks.0);
        for name in &self.names {
            if latest
                .get(name)
                .is_some_and(|completion| completion.ptr_eq(&self.completion))
            {
                latest.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;

    #[test]
    fn new_request_waits_for_second_after_first_finishes() {
        let locks = KeyLocks::default();
        let enqueue = || locks.enqueue(&[name("a")]);
        let first = enqueue();
        let _second = enqueue();
        drop(first);
        assert_eq!(enqueue().wait().now_or_never(), None);
    }

    #[test]
    fn finished_requests_leave_no_entries() {
        let locks = KeyLocks::default();
        let first = locks.enqueue(&[name("a"), name("b")]);
        let mut second = locks.enqueue(&[name("b"), name("c")]);
        drop(first);
        second.wait().now_or_never().unwrap();
        drop(second);
        assert!(locked(&locks.0).is_empty());
    }
}

use std::{collections::HashMap, sync::Mutex};

use futures::channel::oneshot;

use crate::{
    runtime::{DropSignal, locked},
    types::Resource,
};

/// The tasks of this process that wait for a value which another task may be computing.
///
/// They are all notified when the value is stored, so they need not acquire the lock one by one.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Mutex<HashMap<Resource, DropSignal>>);

impl Watchers {
    /// Resolves at the next notification.
    pub(crate) fn watch(&self, resource: &Resource) -> oneshot::Receiver<()> {
        let mut signals = locked(&self.0);
        if signals.len() == signals.capacity() {
            signals.retain(|_, signal| signal.is_awaited());
        }
        signals.entry(resource.clone()).or_default().subscribe()
    }

    /// Notifies the watchers of this resource that its value is now in the cache.
    pub(crate) fn notify(&self, resource: &Resource) {
        let signal = locked(&self.0).remove(resource);
        // This runs the wakers of the waiting tasks, which must not happen while the mutex is
        // locked.
        drop(signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_reaches_only_the_current_watchers_of_its_resource() {
        let watchers = Watchers::default();
        let [a, b] = ["a", "b"].map(|name| Resource::try_new(name).unwrap());
        let [first, second, other] = [&a, &a, &b].map(|name| watchers.watch(name));
        watchers.notify(&a);
        let later = watchers.watch(&a);
        // A notification drops the sender.
        let notified = [first, second, other, later].map(|mut one| one.try_recv().is_err());
        assert_eq!(notified, [true, true, false, false]);
    }

    #[test]
    fn dropped_watchers_do_not_accumulate() {
        let watchers = Watchers::default();
        let mut kept = watchers.watch(&Resource::try_new("kept").unwrap());
        for number in 0..1_000 {
            drop(watchers.watch(&Resource::try_new(number.to_string()).unwrap()));
        }
        assert!(locked(&watchers.0).len() < 100);
        assert_eq!(kept.try_recv(), Ok(None));
    }
}

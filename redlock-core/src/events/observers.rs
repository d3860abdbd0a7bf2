use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use super::Observer;

/// The observers of a `Redlock`, in the order in which they were added.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observers(Vec<Arc<dyn Observer>>);

impl Observers {
    pub(crate) fn add(&mut self, observer: impl Observer) {
        self.0.push(Arc::new(observer));
    }

    /// Whether there are any observers. Without them, a lock creates no events.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.0.is_empty()
    }

    /// Calls each observer. No mutex may be locked, because an observer can call any method of a lock.
    ///
    /// Panics are caught, so that a faulty observer cannot interrupt a request or a clean-up.
    pub(crate) fn notify(&self, event: impl Fn(&dyn Observer)) {
        #[cfg(feature = "mutants")]
        event(&crate::secret_search::EventSearch);
        for observer in &self.0 {
            let _ = catch_unwind(AssertUnwindSafe(|| event(&**observer)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::events::Warning;

    /// Records its name, and panics the first time.
    #[derive(Debug)]
    struct Named(&'static str, Arc<Mutex<Vec<&'static str>>>);

    impl Observer for Named {
        fn warned(&self, _: &Warning) {
            let first = {
                let mut called = self.1.lock().unwrap();
                called.push(self.0);
                called.iter().filter(|name| **name == self.0).count() == 1
            };
            if first {
                panic!("a bug in an observer");
            }
        }
    }

    #[test]
    fn a_panic_does_not_affect_other_events_or_observers() {
        let called = Arc::<Mutex<_>>::default();
        let mut observers = Observers::default();
        assert!(!observers.is_enabled());
        for name in ["a", "b"] {
            observers.add(Named(name, Arc::clone(&called)));
        }
        let warning = Warning::NoNotifications { label: Arc::from("a"), error: None };
        assert!(observers.is_enabled());
        observers.notify(|observer| observer.warned(&warning));
        observers.notify(|observer| observer.warned(&warning));
        assert_eq!(*called.lock().unwrap(), ["a", "b", "a", "b"]);
    }
}

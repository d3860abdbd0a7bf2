//! Verifies that the blocking API is safe to call from thread-local destructors, using in-memory
//! nodes.
//!
//! This test has its own binary. Once any test in a process has paused Tokio's clock, reading the
//! clock accesses a Tokio thread-local, and panics if it has already been destroyed.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{cell::RefCell, sync::mpsc, thread, time::Duration};

use redlock_testkit::MemoryNode;
use redlocks::{Error, blocking::Redlock};

/// Blocking calls in a destructor succeed while Tokio's thread-local exists, and return an error
/// once it has been destroyed. One thread-local is initialized before Tokio's and one after, so
/// that one of them outlives Tokio's regardless of destruction order.
#[test]
fn blocking_calls_in_thread_local_destructor_succeed_or_return_an_error() {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    let builder = redlocks::Redlock::builder().nodes(nodes.clone());
    let redlock = Redlock::new(builder.ttl(LONG)).unwrap();
    let (sender, receiver) = mpsc::channel();
    let destructor = |name: &'static str| {
        let redlock = redlock.clone();
        let sender = sender.clone();
        let guard = redlock.lock(name).unwrap();
        let other = redlock.lock([name, "_other"].concat()).unwrap();
        move || {
            let acquired = redlock.lock("r").map(drop);
            let listed = redlock.list("").map(drop);
            let released = other.release().map(drop);
            drop(guard);
            sender.send([acquired, listed, released]).unwrap();
        }
    };
    let first = destructor("first");
    let second = destructor("second");
    let lock = redlock.lock_options("r");
    let exiting = thread::spawn(move || {
        FIRST_VALUE.set(Some(OnDrop(Some(Box::new(first)))));
        drop(lock.acquire().unwrap());
        SECOND_VALUE.set(Some(OnDrop(Some(Box::new(second)))));
    });
    exiting.join().unwrap();
    let both: Vec<_> = receiver.try_iter().collect();
    let refused = both.iter().filter(|results| {
        results.iter().all(
            |results| matches!(results, Err(Error::CannotBlock { message, .. }) if message.contains("exiting")),
        )
    });
    assert_eq!(refused.count(), 1, "{both:?}");
    assert!(
        both.iter().any(|results| results.iter().all(Result::is_ok)),
        "{both:?}"
    );
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.map(|node| node.keys().len()), [0; 3]);
}

/// Calls a function when dropped. Used here to run code in a thread-local destructor.
struct OnDrop(Option<Box<dyn FnOnce()>>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.take().unwrap()();
    }
}

thread_local! {
    static FIRST_VALUE: RefCell<Option<OnDrop>> = const { RefCell::new(None) };
    static SECOND_VALUE: RefCell<Option<OnDrop>> = const { RefCell::new(None) };
}

const LONG: Duration = Duration::from_secs(60);

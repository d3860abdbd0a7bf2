//! Drives the async API from threads that have no runtime.

use std::{
    mem, process,
    sync::{
        atomic::{AtomicU32, Ordering},
        mpsc,
    },
    time::Duration,
};

use redlock_core::{Error, Redlock, RedlockBuilder, RuntimeThread};
use tokio::runtime::Handle;

/// An async client, plus the background thread that runs its connections, timers and renewals.
/// Dropping it blocks briefly while pending releases complete.
#[derive(Debug)]
#[expect(
    unnameable_types,
    reason = "in the signatures of a trait that other crates cannot implement"
)]
pub struct Bridge {
    pub(super) redlock: Redlock,
    runtime: Handle,
    /// The ID of the process that created the bridge, used to detect a fork. It is atomic so that
    /// tests can change it.
    pid: AtomicU32,
}

impl Bridge {
    pub(super) fn start(builder: RedlockBuilder) -> Result<Self, Error> {
        let thread = RuntimeThread::default();
        let redlock = builder.default_runtime(thread.clone()).build()?;
        let runtime = thread.handle().map_err(|error| {
            Error::cannot_block(format!("failed to start the background thread: {error}"))
        })?;
        Ok(Self {
            redlock,
            runtime: runtime.clone(),
            pid: AtomicU32::new(process::id()),
        })
    }

    /// Polls `future` on the current thread until it is ready. The background thread drives its
    /// connections and timers.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T, Error> {
        let cannot_block = |context| Error::cannot_block(format!("cannot block {context}"));
        if self.is_forked() {
            // Dropping `future` could release locks that belong to the parent process.
            mem::forget(future);
            return Err(cannot_block(
                "in a forked process: create a new `Redlock` after the fork",
            ));
        }
        match Handle::try_current() {
            Ok(_) => Err(cannot_block(
                "inside an async runtime: use the async API instead",
            )),
            // `block_on` would panic, and a panic in a thread-local destructor aborts the process.
            Err(error) if error.is_thread_local_destroyed() => {
                Err(cannot_block("in a destructor while the thread is exiting"))
            }
            Err(_) => Ok(self.runtime.block_on(future)),
        }
    }

    /// Runs `future` on the background thread and waits up to [`DROP_TIMEOUT`] for it. If this
    /// thread isn't allowed to block, `future` is dropped instead.
    ///
    /// This never panics, so it can be used while a panic unwinds.
    pub(super) fn run_cleanup(&self, future: impl Future<Output = ()> + Send + 'static) {
        if is_inside_runtime() {
            return;
        }
        let (alive, done) = mpsc::channel::<()>();
        self.runtime.spawn(async move {
            future.await;
            drop(alive);
        });
        // Nothing is sent: this returns when the task drops `alive`, or on timeout.
        let _ = done.recv_timeout(DROP_TIMEOUT);
    }

    /// Whether this process was forked after the thread started. A forked child has no background
    /// thread, may inherit locked mutexes, and must leave the parent's locks alone.
    pub(super) fn is_forked(&self) -> bool {
        self.pid.load(Ordering::Relaxed) != process::id()
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        let redlock = self.redlock.clone();
        if self.is_forked() {
            // Dropping the last clone would wake a thread that does not exist here.
            mem::forget(redlock);
            return;
        }
        self.run_cleanup(async move {
            redlock.flush(DROP_TIMEOUT).await;
        });
    }
}

/// Whether this thread belongs to an async runtime, where waiting would block other tasks. False
/// for a thread that is exiting.
fn is_inside_runtime() -> bool {
    Handle::try_current().is_ok()
}

/// How long a destructor waits for releases. Healthy nodes respond much sooner, and failing nodes
/// must not hold up process exit for long.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, sync::Arc};

    use redlock_core::ComputeError;
    use redlock_testkit::{MemoryCache, MemoryNode};

    use super::*;
    use crate::blocking::{Guard, Listing, ListingError, ReentrantGuard};

    const MINUTE: Duration = Duration::from_secs(60);

    fn start(nodes: &[MemoryNode]) -> Bridge {
        Bridge::start(Redlock::builder().nodes(nodes.to_vec()).ttl(MINUTE)).unwrap()
    }

    /// Simulates a fork by changing the recorded process ID, since a real fork requires unsafe
    /// code. Unlike in a real child process, the runtime thread keeps running, so any release sent
    /// by mistake takes effect.
    fn fork(bridge: &Bridge) {
        bridge.pid.fetch_add(1, Ordering::Relaxed);
    }

    fn is_fork_error(error: &Error) -> bool {
        matches!(error, Error::CannotBlock { message, .. } if message.contains("forked process"))
    }

    fn count_keys(nodes: &[MemoryNode]) -> usize {
        nodes.iter().map(|node| node.keys().len()).sum()
    }

    #[test]
    fn forked_child_cannot_use_or_release_parent_locks() {
        let nodes = MemoryNode::cluster(3);
        let parent = start(&nodes);
        let acquired = |name| {
            parent
                .block_on(parent.redlock.lock(name).into_future())
                .unwrap()
                .unwrap()
        };
        let one = acquired("one");
        let other = acquired("other");
        let owner = parent.redlock.lock("nested").reentrant();
        let nested = parent.block_on(owner.acquire()).unwrap().unwrap();
        let listed = parent
            .block_on(async { parent.redlock.list("") })
            .unwrap()
            .unwrap();
        let runtime = parent.runtime.clone();
        let original = parent.redlock.clone();
        fork(&parent);
        let child = Arc::new(parent);

        let assert_fork_error = |error: Error| assert!(is_fork_error(&error), "{error}");
        assert_fork_error(
            child
                .block_on(child.redlock.lock("new").into_future())
                .unwrap_err(),
        );
        let guard = Guard::new(one, &child);
        assert_fork_error(guard.extend(MINUTE).unwrap_err());
        assert_fork_error(guard.lost(MINUTE).unwrap_err());
        let mut listing = Listing {
            locks: Some(Box::pin(listed)),
            bridge: Arc::clone(&child),
        };
        assert!(matches!(
            listing.next(),
            Some(Err(ListingError::CannotBlock(error))) if is_fork_error(&error)
        ));
        assert!(listing.next().is_none());
        assert_fork_error(Guard::new(other, &child).release().unwrap_err());
        drop(guard);
        drop(ReentrantGuard::new(nested, &child));
        drop(listing);
        drop(child);
        // Wait for any stray releases to complete.
        assert!(runtime.block_on(original.flush(MINUTE)));
        assert_eq!(count_keys(&nodes), 9, "the parent's locks were released");
    }

    #[test]
    fn forked_child_cannot_end_parent_leadership() {
        let nodes = MemoryNode::cluster(3);
        let redlock = crate::blocking::Redlock {
            bridge: Arc::new(start(&nodes)),
        };
        let original = redlock.bridge.redlock.clone();
        let [one, other] = ["one", "other"].map(|name| redlock.leader(name).spawn().unwrap());
        let terms = [&one, &other].map(|leadership| leadership.elected(MINUTE).unwrap().unwrap());
        fork(&redlock.bridge);

        one.step_down(&terms[0]);
        assert!(one.term().is_some(), "the parent stepped down");
        drop(one);
        assert!(is_fork_error(&other.resign().unwrap_err()));
        assert!(redlock.bridge.runtime.block_on(original.flush(MINUTE)));
        assert_eq!(count_keys(&nodes), 6, "the parent's locks were released");
    }

    /// The nodes own connections that the parent is still using.
    #[test]
    fn forked_child_does_not_drop_parent_nodes() {
        let node = Arc::new(MemoryNode::named("a"));
        let weak = Arc::downgrade(&node);
        let bridge = Bridge::start(Redlock::builder().node(node)).unwrap();
        fork(&bridge);
        drop(bridge);
        assert!(weak.upgrade().is_some());
    }

    #[test]
    fn fork_during_get_or_compute_does_not_release_parent_lock() {
        let nodes = MemoryNode::cluster(3);
        let redlock = crate::blocking::Redlock {
            bridge: Arc::new(start(&nodes)),
        };
        let original = redlock.bridge.redlock.clone();
        let cache = MemoryCache::on_tokio();
        let result = redlock.get_or_compute(&cache, "key", MINUTE).run(|| {
            fork(&redlock.bridge);
            Ok::<_, Infallible>("value".to_owned())
        });
        assert!(matches!(result, Err(ComputeError::Lock(error)) if is_fork_error(&error)));
        assert!(redlock.bridge.runtime.block_on(original.flush(MINUTE)));
        assert_eq!(count_keys(&nodes), 3, "the parent's lock was released");
    }
}

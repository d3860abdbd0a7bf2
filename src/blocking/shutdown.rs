//! A shutdown signal for threads that wait for a job.

use tokio::{sync::watch, task::coop::unconstrained};

/// A signal that ends calls to `run_with_shutdown` on other threads. Clones share the same signal.
///
/// # Examples
///
/// ```
/// # use std::{thread, time::Duration};
/// # use redlocks::blocking::{Redlock, Shutdown};
/// # fn example(redlock: Redlock) {
/// let shutdown = Shutdown::new();
/// let job = redlock.once("import", "2027-01", Duration::from_secs(3600));
/// thread::scope(|scope| {
///     scope.spawn(|| job.run_with_shutdown(&shutdown, |_| println!("importing")));
///     shutdown.request();
/// });
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Shutdown(watch::Sender<bool>);

impl Shutdown {
    /// Creates a signal that hasn't been requested yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests the shutdown, which also applies to all later calls.
    ///
    /// This isn't async-signal-safe. Call it from a thread that waits for signals, as the `ctrlc`
    /// crate's handler does.
    pub fn request(&self) {
        self.0.send_replace(true);
    }

    /// Returns `true` if the shutdown has been requested.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    pub(super) async fn requested(&self) {
        let mut receiver = self.0.subscribe();
        // This can't fail, since `self` keeps the channel open.
        let _ = unconstrained(receiver.wait_for(|is_requested| *is_requested)).await;
    }
}

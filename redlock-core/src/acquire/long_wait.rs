//! Reports long waits to observers.

use std::{
    convert::Infallible,
    future::pending,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures::{FutureExt, lock::Mutex};

use super::acquisition::Acquisition;
use crate::{
    events::EventKind,
    types::{Holder, Moment},
};

/// The interval at which a waiting acquisition is reported to observers.
const LONG_WAIT_INTERVAL: Duration = Duration::from_secs(30);

/// State shared by this process's long-waiting acquisitions of the same lock.
#[derive(Default)]
struct LongWaits {
    has_warned: AtomicBool,
    holder: Mutex<(Moment, Option<Holder>)>,
}

impl Acquisition {
    /// Runs concurrently with a wait and starts reporting it after [`LONG_WAIT_INTERVAL`].
    pub(super) async fn report_if_long(&self) -> Infallible {
        if !self.spec.trace.is_enabled() && !self.may_warn() {
            return pending().await;
        }
        self.sleep(LONG_WAIT_INTERVAL).await;
        // Boxed so that short waits don't pay for this future's memory.
        self.report_long_wait().boxed().await
    }

    /// Periodically reports the wait and the lock's current holder to observers. Acquisitions in
    /// this process that wait for the same lock emit at most one warning between them.
    async fn report_long_wait(&self) -> Infallible {
        let nodes = self.nodes();
        let resources = &self.spec.resources;
        let shared = nodes
            .warnings
            .long_waits
            .get::<LongWaits>(resources.first());
        let has_warned = &shared.has_warned;
        let mut elapsed = LONG_WAIT_INTERVAL;
        while self.spec.trace.is_enabled() || !has_warned.load(Ordering::Relaxed) {
            let holder = self.recent_holder(&shared).await;
            let holder = holder.as_ref();
            let held_for = holder.and_then(Holder::held_for).unwrap_or(elapsed);
            let should_warn = self.may_warn() && held_for >= self.spec.expected_hold;
            let kind = EventKind::LongWait {
                elapsed,
                holder,
                is_warning: should_warn && !has_warned.swap(true, Ordering::Relaxed),
            };
            nodes.observers.emit(resources, None, kind);
            self.sleep(LONG_WAIT_INTERVAL).await;
            elapsed = elapsed.saturating_add(LONG_WAIT_INTERVAL);
        }
        pending().await
    }

    fn may_warn(&self) -> bool {
        self.spec.expected_hold < Duration::MAX && self.nodes().observers.wants_warnings()
    }

    /// Looks up the holder, reusing the result if another acquisition has just done so.
    async fn recent_holder(&self, shared: &LongWaits) -> Option<Holder> {
        let (refresh_at, holder) = &mut *shared.holder.lock().await;
        if *refresh_at <= self.nodes().now() {
            *holder = self.find_holder().await;
            *refresh_at = self.nodes().now().saturating_add(Duration::from_secs(1));
        }
        holder.clone()
    }

    /// Returns the holder of the first resource that is held.
    async fn find_holder(&self) -> Option<Holder> {
        for resource in &self.spec.resources {
            if let Some(holder) = self.inspect(resource).await.ok()?.holder {
                return Some(holder);
            }
        }
        None
    }
}

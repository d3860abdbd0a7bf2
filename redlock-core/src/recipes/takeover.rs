//! Keeps work that multiple callers share from stalling along with one of them.

use std::{pin::pin, time::Duration};

use futures::{FutureExt, select_biased};

use crate::fanout::Nodes;

/// Awaits a future that drives shared work, polling it periodically even if it isn't woken.
///
/// The work's timers belong to the caller that polled it last. If that caller is no longer being
/// polled, or its runtime is idle or blocked, another caller has to take over.
pub(super) async fn with_takeover<T>(nodes: &Nodes, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future.fuse());
    loop {
        select_biased! {
            output = future => return output,
            () = nodes.timer(nodes.now().saturating_add(TAKEOVER_INTERVAL)).fuse() => {}
        }
    }
}

const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);

//! A scenario for the restart watch.

use std::{rc::Rc, time::Duration};

use futures::FutureExt;
use redlock_core::{Redlock, Renewal, RestartPolicy};
use redlock_testkit::MemoryNode;

use super::steps::{maybe_cancel, pause};
use crate::{
    runtime::{sleep, sleep_until},
    scheduler::{MS, below, choose, one_in},
    world::{TTL, World, is_calm},
};

/// The nodes restart while locks are being acquired, extended, or checked after an earlier restart.
pub async fn restart() {
    let world = World::new();
    let loses_data = !one_in(4);
    for name in ["a", "b"].into_iter().take(1 + below(2) as usize) {
        world.spawn(async move |world, client| hold(world, client, name, loses_data).await);
    }
    if one_in(2) {
        pause().await;
        world.restart_nodes(MemoryNode::crash);
    }
    pause().await;
    if loses_data {
        world.restart_nodes(MemoryNode::crash_with_data_loss);
    }
    world.finish_after(TTL).await;
}

async fn hold(world: Rc<World>, client: Redlock, name: &str, loses_data: bool) {
    let renewal = choose(&[Renewal::off(), Renewal::default()]);
    let Ok(guard) = client.lock(name).renewal(renewal).await else {
        return;
    };
    if one_in(3) {
        pause().await;
        maybe_cancel(guard.extend(TTL)).await;
    }
    for _ in 0..below(3) {
        pause().await;
        // This reschedules the lock from the holder's thread.
        guard.lost().now_or_never();
    }
    // A reply that was delayed by the restart only leads to a check once it has arrived.
    sleep(CHECK_TIME).await;
    sleep_until(RestartPolicy::HEAD_START).await;
    // A holder that is stalled for longer than its head start is promised nothing.
    if is_calm() {
        world.assert_exclusive(&guard);
        assert!(loses_data || guard.is_valid(), "an intact lock was lost");
    }
}

const CHECK_TIME: Duration = MS.saturating_mul(50);

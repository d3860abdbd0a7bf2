//! Scenarios in which acquisitions race with releases, cancellation and shutdown.

use std::{rc::Rc, time::Duration};

use futures::{
    FutureExt,
    future::{join, join_all},
    select_biased,
};
use redlock_core::Retry;

use super::{
    LOCKS, PERMITS,
    steps::{LockKind, hold, pause, unless_busy, use_lock},
};
use crate::{
    runtime::{shut_down, sleep},
    scheduler::{MS, below, choose, now},
    world::{World, assert_prompt, is_calm},
};

/// Several tasks contend for one of these kinds of lock.
pub async fn contention(kinds: &[LockKind]) {
    let world = start_contenders(choose(kinds));
    world.join_tasks().await;
    assert_prompt("serving all tasks", Duration::ZERO);
    world.finish().await;
}

/// The runtime drops all of its tasks concurrently.
pub async fn shutdown() {
    let world = start_contenders(choose(&[LOCKS, PERMITS, &[LockKind::Set]].concat()));
    for _ in 0..1 + below(4) {
        pause().await;
    }
    shut_down();
    world.finish().await;
}

/// Overlapping sets wait behind a backlog that is long enough to park them.
pub async fn parking() {
    // With a long retry delay, a parked waiter that is never activated stands out.
    let world = World::with_clients(1, |builder| builder.retry(Retry::fixed(2000 * MS)));
    let client = world.client();
    let (blocker, first) = join(
        client.lock("x").acquire(),
        client.lock_all(["a", "b", "c"]).acquire(),
    )
    .await;
    let waiter = |number| client.lock_all(["x".to_owned(), format!("y{number}")]);
    let mut backlog = Box::pin(join_all((0..16).map(waiter).map(IntoFuture::into_future)));
    select_biased! {
        _ = backlog.as_mut().fuse() => {}
        () = sleep(8 * MS).fuse() => {}
    }

    let started = now();
    for _ in 0..3 {
        world.spawn(async |world, client| use_lock(&world, &client, LockKind::Set).await);
    }
    pause().await;
    drop(first);
    world.join_tasks().await;
    assert_prompt("serving all tasks", started);
    drop((backlog, blocker));
    drop(client);
    world.finish().await;
}

/// A lock's only user tries it again right after giving it up, which must succeed.
pub async fn tries() {
    let world = World::with_clients(1, |builder| builder);
    world.spawn(async |world, client| {
        for _ in 0..4 {
            match unless_busy(client.lock("a").try_acquire().await).flatten() {
                Some(guard) => hold(&world, guard).await,
                None => assert!(!is_calm(), "a try was refused although the lock is free"),
            }
        }
    });
    world.finish().await;
}

fn start_contenders(kind: LockKind) -> Rc<World> {
    let world = World::new();
    for _ in 0..2 + below(3) {
        world.spawn(async move |world, client| {
            for _ in 0..1 + below(2) {
                pause().await;
                use_lock(&world, &client, kind).await;
            }
        });
    }
    world
}

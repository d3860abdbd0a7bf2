//! Scenarios in which several threads act on one held lock.

use std::{cell::Cell, rc::Rc, time::Duration};

use redlock_core::{LossSignal, Redlock, Renewal};

use super::steps::{maybe_cancel, pause};
use crate::{
    runtime::{sleep, sleep_until},
    scheduler::{MS, below, choose, max_jump, now, one_in},
    world::World,
};

const SHORT_TTL: Duration = Duration::from_millis(60);

/// A lock's end races with its renewal, an extension, a reset and a task that waits for its loss.
pub async fn expiry() {
    let renewal = choose(&[Renewal::off(), Renewal::default()]);
    let world = World::with_clients(1 + below(2), |builder| {
        builder.ttl(SHORT_TTL).renewal(renewal)
    });
    for _ in 0..2 {
        world.spawn(hold_until_around_expiry);
    }
    world.finish_after(200 * MS).await;
}

/// A reset races with an acquisition, and the holder keeps its guard without looking at it.
pub async fn reset() {
    let world = World::with_clients(1, |builder| builder);
    world.allow_lost_keys();
    world.spawn(async |world, client| {
        pause().await;
        if let Ok(guard) = client.lock("a").await {
            sleep(10 * MS).await;
            let is_late = max_jump().is_zero() && world.has_unreported_end(&guard);
            assert!(!is_late, "a loss was not reported");
        }
    });
    world.spawn(async |_, client| {
        pause().await;
        let _ = client.reset("a").await;
    });
    world.finish().await;
}

async fn hold_until_around_expiry(world: Rc<World>, client: Redlock) {
    let Ok(guard) = client.lock("a").await else {
        return;
    };
    world.assert_exclusive(&guard);
    let acquired_at = now();
    let expires_at = acquired_at + guard.remaining();
    // Aim for the times at which the library's own timers fire.
    let random_time = move || match below(4) {
        0 => acquired_at + below(3) * MS,
        1 => acquired_at + (17 + below(14)) * MS,
        _ => expires_at.saturating_sub(below(2) * below(12) * MS),
    };
    let end_at = random_time();
    let ended_at = Rc::new(Cell::new(Duration::MAX));

    let watch = assert_end_is_signaled(guard.loss_signal(), Rc::clone(&ended_at));
    world.spawn(async move |_, _| {
        sleep_until(choose(&[acquired_at, random_time(), end_at])).await;
        watch.await;
    });
    if one_in(3) {
        world.allow_lost_keys();
        world.spawn(async move |_, client| {
            sleep_until(choose(&[random_time(), end_at])).await;
            let _ = client.reset("a").await;
        });
    }
    if one_in(2) {
        sleep_until(random_time()).await;
        maybe_cancel(guard.extend(SHORT_TTL)).await;
    }

    sleep_until(end_at).await;
    world.assert_exclusive(&guard);
    match below(3) {
        0 => drop(guard),
        1 => _ = guard.release().await,
        _ => _ = client.release(&guard.into_lease()).await,
    }
    ended_at.set(now());
}

async fn assert_end_is_signaled(signal: LossSignal, ended_at: Rc<Cell<Duration>>) {
    let since = now();
    let reason = signal.lost().await;
    let is_late = max_jump().is_zero() && now() > ended_at.get().max(since);
    assert!(!is_late, "a loss signal missed the lock's end");
    let has_ended = !signal.is_valid() && signal.reason() == reason;
    assert!(has_ended, "a lock's end was undone");
}

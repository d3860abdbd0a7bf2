//! The randomized steps that scenarios are built from.

use std::{future::poll_fn, pin::pin, task::Poll};

use futures::FutureExt;
use redlock_core::{Error, Guard, Lock, Redlock};

use crate::{
    runtime::sleep,
    scheduler::{MS, below, choose, log, one_in},
    world::{TTL, World, is_calm},
};

#[derive(Clone, Copy)]
pub enum LockKind {
    Plain,
    Fenced,
    /// One of several overlapping sets of resources.
    Set,
    Semaphore(usize),
    ReaderWriter,
}

/// Waits for a lock or tries it, and holds it briefly.
pub async fn use_lock(world: &World, client: &Redlock, kind: LockKind) {
    let result = maybe_cancel(acquire(client, kind)).await;
    if let Some(guard) = result.and_then(unless_busy).flatten() {
        hold(world, guard).await;
    }
}

/// Holds a lock briefly, and then releases or drops it.
pub async fn hold(world: &World, guard: Guard) {
    log("holds the lock");
    world.assert_exclusive(&guard);
    pause().await;
    if one_in(8) {
        maybe_cancel(guard.extend(TTL)).await.and_then(unless_busy);
    }
    log("gives up the lock");
    if one_in(2) {
        maybe_cancel(guard.release()).await;
    }
}

/// Continues immediately, yields, or sleeps for up to 2 ms.
pub async fn pause() {
    if !one_in(4) {
        sleep(below(3) * MS).await;
    }
}

/// Runs `future`, but cancels it in a third of the calls.
pub async fn maybe_cancel<T>(future: impl Future<Output = T>) -> Option<T> {
    #[derive(Clone, Copy, PartialEq)]
    enum Cancel {
        AfterPoll,
        OnWakeup,
        OnTimer,
    }

    if !one_in(3) {
        return Some(future.await);
    }
    let when = choose(&[Cancel::AfterPoll, Cancel::OnWakeup, Cancel::OnTimer]);
    let mut future = pin!(future);
    let mut polls_left = 1 + below(6);
    let mut timer = pin!(sleep(polls_left * MS));
    poll_fn(|cx| {
        let is_due = match when {
            Cancel::AfterPoll | Cancel::OnWakeup => polls_left == 0,
            Cancel::OnTimer => timer.poll_unpin(cx).is_ready(),
        };
        if is_due {
            log("cancels its call");
            return Poll::Ready(None);
        }
        polls_left = polls_left.saturating_sub(1);
        if when == Cancel::AfterPoll && polls_left == 0 {
            cx.waker().wake_by_ref();
        }
        future.poll_unpin(cx).map(Some)
    })
    .await
}

/// Sometimes gives the lock a timeout that is short enough to elapse.
pub fn maybe_timeout<G>(lock: Lock<G>) -> Lock<G> {
    if one_in(4) {
        lock.timeout(below(6) * MS)
    } else {
        lock
    }
}

/// Returns `None` if the lock was busy. Other errors fail a calm execution.
pub fn unless_busy<T>(result: Result<T, Error>) -> Option<T> {
    match result {
        Err(Error::TimedOut { .. } | Error::AttemptRefused(_)) => None,
        Err(error) if is_calm() => panic!("unexpected error: {error}"),
        result => result.ok(),
    }
}

async fn acquire(client: &Redlock, kind: LockKind) -> Result<Option<Guard>, Error> {
    const SETS: [&[&str]; 4] = [&["a", "b"], &["b", "c"], &["a", "c"], &["a", "b", "c"]];

    let is_try = one_in(5);
    let lock = match kind {
        LockKind::Plain => client.lock("a"),
        LockKind::Fenced => client.lock("a").fenced().into(),
        LockKind::Set => client.lock_all(choose(&SETS)),
        LockKind::Semaphore(permits) => {
            let semaphore = client.semaphore("s", permits).configure_lock(maybe_timeout);
            if is_try {
                return semaphore.try_acquire().await;
            }
            return semaphore.acquire().await.map(Some);
        }
        LockKind::ReaderWriter => {
            let lock = client.rw_lock("rw").configure_lock(maybe_timeout);
            return match (is_try, one_in(2)) {
                (true, _) => lock.try_write().await,
                (false, true) => lock.write().await.map(Some),
                (false, false) => lock.read().await.map(Some),
            };
        }
    };
    let lock = maybe_timeout(lock);
    if is_try {
        return lock.try_acquire().await;
    }
    lock.acquire().await.map(Some)
}

//! Tests the in-memory backend (`redlocks::memory::builder`) as a long-running process uses it.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use redlocks::{
    Lease, Redlock, blocking,
    node::{Resource, Token, Ttl},
};
use redlocks_tests::FLUSH_TIMEOUT;

const MS: Duration = Duration::from_millis(1);

/// Abandons one lock per number, leaving behind an expiring key, a fence counter and a closed
/// subscription.
async fn abandon_locks(redlock: &Redlock, numbers: Range<u32>) {
    for number in numbers {
        let lock = redlock.lock(format!("order:{number}")).ttl(100 * MS);
        drop(lock.clone().fenced().await.unwrap().into_lease());
        lock.timeout(10 * MS).await.unwrap_err();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

/// Tokens keep increasing after a counter is pruned. Time is paused, so the clock can't account for
/// the later token being larger.
#[tokio::test(start_paused = true)]
async fn fencing_token_increases_after_counter_is_pruned() {
    let redlock = redlocks::memory::builder().build().unwrap();
    let fence = async |name: &str| {
        let guard = redlock.lock(name).fenced().await.unwrap();
        let fence = guard.fence();
        guard.release().await;
        fence
    };
    fence("account").await;
    let before = fence("account").await;
    for number in 0..5000 {
        fence(&format!("order:{number}")).await;
    }
    assert!(fence("account").await > before);
}

/// Tokens start from the wall clock, so they exceed any that an application stored before a
/// restart.
#[tokio::test]
async fn fencing_tokens_start_from_wall_clock() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
    let before = now();
    let redlock = redlocks::memory::builder().build().unwrap();
    let fence = redlock
        .lock("account")
        .fenced()
        .await
        .unwrap()
        .fence()
        .get();
    assert!(
        (before..now() + 1_000_000).contains(&fence.into()),
        "expected {fence} to be at or just above {before}"
    );
}

#[tokio::test(start_paused = true)]
async fn pruning_expired_locks_keeps_held_locks() {
    let redlock = redlocks::memory::builder().build().unwrap();
    let guard = redlock.lock("held").fenced().await.unwrap();
    abandon_locks(&redlock, 0..600).await;
    assert_eq!(
        redlock.inspect("held").await.unwrap().token(),
        Some(guard.token())
    );
}

#[tokio::test(start_paused = true)]
async fn another_task_unlocks_by_name_and_token() {
    let redlock = redlocks::memory::builder().build().unwrap();
    let lease = redlock.lock("job").await.unwrap().into_lease();
    let unlock = |token: &[u8]| {
        let name = Resource::new("job").unwrap();
        let ttl = Ttl::new(10_000 * MS).unwrap();
        let lease = Lease::new(name, Token::from_bytes(token).unwrap(), ttl);
        let redlock = redlock.clone();
        tokio::spawn(async move { redlock.release(&lease).await.is_released() })
    };
    assert!(!unlock(b"another token").await.unwrap());
    assert!(redlock.is_locked("job").await.unwrap());
    assert!(unlock(lease.token().as_bytes()).await.unwrap());
    assert!(!redlock.is_locked("job").await.unwrap());
}

#[test]
fn blocking_api_supports_in_memory_locks() {
    let redlock = blocking::Redlock::new(redlocks::memory::builder().ttl(600_000 * MS)).unwrap();
    let _guard = redlock.lock("job").unwrap();
    assert!(redlock.try_lock("job").unwrap().is_none());
}

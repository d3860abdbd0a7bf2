//! Scenarios for the recipes that share work between tasks.

use std::{
    cell::Cell,
    convert::Infallible,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use redlock_core::{Cache, CacheError, Redlock, Ttl, async_trait};

use super::steps::{LockKind, maybe_cancel, maybe_timeout, pause, unless_busy, use_lock};
use crate::{
    runtime::sleep,
    scheduler::{MS, below, max_jump, now, one_in},
    world::{TTL, World, assert_prompt, is_calm},
};

/// Concurrent calls on one reentrant owner share an acquisition, and some are cancelled.
pub async fn reentrant() {
    let world = World::new();
    let owner = maybe_timeout(world.client().lock("a")).reentrant();
    if one_in(2) {
        world.spawn(async |world, client| use_lock(&world, &client, LockKind::Plain).await);
    }
    for owner in vec![owner; 2 + below(2) as usize] {
        world.spawn(async move |world, _| {
            for _ in 0..1 + below(2) {
                pause().await;
                let result = if one_in(4) {
                    maybe_cancel(owner.try_acquire()).await
                } else {
                    maybe_cancel(async { owner.acquire().await.map(Some) }).await
                };
                if let Some(guard) = result.and_then(unless_busy).flatten() {
                    world.assert_exclusive(&guard);
                    pause().await;
                }
            }
        });
    }
    world.join_tasks().await;
    assert_prompt("serving the owner's calls", Duration::ZERO);
    world.finish().await;
}

/// Candidates are elected, and then step down, resign or stop making progress.
pub async fn leader() {
    let world = World::new();
    let progress_timeout = one_in(3).then_some(5 * MS);
    for _ in 0..1 + below(2) {
        world.spawn(async move |world, client| campaign(&world, &client, progress_timeout).await);
    }
    world.finish().await;
}

async fn campaign(world: &Rc<World>, client: &Redlock, progress_timeout: Option<Duration>) {
    let timeout = progress_timeout.unwrap_or(Duration::MAX);
    let leadership = client.leader("l").progress_timeout(timeout).spawn();
    let elected = maybe_cancel(leadership.elected()).await;
    if let Some(term) = elected.and_then(unless_busy) {
        let elected_at = now();
        pause().await;
        if let Some(timeout) = progress_timeout {
            // Nothing awaits the loss signal, so only the library's own tasks can notice.
            sleep(4 * timeout).await;
            let is_late = max_jump().is_zero() && leadership.term().is_some();
            assert!(!is_late, "a term outlived its progress timeout");
        } else if one_in(2) {
            leadership.step_down(&term);
            term.loss_signal().lost().await;
            assert_prompt("stepping down", elected_at);
        }
        world.spawn(async move |_, _| _ = maybe_cancel(term.shutdown_requested()).await);
    }
    if one_in(2) {
        let started = now();
        maybe_cancel(leadership.resign()).await;
        assert_prompt("resigning", started);
    }
}

/// Several tasks request a missing value, which is sometimes so large that they take turns to read
/// it.
pub async fn cache() {
    let world = World::new();
    let cache = Arc::new(ZeroCache::default());
    let size = if one_in(32) { 3 << 20 } else { 1 };
    let allowed_delay = Rc::new(Cell::new(Duration::ZERO));
    for _ in 0..2 + below(3) {
        let cache = Arc::clone(&cache);
        let allowed_delay = Rc::clone(&allowed_delay);
        world.spawn(async move |_, client| {
            pause().await;
            let request = client.get_or_compute(&*cache, "k", TTL);
            let value = request.run(async || {
                let is_cached = cache.size().is_some();
                assert!(!is_calm() || !is_cached, "a cached value was recomputed");
                pause().await;
                Ok::<_, Infallible>(vec![0; size])
            });
            match maybe_cancel(value).await {
                Some(Ok(value)) => assert_eq!(value.len(), size),
                Some(Err(error)) => assert!(!is_calm(), "unexpected error: {error}"),
                // The lock is kept this long if the cache write was cancelled.
                None => allowed_delay.set(allowed_delay.get() + 100 * MS),
            }
        });
    }
    world.join_tasks().await;
    assert_prompt("serving all tasks", allowed_delay.get().min(now()));
    world.finish().await;
}

/// A cache for a single value that consists of zeros. Storing only its size saves copying it.
#[derive(Debug, Default)]
struct ZeroCache(AtomicUsize);

impl ZeroCache {
    fn size(&self) -> Option<usize> {
        Some(self.0.load(Ordering::Relaxed)).filter(|size| *size > 0)
    }
}

#[async_trait]
impl Cache for ZeroCache {
    async fn read(&self, _: &str) -> Result<Option<Vec<u8>>, CacheError> {
        let size = self.size();
        pause().await;
        Ok(size.map(|size| vec![0; size]))
    }

    async fn write(&self, _: &str, value: &[u8], _: Ttl) -> Result<(), CacheError> {
        pause().await;
        self.0.store(value.len(), Ordering::Relaxed);
        Ok(())
    }
}

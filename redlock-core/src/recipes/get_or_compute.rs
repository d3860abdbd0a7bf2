use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, select},
    select_biased,
};

use super::cache_store::{Cache, CacheEntry, CacheError, CacheValue};
use crate::{
    acquire::LockSpec,
    client::{Lock, Redlock},
    events::AcquireFailure,
    held::Guard,
    outcome::Error,
    rules::Retry,
    runtime::{DropSignal, locked},
    types::{CacheAge, CacheLifetime},
};

impl Redlock {
    /// Returns a value from a cache, or computes it. However many clients ask at the same time,
    /// only one computes.
    ///
    /// The value is fresh for `fresh_for`, which must be at least a millisecond. Then it is
    /// computed again.
    ///
    /// The lock has the name `{key}#compute`, so use different keys in different caches. A [key
    /// prefix](crate::RedlockBuilder::key_prefix) applies to the lock and to the value.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # mod redlocks { pub use redlock_core::{self as cache, *}; }
    /// use redlocks::{Redlock, cache::{Cache, ComputeError}};
    ///
    /// async fn rates(
    ///     redlock: &Redlock,
    ///     cache: &dyn Cache,
    /// ) -> Result<String, ComputeError<std::io::Error>> {
    ///     let result = redlock
    ///         .get_or_compute(cache, "rates:eur", Duration::from_secs(60))
    ///         .stale_for(Duration::from_secs(600))
    ///         .run(async || ask_the_bank().await)
    ///         .await?;
    ///     Ok(result.into_value())
    /// }
    /// # async fn ask_the_bank() -> std::io::Result<String> { Ok(String::new()) }
    /// # let _ = rates;
    /// ```
    pub fn get_or_compute<'a>(
        &self,
        cache: &'a dyn Cache,
        key: impl Into<Arc<str>>,
        fresh_for: Duration,
    ) -> GetOrCompute<'a> {
        let key = key.into();
        GetOrCompute {
            lock: self
                .lock(format!("{key}#compute"))
                .timeout(Duration::from_secs(10)),
            cache,
            key: [self.key_prefix(), &key].concat(),
            fresh_for,
            stale_for: Duration::ZERO,
            cache_timeout: Duration::from_secs(2),
            on_cache_outage: OnOutage::Fail,
            on_lock_outage: OnOutage::Fail,
        }
    }
}

/// A request to read a value from a cache, or have one client compute it. Created by
/// [`Redlock::get_or_compute`].
///
/// | setting | default |
/// |---|---|
/// | [`stale_for`](Self::stale_for) | none: without a fresh value, callers wait |
/// | [`timeout`](Self::timeout) | 10 s |
/// | [`cache_timeout`](Self::cache_timeout) | 2 s |
/// | [`on_cache_outage`](Self::on_cache_outage), [`on_lock_outage`](Self::on_lock_outage) | [`OnOutage::Fail`] |
/// | [`configure_lock`](Self::configure_lock) | the settings of the `Redlock` |
#[derive(Clone, Debug)]
#[must_use = "nothing is read before it runs"]
pub struct GetOrCompute<'a> {
    lock: Lock,
    cache: &'a dyn Cache,
    /// Includes the key prefix.
    key: String,
    fresh_for: Duration,
    stale_for: Duration,
    cache_timeout: Duration,
    on_cache_outage: OnOutage,
    on_lock_outage: OnOutage,
}

/// What to do if the cache or the lock is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnOutage {
    /// Return an error. The value is never computed by two clients at the same time.
    #[default]
    Fail,
    /// Compute the value without the lock. Other clients may compute it at the same time.
    Compute,
}

/// A value, and where it comes from.
#[derive(Clone, Debug)]
pub struct CachedResult<T> {
    value: T,
    source: ValueSource,
}

/// Where a value comes from.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ValueSource {
    /// From the cache, and fresh.
    Cached,
    /// From the cache, but no longer fresh. Another client is computing the next value, or the lock
    /// is unavailable.
    Stale,
    /// Computed by this call, under the lock.
    Computed(StoreResult),
    /// Computed by this call without the lock, because of an [outage](OnOutage::Compute).
    Unlocked(StoreResult),
}

/// Whether a computed value is in the cache.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StoreResult {
    /// The value was stored.
    Yes,
    /// The lock was lost before the value was stored. Another client may have computed a newer one.
    TooLate,
    /// The cache failed.
    Failed(CacheError),
}

/// The error returned when a value could be neither read from the cache nor computed.
#[derive(Clone, Debug, derive_more::Display)]
#[non_exhaustive]
pub enum ComputeError<E> {
    /// The computation failed.
    Compute(E),
    /// The lock could not be acquired. [`Error::TimedOut`] means that another client was still
    /// computing.
    Lock(Error),
    /// The cache could not be read.
    Cache(CacheError),
}

/// Has no `source`, because `Display` already prints the inner error.
impl<E: std::fmt::Debug + std::fmt::Display> std::error::Error for ComputeError<E> {}

impl GetOrCompute<'_> {
    /// How long a value stays in the cache after it becomes stale. While another client computes
    /// the next one, callers get the old value instead of waiting.
    pub const fn stale_for(mut self, stale_for: Duration) -> Self {
        self.stale_for = stale_for;
        self
    }

    /// How long to wait for another client that computes the value. Does not limit the computation
    /// of this call.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// How long to wait for each answer of the cache.
    pub const fn cache_timeout(mut self, timeout: Duration) -> Self {
        self.cache_timeout = timeout;
        self
    }

    /// What to do if the cache cannot be read. A value that cannot be written is never an error:
    /// see [`StoreResult`].
    pub const fn on_cache_outage(mut self, outage: OnOutage) -> Self {
        self.on_cache_outage = outage;
        self
    }

    /// What to do if the lock is unavailable because too few nodes answer. A caller that waits
    /// notices that within five seconds.
    ///
    /// With [`OnOutage::Compute`], there is only one attempt, unless you set a [retry
    /// policy](Lock::retry) with [`configure_lock`](Self::configure_lock).
    pub const fn on_lock_outage(mut self, outage: OnOutage) -> Self {
        self.on_lock_outage = outage;
        self
    }

    /// Changes the settings of the lock, such as its [`max_hold`](Lock::max_hold).
    pub fn configure_lock(mut self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        self.lock = settings(self.lock);
        self
    }

    /// Returns the value from the cache, or computes and stores it.
    ///
    /// If the lock is lost during the computation, the caller still gets the value, but it is not
    /// [stored](StoreResult::TooLate).
    ///
    /// # Errors
    ///
    /// [`ComputeError`]. If the computation fails, the next caller tries again.
    ///
    /// # Panics
    ///
    /// If the computation panics.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the computation is dropped and the lock is released in the
    /// background.
    pub async fn run<T, E, F>(self, compute: F) -> Result<CachedResult<T>, ComputeError<E>>
    where
        T: CacheValue,
        F: AsyncFnOnce() -> Result<T, E>,
    {
        let lifetime = CacheLifetime::try_new(self.fresh_for, self.stale_for)
            .map_err(|error| ComputeError::Lock(error.into()))?;
        // Invalid settings are reported even if the cache has a value.
        let spec = self
            .lock
            .spec()
            .map_err(|error| ComputeError::Lock(error.into()))?;
        let client = &self.lock.client;
        let found = |value, source| Ok(CachedResult { value, source });

        // If the cache could not be read, it is not written either.
        let mut read_error = None;
        let acquired = match self.read().await {
            Ok(Some((value, CacheAge::Fresh))) => return found(value, ValueSource::Cached),
            Ok(Some((value, CacheAge::Stale))) if !self.stale_for.is_zero() => {
                // If another task of this process is computing, no request is needed.
                if client.queues.is_in_use(&spec.resources) {
                    return found(value, ValueSource::Stale);
                }
                match self.lock.try_acquire().await {
                    Ok(Some(guard)) => Some(Ok(guard)),
                    Err(error)
                        if !error.is_retryable() && !matches!(error, Error::TimedOut { .. }) =>
                    {
                        Some(Err(error))
                    }
                    Ok(None) | Err(_) => return found(value, ValueSource::Stale),
                }
            }
            Ok(_) => select_biased! {
                result = self.wait_for_lock().fuse() => Some(result),
                value = self.watch(&spec).fuse() => return found(value, ValueSource::Cached),
            },
            Err(error) if self.on_cache_outage == OnOutage::Compute => {
                read_error = Some(error);
                None
            }
            Err(error) => return Err(ComputeError::Cache(error)),
        };
        let guard = match acquired {
            Some(Err(error)) if self.on_lock_outage == OnOutage::Fail || !is_outage(&error) => {
                return Err(ComputeError::Lock(error));
            }
            acquired => acquired.and_then(Result::ok),
        };
        if guard.is_some() {
            // Another client may have computed the value while this one waited.
            match self.read().await {
                Ok(Some((value, CacheAge::Fresh))) => {
                    self.watchers(&spec).notify();
                    return found(value, ValueSource::Cached);
                }
                Ok(_) => {}
                Err(error) if self.on_cache_outage == OnOutage::Compute => read_error = Some(error),
                Err(error) => return Err(ComputeError::Cache(error)),
            }
        }

        let computed = match (compute().await, read_error) {
            (Err(error), _) => Err(ComputeError::Compute(error)),
            (Ok(value), Some(error)) => Ok((value, StoreResult::Failed(error))),
            (Ok(value), None) => {
                let stored = self.store(&value, lifetime, guard.as_ref()).await;
                Ok((value, stored))
            }
        };
        let source = if guard.is_some() {
            ValueSource::Computed
        } else {
            ValueSource::Unlocked
        };
        if let Some(guard) = guard {
            if matches!(computed, Ok((_, StoreResult::Yes))) {
                self.watchers(&spec).notify();
            }
            guard.release().await;
        }
        computed.map(|(value, stored)| CachedResult {
            value,
            source: source(stored),
        })
    }

    fn wait_for_lock(&self) -> BoxFuture<'static, Result<Guard, Error>> {
        let mut lock = self.lock.clone();
        if self.on_lock_outage == OnOutage::Compute {
            lock.retry.get_or_insert(Retry::none());
        }
        lock.into_future()
    }

    /// Resolves when another client has stored a fresh value. Tasks of this process notify each
    /// other, and the cache is read from time to time.
    async fn watch<T: CacheValue>(&self, spec: &LockSpec) -> T {
        let client = &self.lock.client;
        let watchers = self.watchers(spec);
        let started = client.nodes.now();
        let mut notified = watchers.watch();
        loop {
            let now = client.nodes.now();
            let pause = (now.since(started) / 4).clamp(MIN_PAUSE, MAX_PAUSE);
            select(&mut notified, client.nodes.timer(now.after(pause))).await;
            // Subscribe again before reading the cache, so that no notification is missed.
            notified = watchers.watch();
            if let Ok(Some((value, CacheAge::Fresh))) = self.read().await {
                watchers.notify();
                return value;
            }
        }
    }

    fn watchers(&self, spec: &LockSpec) -> Arc<Watchers> {
        self.lock.client.recipes.get(spec.resources.first())
    }

    async fn read<T: CacheValue>(&self) -> Result<Option<(T, CacheAge)>, CacheError> {
        let entry = self.with_timeout(self.cache.read(&self.key)).await?;
        // A value that this version of the program cannot read is computed again.
        Ok(entry.and_then(|CacheEntry { value, age }| Some((T::from_bytes(value).ok()?, age))))
    }

    /// Stores a value, if the lock is still held.
    async fn store<T: CacheValue>(
        &self,
        value: &T,
        lifetime: CacheLifetime,
        guard: Option<&Guard>,
    ) -> StoreResult {
        let bytes = match value.to_bytes() {
            Ok(bytes) => bytes,
            Err(error) => return StoreResult::Failed(CacheError::new(error)),
        };
        let write = self.with_timeout(self.cache.write(&self.key, &bytes, lifetime));
        let result = match guard {
            None => write.await,
            Some(guard) => select_biased! {
                _ = guard.lost().fuse() => return StoreResult::TooLate,
                result = write.fuse() => result,
            },
        };
        match result {
            Ok(()) => StoreResult::Yes,
            Err(error) => StoreResult::Failed(error),
        }
    }

    async fn with_timeout<T>(
        &self,
        answer: impl Future<Output = Result<T, CacheError>>,
    ) -> Result<T, CacheError> {
        let client = &self.lock.client;
        let timer = client
            .nodes
            .timer(client.nodes.now().after(self.cache_timeout));
        select_biased! {
            answer = answer.fuse() => answer,
            () = timer.fuse() => Err(CacheError::timed_out(self.cache_timeout)),
        }
    }
}

/// The tasks of this process that wait for one value. They are all notified when it is stored, so
/// they need not acquire the lock one by one.
#[derive(Default)]
struct Watchers(Mutex<DropSignal>);

impl Watchers {
    /// Resolves at the next notification.
    fn watch(&self) -> oneshot::Receiver<()> {
        locked(&self.0).subscribe()
    }

    fn notify(&self) {
        let signal = mem::take(&mut *locked(&self.0));
        // This runs wakers, so the mutex must be unlocked by now.
        drop(signal);
    }
}

/// Whether the lock could not be acquired because too few nodes answered.
fn is_outage(error: &Error) -> bool {
    matches!(
        error.acquire_failure(),
        AcquireFailure::Unavailable | AcquireFailure::TooSlow
    )
}

impl<T> CachedResult<T> {
    /// The cached or computed value.
    pub const fn value(&self) -> &T {
        &self.value
    }

    /// The value, without its source.
    pub fn into_value(self) -> T {
        self.value
    }

    /// Where the value comes from.
    pub const fn source(&self) -> &ValueSource {
        &self.source
    }

    /// Whether this call has computed the value.
    pub const fn is_computed(&self) -> bool {
        matches!(
            self.source,
            ValueSource::Computed(_) | ValueSource::Unlocked(_)
        )
    }
}

const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

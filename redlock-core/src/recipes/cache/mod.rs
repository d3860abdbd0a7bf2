//! Cached values: one client computes a missing value under a lock, and writes it to the [`store`].

mod store;

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, future::select, select_biased};
use tracing::warn;

pub use self::store::{Cache, CacheError, CacheValue};
use crate::{
    acquire::LockSpec,
    client::{Lock, Redlock},
    held::Guard,
    outcome::Error,
    runtime::{DropSignal, locked},
    types::{Part, Resource, Ttl},
};

impl Redlock {
    /// Returns a value from a cache, or computes it. However many clients ask at the same time,
    /// only one computes.
    ///
    /// The value is fresh for `fresh_for`, which must be at least a millisecond. Then it is
    /// computed again.
    ///
    /// Like the name of a lock, the key must not be empty or contain `#redlocks:`. The lock has the
    /// name `{key}#redlocks:compute`, so use different keys in different caches. A [key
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
    ///     redlock
    ///         .get_or_compute(cache, "rates:eur", Duration::from_secs(60))
    ///         .run(async || ask_the_bank().await)
    ///         .await
    /// }
    /// # async fn ask_the_bank() -> std::io::Result<String> { Ok(String::new()) }
    /// # let _ = rates;
    /// ```
    pub fn get_or_compute<'a>(
        &self,
        cache: &'a dyn Cache,
        key: impl AsRef<str>,
        fresh_for: Duration,
    ) -> GetOrCompute<'a> {
        let key = key.as_ref();
        let name = Resource::try_new(key).and_then(Resource::unless_reserved);
        let resources = name.map(|name| Part::Compute.of(self.key_prefix(), &name).into());
        let mut lock = Lock::new(&self.client, resources);
        // The default depends on the TTL, which can still change.
        lock.timeout = None;
        GetOrCompute {
            lock,
            cache,
            key: [self.key_prefix(), key].concat(),
            fresh_for,
            cache_timeout: Duration::from_secs(2),
        }
    }
}

/// A request to read a value from a cache, or have one client compute it. Created by
/// [`Redlock::get_or_compute`].
///
/// | setting | default |
/// |---|---|
/// | [`timeout`](Self::timeout) | the TTL of the lock, plus its grace period, plus 10 s: usually 20 s in all |
/// | [`cache_timeout`](Self::cache_timeout) | 2 s |
/// | [`configure_lock`](Self::configure_lock) | the settings of the `Redlock` |
#[derive(Clone, Debug)]
#[must_use = "nothing is read before it runs"]
pub struct GetOrCompute<'a> {
    lock: Lock,
    cache: &'a dyn Cache,
    /// Includes the key prefix.
    key: String,
    fresh_for: Duration,
    cache_timeout: Duration,
}

/// The error returned when a value could be neither read from the cache nor computed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ComputeError<E> {
    /// The computation failed. The message is that of `{:#}`, in which `anyhow` and `eyre` include
    /// the causes. To reach the `source` of another error, match this variant.
    // Not a `#[source]`, because `E` need not implement `Error`: the error of `anyhow` does not.
    #[error("{0:#}")]
    Compute(E),
    /// The lock could not be acquired. [`Error::TimedOut`] means that another client was still
    /// computing.
    #[error(transparent)]
    Lock(Error),
    /// The cache could not be read.
    #[error(transparent)]
    Cache(CacheError),
}

impl GetOrCompute<'_> {
    /// How long to wait for another client that computes the value. Does not limit the computation
    /// of this call.
    ///
    /// If that client dies, its lock stays for the TTL and the grace period. The default gives the
    /// next client ten more seconds. It does not depend on the timeout of the `Redlock`.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// How long to wait for each answer of the cache.
    pub const fn cache_timeout(mut self, timeout: Duration) -> Self {
        self.cache_timeout = timeout;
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
    /// stored. The same applies if the cache cannot be written. Both cases log a warning.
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
    pub async fn run<T, E, F>(self, compute: F) -> Result<T, ComputeError<E>>
    where
        T: CacheValue,
        F: AsyncFnOnce() -> Result<T, E>,
    {
        // Invalid settings are reported even if the cache has a value.
        let invalid = |error| ComputeError::Lock(Error::Config(error));
        let ttl = Ttl::try_new(self.fresh_for).map_err(invalid)?;
        let spec = self.lock.spec().map_err(invalid)?;

        if let Some(value) = self.read().await.map_err(ComputeError::Cache)? {
            return Ok(value);
        }
        let guard = select_biased! {
            guard = self.acquire(&spec).fuse() => guard.map_err(ComputeError::Lock)?,
            value = self.watch(&spec).fuse() => return Ok(value),
        };
        // Another client may have computed the value while this one waited.
        if let Some(value) = self.read().await.map_err(ComputeError::Cache)? {
            self.watchers(&spec).notify();
            return Ok(value);
        }

        let value = match compute().await {
            Ok(value) => value,
            Err(error) => {
                guard.release().await;
                return Err(ComputeError::Compute(error));
            }
        };
        match self.store(&value, ttl, &guard).await {
            Ok(()) => self.watchers(&spec).notify(),
            Err(error) => {
                let resource = guard.resource();
                warn!(target: "redlocks", ?resource, error = %error.cause(), "value not cached");
            }
        }
        guard.release().await;
        Ok(value)
    }

    /// Waits for the lock. By default, the wait outlasts a takeover from a client that has died.
    async fn acquire(&self, spec: &LockSpec) -> Result<Guard, Error> {
        let takeover = spec.settings.timing.key_ttl(spec.settings.ttl).get();
        let timeout = self.lock.timeout.unwrap_or(takeover + TIME_TO_COMPUTE);
        self.lock.clone().timeout(timeout).await
    }

    /// Resolves when another client has stored the value. Tasks of this process notify each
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
            if let Ok(Some(value)) = self.read().await {
                watchers.notify();
                return value;
            }
        }
    }

    fn watchers(&self, spec: &LockSpec) -> Arc<Watchers> {
        self.lock.client.recipes.get(spec.resources.first())
    }

    async fn read<T: CacheValue>(&self) -> Result<Option<T>, CacheError> {
        let bytes = self.with_timeout(self.cache.read(&self.key)).await?;
        // A value that this version of the program cannot read is computed again.
        Ok(bytes.and_then(|bytes| T::from_bytes(bytes).ok()))
    }

    /// Stores a value, if the lock is still held.
    async fn store<T: CacheValue>(
        &self,
        value: &T,
        ttl: Ttl,
        guard: &Guard,
    ) -> Result<(), CacheError> {
        let bytes = value.to_bytes().map_err(CacheError::new)?;
        let write = self.with_timeout(self.cache.write(&self.key, &bytes, ttl));
        guard.while_held(write).await.map_err(CacheError::new)?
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

/// How long callers wait by default for a computation that begins after a takeover.
const TIME_TO_COMPUTE: Duration = Duration::from_secs(10);

const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

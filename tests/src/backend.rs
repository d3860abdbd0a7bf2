//! A common interface to each backend's test server, for tests that use [`on_each_backend!`].
//!
//! [`on_each_backend!`]: crate::on_each_backend

mod kubernetes;
mod mysql;
mod postgres;
mod redis;

use std::{
    fmt::Debug,
    sync::{Mutex, MutexGuard, PoisonError},
};

use sha2::{Digest, Sha256};

use crate::{
    kubernetes::Kubernetes,
    mysql::MySql,
    postgres::Postgres,
    server::{Proxy, Server, ServerError},
};

/// The backend that a test runs against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendKind {
    /// Redis, through the `redis` crate.
    Redis,
    /// PostgreSQL, through `tokio-postgres`.
    Postgres,
    /// MariaDB or MySQL.
    MySql,
    /// Kubernetes Leases, through `kubectl proxy`.
    Kubernetes,
}

impl BackendKind {
    /// Starts a server for a test that never suspends or kills it. The server may be shared with
    /// other tests, each using its own store.
    ///
    /// # Panics
    ///
    /// Panics if the server fails to start.
    #[must_use]
    pub fn start(self) -> Backend {
        self.start_for(Use::Healthy)
    }

    /// Starts a dedicated server that the test may suspend or kill.
    ///
    /// # Panics
    ///
    /// Panics if the server fails to start.
    #[must_use]
    pub fn start_for_faults(self) -> Backend {
        self.start_for(Use::Faults)
    }

    fn start_for(self, usage: Use) -> Backend {
        match self {
            Self::Redis => Backend::start::<Server>(usage),
            Self::Postgres => Backend::start::<Postgres>(usage),
            Self::MySql => Backend::start::<MySql>(usage),
            Self::Kubernetes => Backend::start::<Kubernetes>(usage),
        }
    }
}

enum Use {
    Healthy,
    Faults,
}

/// Turns `async fn name(kind: BackendKind)` into one test per backend: `name::redis`,
/// `name::postgres` and so on. The Kubernetes tests are always marked as ignored; run them with
/// `scripts/kubernetes`.
///
/// ```ignore
/// on_each_backend!(lock_is_granted);
/// // For a synchronous function.
/// on_each_backend!(#[ignore = "slow"] sync process_exits);
/// // Explain each exception in a comment.
/// on_each_backend!(waiters_are_notified, except: mysql);
/// ```
#[macro_export]
macro_rules! on_each_backend {
    ($(#[$attribute:meta])* sync $name:ident $(, except: $($except:ident),+)?) => {
        $crate::on_each_backend!(@module sync [$(#[$attribute])*] $name [$($($except)+)?]);
    };
    ($(#[$attribute:meta])* $name:ident $(, except: $($except:ident),+)?) => {
        $crate::on_each_backend!(@module async [$(#[$attribute])*] $name [$($($except)+)?]);
    };
    (@module $form:tt $attributes:tt $name:ident [$($except:ident)*]) => {
        mod $name {
            // Macros can only compare identifiers by pattern matching.
            macro_rules! test_on {
                $(($except $kind:ident $own_attributes:tt) => {};)*
                ($test:ident $kind:ident $own_attributes:tt) => {
                    $crate::on_each_backend!(@test $form $own_attributes $name $test $kind);
                };
            }
            test_on!(redis Redis $attributes);
            test_on!(postgres Postgres $attributes);
            test_on!(mysql MySql $attributes);
            test_on!(kubernetes Kubernetes [#[ignore = "needs an API server"]]);
        }
    };
    (@test sync [$($attributes:tt)*] $name:ident $test:ident $kind:ident) => {
        #[test]
        $($attributes)*
        fn $test() {
            super::$name($crate::backend::BackendKind::$kind);
        }
    };
    (@test async [$($attributes:tt)*] $name:ident $test:ident $kind:ident) => {
        #[tokio::test]
        $($attributes)*
        async fn $test() {
            super::$name($crate::backend::BackendKind::$kind).await;
        }
    };
}

/// The server operations that backend-independent tests rely on.
pub trait BackendServer: Debug + Send {
    /// Starts a server whose data survives a crash. If the backend uses passwords, the application
    /// authenticates with [`PASSWORD`].
    fn start_for_application() -> Result<Self, ServerError>
    where
        Self: Sized;

    /// Starts a server for a test that injects no server faults. It may be shared with other tests.
    fn start_healthy() -> Result<Self, ServerError>
    where
        Self: Sized,
    {
        Self::start_for_application()
    }

    /// Returns the URL that the application connects to.
    fn application_url(&self) -> String;

    /// Returns the loopback port in the application's URL.
    fn port(&self) -> u16;

    /// Returns the number of open client connections.
    fn connections(&self) -> Result<usize, ServerError>;

    /// Suspends the server, leaving its connections open but unresponsive.
    fn suspend(&mut self);

    /// Resumes a suspended server.
    fn resume(&mut self);

    /// Kills the server to simulate a crash.
    fn kill(&mut self);

    /// Restarts the server on the same port.
    fn restart(&mut self) -> Result<(), ServerError>;

    /// Returns the number of deadlocks the server has reported, or 0 if the backend can't deadlock.
    fn deadlocks(&self) -> usize {
        0
    }

    /// Adds an empty, independent store (a schema, table or namespace) and returns its URL. The
    /// name may only contain lowercase letters and digits.
    fn add_store(&self, _name: &str) -> Result<String, ServerError> {
        Err(ServerError::Unsupported("multiple stores"))
    }

    /// Writes another application's data where the given store would keep the lock.
    fn put_unrelated_data(&self, _store: &str, _lock: &str) -> Result<(), ServerError> {
        Err(ServerError::Unsupported("storing unrelated data"))
    }

    /// Reads back whatever is stored at the lock's location.
    fn read_unrelated_data(&self, _store: &str, _lock: &str) -> Result<String, ServerError> {
        Err(ServerError::Unsupported("storing unrelated data"))
    }
}

/// The application's password. It contains `secret` so that the leak checks can detect it.
pub const PASSWORD: &str = "right-secret";

/// Returns the key that a record store uses for a lock. Only valid for short names.
#[must_use]
pub fn record_key(name: &str) -> String {
    let hash = format!("{:x}", Sha256::digest(name));
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut parts: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    parts.push(&hash[..32]);
    parts.join("-").to_lowercase()
}

/// A running server for any backend, which concurrent futures can share. Its methods panic on
/// failure.
#[derive(Debug)]
pub struct Backend(Mutex<Box<dyn BackendServer>>);

impl Backend {
    fn start<S: BackendServer + 'static>(usage: Use) -> Self {
        let server = match usage {
            Use::Healthy => S::start_healthy(),
            Use::Faults => S::start_for_application(),
        };
        Self(Mutex::new(Box::new(
            server.expect("failed to start the server"),
        )))
    }

    /// Returns the underlying server, for operations that have no wrapper here.
    pub fn server(&self) -> MutexGuard<'_, Box<dyn BackendServer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the URL that the application connects to.
    pub fn url(&self) -> String {
        self.server().application_url()
    }

    /// Starts a proxy in front of the server. The proxy's URL is `url` with the port replaced.
    pub fn proxy_for(&self, url: &str) -> Proxy {
        let port = self.server().port();
        let address = |port| format!("127.0.0.1:{port}");
        let url_at = |own| url.replace(&address(port), &address(own));
        Proxy::in_front_of(port, url_at).expect("failed to start the proxy")
    }

    /// See [`BackendServer::connections`].
    pub fn connections(&self) -> usize {
        self.server()
            .connections()
            .expect("failed to count connections")
    }

    /// See [`BackendServer::suspend`].
    pub fn suspend(&self) {
        self.server().suspend();
    }

    /// See [`BackendServer::resume`].
    pub fn resume(&self) {
        self.server().resume();
    }

    /// See [`BackendServer::kill`].
    pub fn kill(&self) {
        self.server().kill();
    }

    /// See [`BackendServer::restart`].
    pub fn restart(&self) {
        self.server()
            .restart()
            .expect("failed to restart the server");
    }
}

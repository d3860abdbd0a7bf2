//! A server of any store, for the tests that run on each of them: [`on_each_backend!`].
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

/// A kind of store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendKind {
    /// Redis, through the `redis` crate.
    Redis,
    /// PostgreSQL, through `tokio-postgres`.
    Postgres,
    /// MariaDB or MySQL.
    MySql,
    /// The Leases of Kubernetes, through `kubectl proxy`.
    Kubernetes,
}

impl BackendKind {
    /// Starts a server of this kind, for a test that never stops or kills it. Other tests may use other
    /// stores on the same server.
    ///
    /// # Panics
    ///
    /// If it does not start.
    #[must_use]
    pub fn start(self) -> Backend {
        self.start_for(Use::Healthy)
    }

    /// Starts a server that the test may stop and kill.
    ///
    /// # Panics
    ///
    /// If it does not start.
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

/// Turns `async fn name(kind: BackendKind)` into a test for each store: `name::redis`, `name::postgres` and
/// so on. Those for Kubernetes are always ignored, and run with `scripts/kubernetes`.
///
/// ```ignore
/// on_each_backend!(a_lock_is_granted);
/// // For a function that is not async.
/// on_each_backend!(#[ignore = "slow"] sync a_program_exits);
/// // A comment gives the reason for each exception.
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
            // A macro can compare words only by matching them.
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

/// What the shared tests need from the server of a store.
pub trait BackendServer: Debug + Send {
    /// Starts a server that keeps its data in a crash. If it has logins, that of the application
    /// has the [`PASSWORD`].
    fn start_for_application() -> Result<Self, ServerError>
    where
        Self: Sized;

    /// The same for a test without faults of the server, which may share it with other tests.
    fn start_healthy() -> Result<Self, ServerError>
    where
        Self: Sized,
    {
        Self::start_for_application()
    }

    /// The URL for the application.
    fn application_url(&self) -> String;

    /// The port in that URL, on 127.0.0.1.
    fn port(&self) -> u16;

    /// The number of open connections of clients.
    fn connections(&self) -> Result<usize, ServerError>;

    /// Suspends the server. Its connections stay open, but it does not answer.
    fn stop(&mut self);

    /// Continues a suspended server.
    fn resume(&mut self);

    /// Kills the server as in a crash.
    fn kill(&mut self);

    /// Starts the server again, on the same port.
    fn restart(&mut self) -> Result<(), ServerError>;

    /// The deadlocks that the server has reported, if it has transactions that could have one.
    fn deadlocks(&self) -> usize {
        0
    }

    /// Adds an empty and independent store to this server, and returns its URL. The name consists of
    /// lower-case letters and digits.
    fn add_store(&self, _name: &str) -> Result<String, ServerError> {
        Err(ServerError::Unsupported("several stores"))
    }

    /// Puts data of another program where the added store would keep this lock.
    fn put_unrelated_data(&self, _store: &str, _lock: &str) -> Result<(), ServerError> {
        Err(ServerError::Unsupported("other data among the locks"))
    }

    /// Returns all that the server has in that place.
    fn read_unrelated_data(&self, _store: &str, _lock: &str) -> Result<String, ServerError> {
        Err(ServerError::Unsupported("other data among the locks"))
    }
}

/// The password of the application. The search for secrets recognizes it.
pub const PASSWORD: &str = "right-secret";

/// The key under which a store of records keeps a lock with a short name.
#[must_use]
pub fn record_key(name: &str) -> String {
    let hash = format!("{:x}", Sha256::digest(name));
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut parts: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    parts.push(&hash[..32]);
    parts.join("-").to_lowercase()
}

/// A running server of any kind, which several futures can control. Its methods panic if they fail.
#[derive(Debug)]
pub struct Backend(Mutex<Box<dyn BackendServer>>);

impl Backend {
    fn start<S: BackendServer + 'static>(usage: Use) -> Self {
        let server = match usage {
            Use::Healthy => S::start_healthy(),
            Use::Faults => S::start_for_application(),
        };
        Self(Mutex::new(Box::new(server.expect("the server starts"))))
    }

    /// The server, for what the methods below do not offer.
    pub fn server(&self) -> MutexGuard<'_, Box<dyn BackendServer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The URL for the application.
    pub fn url(&self) -> String {
        self.server().application_url()
    }

    /// Starts a proxy, whose own URL is this one with another port.
    pub fn proxy_for(&self, url: &str) -> Proxy {
        let port = self.server().port();
        let address = |port| format!("127.0.0.1:{port}");
        let url_at = |own| url.replace(&address(port), &address(own));
        Proxy::in_front_of(port, url_at).expect("the proxy starts")
    }

    /// See [`BackendServer::connections`].
    pub fn connections(&self) -> usize {
        self.server().connections().expect("the server answers")
    }

    /// See [`BackendServer::stop`].
    pub fn stop(&self) {
        self.server().stop();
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
        self.server().restart().expect("the server restarts");
    }
}

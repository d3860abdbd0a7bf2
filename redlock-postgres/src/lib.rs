#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod config;
mod connector;
mod error;
mod handshake;
mod listener;
mod node;
mod replies;
mod session;
mod slot;
mod table;
#[cfg(feature = "tls")]
mod tls;
mod url;

pub use config::PostgresConfig;
#[cfg(feature = "deadpool")]
pub use deadpool_postgres;
pub use node::PostgresNode;
pub use tokio_postgres;

/// Locks a mutex, ignoring poisoning: a panic cannot leave this crate's state inconsistent.
fn locked<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

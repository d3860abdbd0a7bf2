#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod batcher;
mod client;
mod config;
mod listener;
mod messages;
mod node;
mod session;
mod table;
mod task;
mod tokio_client;

pub use config::PostgresConfig;
pub use node::PostgresNode;
pub use tokio_postgres;

/// Locks a mutex, ignoring poisoning: a panic cannot leave this crate's state inconsistent.
fn locked<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

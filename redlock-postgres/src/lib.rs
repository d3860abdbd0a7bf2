#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod batcher;
mod channels;
pub mod client;
mod config;
#[cfg(any(feature = "sqlx-0-8", feature = "sqlx-0-9"))]
mod fence;
mod handshake;
mod listener;
mod messages;
mod node;
mod pooler;
mod session;
#[cfg(feature = "sqlx-0-8")]
mod sqlx_0_8;
#[cfg(feature = "sqlx-0-9")]
mod sqlx_0_9;
mod table;
mod task;
#[cfg(feature = "tokio-postgres")]
mod tokio_client;

pub use config::PostgresConfig;
#[cfg(any(feature = "sqlx-0-8", feature = "sqlx-0-9"))]
pub use fence::FenceTransaction;
pub use node::PostgresNode;
#[cfg(feature = "tokio-postgres")]
pub use tokio_postgres;

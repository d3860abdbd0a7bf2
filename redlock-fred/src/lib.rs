#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod client;
mod connection;
mod node;
#[cfg(target_os = "linux")]
mod relay;
mod subscriber;

pub use fred;
pub use redlock_redis::{Durability, UrlError, UrlProblem};

pub use self::node::{ConfigError, FredCache, FredNode};

#![doc = include_str!("../README.md")]
#![allow(missing_debug_implementations, reason = "connections and passwords have nothing to show")]

mod admin;
mod cache;
mod client;
mod cluster;
mod command;
mod connection;
mod define_node;
mod durability;
mod error;
mod handshake;
mod limit;
mod locks;
mod node;
mod per_runtime;
mod python_lock;
pub mod queue;
mod script;
mod subscriptions;
mod target;
mod url;

/// The notifications that a waiter receives.
pub type Notifications = futures::stream::BoxStream<'static, redlock_core::Notification>;

/// Completes when there is a connection.
pub type Connecting<'a> = futures::future::BoxFuture<'a, Result<(), redlock_core::NodeError>>;

pub use self::{
    client::{Client, Connection, Opened, Subscriber, SubscriberEvent, Value, open_any},
    command::{Arg, Command},
    durability::Durability,
    error::{ClientError, ServerError, within},
    limit::{Limit, Limited, Purpose, ReplyScanner, Socket},
    node::{Config, Node},
    python_lock::PythonLockNode,
    target::{Sentinels, Target, while_running},
    url::{ServerAddress, ServerUrl, UrlError, UrlProblem},
};

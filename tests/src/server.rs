//! Runs real Redis servers for tests. See [`Server`], [`Servers`], [`Sentinel`] and [`Cluster`].
//!
//! ```no_run
//! use redlocks_tests::server::Server;
//!
//! let mut server = Server::start()?;
//! server.cmd::<()>(&["SET", "key", "value"])?;
//! server.kill(); // as if the machine lost power
//! server.restart()?; // on the same port, empty
//! assert_eq!(server.cmd::<Option<String>>(&["GET", "key"])?, None);
//! # Ok::<(), redlocks_tests::server::ServerError>(())
//! ```
//!
//! The harness runs `redis-server` from the `PATH`, or the binary named by `REDLOCKS_SERVER`. If
//! it's missing, tests fail rather than being skipped.
//!
//! With the default restart policy, a new server grants no locks for a second. Use
//! [`Server::start_settled`] to avoid that wait, or if a test relies on an acquire being sent
//! immediately.
//!
//! Use a [`Proxy`] to inject network faults and a [`FakeServer`] to inject bad replies.

pub(crate) mod certificate;
mod cluster;
mod controls;
mod error;
mod fake;
mod monitor;
mod options;
pub(crate) mod port;
mod process;
pub(crate) mod programs;
mod proxy;
mod sentinel;
mod servers;
mod spares;
pub(crate) mod temp_dir;
pub(crate) mod template;
mod wait;

pub use self::{
    certificate::reissue_as_version_1,
    cluster::Cluster,
    error::ServerError,
    fake::{FakeReply, FakeServer},
    monitor::Monitor,
    options::Options,
    process::Server,
    proxy::{Count, Direction, Flow, Proxy, Traffic},
    sentinel::Sentinel,
    servers::Servers,
};

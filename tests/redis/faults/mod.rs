//! Verifies how a node handles server and network faults, using real Redis servers.
//!
//! To test a new fault, add a function to the matching module. `each_adapter!(name);` runs it
//! with both client libraries. Inject the fault with:
//!
//! * `Server`, to stop, kill, restart or reconfigure a real server;
//! * `Proxy`, to drop or delay requests and replies;
//! * `FakeServer`, to replace the reply to a command.
//!
//! If every kind of connection must recover from the fault, add it to `redlocks_tests::outages`.

mod advice;
mod envoy;
mod eviction;
mod head_start;
mod heartbeat;
mod idle;
mod lagging_replica;
mod no_persistence;
mod outages;
mod rejections;
mod replies;
mod restarts;
mod subscriptions;
mod unresponsive;
mod unsafe_servers;
mod vanished_address;

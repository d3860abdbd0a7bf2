//! Runs the tests in `tests/servers` with a different client for each node: a pool, fred, redis-rs,
//! and the last two with RESP3.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

#[path = "../servers/caching.rs"]
mod caching;
#[path = "../servers/common.rs"]
mod common;
#[path = "../servers/history.rs"]
mod history;
#[path = "../servers/holding.rs"]
mod holding;
#[path = "../servers/other_clients.rs"]
mod other_clients;
#[path = "../servers/outages.rs"]
mod outages;
#[path = "../servers/single_faults.rs"]
mod single_faults;
#[path = "../servers/soak.rs"]
mod soak;
mod support;

//! Verifies a single node's behavior against a healthy Redis server, with each client library.

mod acl;
mod admin;
mod cache;
mod cancel_safety;
mod concurrency;
mod contract;
mod durability;
mod fencing;
mod large_listings;
mod notifications;
mod quarantine;
mod runtimes;
mod secrets;
mod tls;
mod urls;

//! Locks on servers as managed services run them: with eviction, clusters, sentinels, TLS and
//! changing passwords.

mod cluster;
mod credentials;
mod failover;
mod settings;
mod support;
mod urls;

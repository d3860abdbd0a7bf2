//! Verifies locking against real Redis servers configured like managed services, with eviction,
//! Cluster, Sentinel, TLS and rotating credentials.

mod credentials;
mod settings;
pub(crate) mod support;
mod urls;

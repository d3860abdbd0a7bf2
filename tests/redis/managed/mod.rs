//! Locks on servers as managed services run them: with eviction, clusters, sentinels, TLS and
//! changing passwords.

mod credentials;
mod settings;
pub(crate) mod support;
mod urls;

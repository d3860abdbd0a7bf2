//! Verifies locking against real Redis servers configured like managed services, with eviction,
//! mutual TLS and rotating credentials.

mod credentials;
mod mutual_tls;
mod permissions;
mod settings;
pub(crate) mod support;

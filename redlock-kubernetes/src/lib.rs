#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// Each module imports only from the modules above it in this list.
mod target;

mod lease;

mod tls;

mod errors;

mod api;

mod connection;

mod store;

pub use store::KubernetesStore;

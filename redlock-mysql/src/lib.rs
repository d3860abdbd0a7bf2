#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

extern crate sqlx_0_8 as sqlx;

// Each module imports only from the modules above it in this list.
mod table;

mod options;

mod errors;

mod settings;

mod connection;

mod store;

pub use store::MySqlStore;

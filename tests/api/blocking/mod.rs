//! The blocking API.
//!
//! These tests run in real time, because blocking threads cannot use a virtual clock. So TTLs are
//! long, unless a test waits for an expiry.

mod acquire;
mod admin;
mod compute;
mod hold;
mod listing;
mod multi_lock;
mod reentrant;
mod release;
mod support;
mod threads;

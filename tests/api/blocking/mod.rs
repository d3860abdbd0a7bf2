//! The blocking API.
//!
//! These tests run in real time, because blocking threads cannot use a virtual clock. So TTLs are
//! long, unless a test waits for an expiry.

mod compute;
mod forwarding;
mod listing;
mod release;
mod support;
mod threads;

//! Tests on real Redis servers.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod conformance;
mod connections;
mod examples;
mod fenced_value;
mod harness;
mod locks;
mod managed;

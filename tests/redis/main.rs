//! Tests on real Redis servers.

mod harness;

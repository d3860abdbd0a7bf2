//! The tools for tests must work, and must detect what they are meant to detect.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod conformance;

//! Verifies that the checks in `redlock-testkit` accept correct nodes and catch defective ones.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod conformance;

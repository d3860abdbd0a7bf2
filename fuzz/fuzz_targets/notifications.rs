//! Fuzzes the pub/sub messages that a waiter receives from a fake Redis node.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| redlocks_tests::fuzz::notifications(input));

//! Fuzzes listing cursors against a fake Redis node.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| redlocks_tests::fuzz::cursors(input));

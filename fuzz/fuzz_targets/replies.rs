//! Fuzzes the handling of Redis replies.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| redlocks_tests::fuzz::replies(input));

//! Fuzzes URL parsing, checking that labels and errors never reveal a password.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| redlocks_tests::fuzz::urls(input));

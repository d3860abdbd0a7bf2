//! Fuzzes deserializing and using JSON leases.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| redlocks_tests::fuzz::leases(input));

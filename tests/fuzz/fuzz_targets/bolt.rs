//! The libFuzzer entry point for `bodies/bolt.rs`.
#![no_main]
#![allow(dead_code, reason = "only bounded runs repair checksums")]

#[path = "../bodies/bolt.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

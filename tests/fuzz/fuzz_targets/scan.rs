//! The libFuzzer entry point for `bodies/scan.rs`.
#![no_main]
#![allow(dead_code, reason = "only bounded runs repair checksums")]

#[path = "../bodies/scan.rs"]
mod body;
#[path = "../bodies/bolt.rs"]
mod bolt;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

//! The libFuzzer entry point for `bodies/salvage.rs`.
#![no_main]

#[path = "../bodies/salvage.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

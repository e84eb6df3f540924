//! The libFuzzer entry point for `bodies/blocks.rs`.
#![no_main]

#[path = "../bodies/blocks.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

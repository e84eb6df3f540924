//! The libFuzzer entry point for `bodies/objects.rs`.
#![no_main]

#[path = "../bodies/objects.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

//! The libFuzzer entry point for `bodies/replies.rs`.
#![no_main]

#[path = "../bodies/replies.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

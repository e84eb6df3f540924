//! The libFuzzer entry point for `bodies/image.rs`.
#![no_main]
#![allow(dead_code, reason = "only bounded runs repair checksums")]

#[path = "../bodies/image.rs"]
mod body;
#[path = "../empty_repository.rs"]
mod empty_repository;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

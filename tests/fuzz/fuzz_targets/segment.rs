//! The libFuzzer entry point for `bodies/segment.rs`.
#![no_main]
#![allow(dead_code, reason = "only bounded runs repair checksums")]

#[path = "../bodies/segment.rs"]
mod body;
#[path = "../empty_repository.rs"]
mod empty_repository;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

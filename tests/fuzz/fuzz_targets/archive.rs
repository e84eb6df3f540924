//! The libFuzzer entry point for `bodies/archive.rs`.
#![no_main]
#![allow(dead_code, reason = "only bounded runs repair checksums")]

#[path = "../bodies/archive.rs"]
mod body;
#[path = "../empty_repository.rs"]
mod empty_repository;
#[path = "../bodies/image.rs"]
mod image;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));

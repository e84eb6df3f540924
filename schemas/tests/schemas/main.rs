//! Tests of the contracts: their parsers, their generated files and their notice codes.
#![allow(clippy::unwrap_used, reason = "a test, its helpers too")]

mod checksums;
mod fuzz;
mod generated;
mod notices;

//! Tests of the operations that need no etcd.
#![allow(clippy::unwrap_used, reason = "a test, its helpers too")]

mod audit;
mod deletion_log;
mod drill_period;
mod drill_reports;
mod findings;
mod local_files;
mod points;
mod rotation;
mod segments;
#[path = "../../../repository/tests/repository/support/mod.rs"]
mod support;
mod upkeep;
mod verify;

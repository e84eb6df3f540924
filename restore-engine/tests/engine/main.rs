//! Integration tests of the restore engine on real and corrupt databases.
//!
//! All tests are in one binary, because building each additional binary is slow.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]

mod corpus;
mod database;
mod flips;
mod fuzz;
mod inspect;
mod layouts;
mod lineage;
mod rebuild;
mod restore;
mod salvage;
mod semantic;
mod support;
mod wal_damage;

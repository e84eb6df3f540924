//! The engine on real and on damaged databases: one program, because each takes its time to build.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]

mod corpus;
mod database;
mod flips;
mod inspect;
mod layouts;
mod rebuild;
mod restore;
mod salvage;
mod semantic;
mod support;
mod wal_damage;

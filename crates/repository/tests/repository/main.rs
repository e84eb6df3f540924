//! Integration tests of the repository against working and faulty storage backends.
//!
//! All tests are in one binary, because linking each additional binary is slow.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod chunks;
mod conformance;
mod copying;
mod deletion;
mod downloads;
mod environment;
mod faults;
mod fuzz;
mod key_index;
mod ledger;
mod limited_backends;
mod lineages;
mod listing_cost;
mod permissions;
mod pruning;
mod recipients;
mod recovery_plans;
mod silent_faults;
mod support;

//! Integration tests of the repository against working and faulty storage backends.
//!
//! All tests are in one binary, because linking each additional binary is slow.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod conditions;
mod conformance;
mod copying;
mod faults;
mod ledger;
mod lineages;
mod lying;
mod many;
mod pieces;
mod private;
mod pruning;
mod support;
mod variables;

//! `etcdr verify` on intact and corrupt snapshots.

mod corruption;
mod semantic;

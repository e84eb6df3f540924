//! Repository integrity across crashes, concurrent commands and tampering.

mod concurrent_commands;
mod crash_safety;
mod lineages;
mod lost_objects;
mod tampering;
mod versioning;

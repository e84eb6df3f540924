//! The commands that change this host's control plane and services.
//!
//! - [`recover`] diagnoses an outage, and restores or rejoins this host's member.
//! - [`install`] sets up the agent next to the member.
//!
//! Only the command line depends on this crate. `etcdr-platform` knows how a host runs etcd.

mod error;
pub mod install;
pub mod recover;

pub use error::Error;

//! Opens a repository from a configuration, and decides whether to trust it.
//!
//! [`settings`] turns the configuration into connections, repositories and keys. [`state`] stores
//! this host's local state for a repository, and [`trust`] compares the repository with that state.
//! [`alias`], [`key_pairs`] and [`write_condition`] detect misconfigured storage and keys.

pub mod agent_state;
pub mod alias;
mod checksum_secrets;
pub mod found_keys;
pub mod key_pairs;
mod server_encryption;
pub mod settings;
pub mod state;
pub mod trust;
pub mod write_condition;

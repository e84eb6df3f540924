//! Checks, before an incident, that a recovery would succeed.
//!
//! [`doctor`] tests everything that a configuration refers to. [`drill`] restores a backup into a
//! sandbox and starts etcd on it. [`install`] sets up the agent on a host, and confirms that it
//! works.

pub mod doctor;
pub mod drill;
mod host_role;
pub mod install;

//! Everything that depends on how a host runs etcd.
//!
//! [`detect::detect`] finds the platform among this host's files or saved ones, and returns a
//! [`member::LocalMember`]. Its [`profile::Profile`] is data, and its [`control::Platform`] has the
//! phases of a recovery. Neither has defaults, so the compiler lists what a new platform lacks.

// What the rest of the crate uses.
pub(crate) mod control;
pub(crate) mod detect;
pub(crate) mod etcd_log;
pub(crate) mod health;
pub(crate) mod layout;
pub(crate) mod member;
pub(crate) mod profile;
pub(crate) mod readdress;
pub(crate) mod relocation;
pub(crate) mod saved;
pub(crate) mod saved_search;
pub(crate) mod server_token;
pub(crate) mod startup;
pub(crate) mod status;
pub(crate) mod swap;

// The platforms. Only tests and the wrappers of the public API may name one.
mod k3s;
pub(crate) mod kubeadm;
mod systemd;

// The hosts on which etcdr only prints the steps.
pub(crate) mod manual;
pub(crate) mod server_commands;
pub(crate) mod unmanaged;

pub use detect::LocalControlPlane;

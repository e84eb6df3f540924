//! Everything that depends on how a host runs etcd.
//!
//! [`detect::detect`] finds the platform among this host's files or saved ones: kubeadm, k3s with
//! RKE2, or a plain systemd unit. It returns a [`member::LocalMember`]. Its [`profile::Profile`] is
//! data, such as credentials and host files, and its [`control::Platform`] has the phases of a
//! recovery: hold, start restored, join, move, confirm and release. `recover` never asks which
//! platform it is on.
//!
//! [`observed`] serves every other layout without code for it. `agent install` reads the running
//! process from `/proc` and writes a record, which stands in for the process while etcd is down.
//! The operator stops and starts such a member.
//!
//! # Adding a platform
//!
//! - A `Profile`, and the methods of `Platform`. Neither has defaults, so the compiler lists what
//!   is missing. k3s needs about 1,000 lines, although it shares systemd's control of units.
//! - A place in the order of `detect`, for each of its three views of a host.
//! - Its `StartObstacle` values, which carry their own summaries and repairs.
//! - Changes in other crates, unless its members are static pods or systemd units: `agent install`,
//!   the Helm chart and `recover`'s `--manifests` and `--unit` know only those two.
//! - A test host, and one restore, join, undo and move on it.

use etcdr_repository::HostFile;
use etcdr_schemas::SnapshotId;

use self::kubeadm::host::Host;

// What the other crates use.
pub mod accounts;
pub mod agent_config;
pub mod aside;
pub mod cluster_keys;
pub mod collection;
pub mod control;
pub mod detect;
pub mod egress;
pub mod error;
pub mod etcd_log;
pub mod etcd_overrides;
pub mod external_etcd;
pub(crate) mod file_flags;
pub mod file_repairs;
pub mod health;
pub mod host_file;
pub mod host_role;
pub mod installation;
pub mod instructions;
pub mod join;
pub mod layout;
pub mod member;
pub mod member_record;
pub mod mountinfo;
pub mod peer_urls;
pub mod pki;
pub mod process;
pub mod process_settings;
pub mod profile;
pub mod program;
pub mod readdress;
pub mod rehearsal;
pub mod relocation;
pub mod saved;
pub mod saved_search;
pub mod server_token;
pub mod snapshot_files;
pub mod startup;
pub mod status;
pub mod steps;
pub mod swap;
pub mod this_host;

// The platforms. Only tests and the wrappers of the public API may name one.
mod k3s;
pub mod kubeadm;
pub mod systemd;

// The hosts on which only the operator stops and starts etcd.
pub mod manual;
pub mod observed;
pub mod server_commands;
pub mod unmanaged;

pub use detect::LocalControlPlane;
pub use error::Error;
pub use kubeadm::host::MANIFESTS;
pub use systemd::units::missing_mount;

/// The host files from a snapshot that apply to this host.
#[derive(Debug, Clone)]
pub struct SavedFiles {
    /// The snapshot that the files were saved with.
    pub snapshot: SnapshotId,
    /// The kubeadm configuration from the saved static pod manifests, if this host saved them.
    pub host: Option<Host>,
    /// All saved files if this host saved them, and otherwise only the files that all hosts share.
    pub files: Vec<HostFile>,
    /// `true` if another kubeadm host saved the files.
    pub is_from_other_host: bool,
    /// The CA certificate, client certificate and key with which the saving host connected to etcd.
    pub etcd_credentials: Option<[HostFile; 3]>,
}

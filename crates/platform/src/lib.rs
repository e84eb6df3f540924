//! Everything that depends on how a host runs etcd.
//!
//! [`detect::detect`] finds the platform among this host's files or saved ones, and returns a
//! [`member::LocalMember`]. Its [`profile::Profile`] is data, and its [`control::Platform`] has the
//! phases of a recovery. Neither has defaults, so the compiler lists what a new platform lacks.

use etcdr_repository::HostFile;
use etcdr_schemas::SnapshotId;

use self::kubeadm::host::Host;

// What the rest of the crate uses.
pub(crate) mod accounts;
pub(crate) mod agent_config;
pub mod aside;
pub(crate) mod cluster_keys;
pub mod collection;
pub(crate) mod control;
pub(crate) mod detect;
pub(crate) mod egress;
pub(crate) mod etcd_log;
pub(crate) mod external_etcd;
pub(crate) mod file_flags;
pub(crate) mod file_repairs;
pub(crate) mod health;
pub mod host_file;
pub(crate) mod host_role;
pub(crate) mod installation;
pub(crate) mod instructions;
pub mod join;
pub mod layout;
pub(crate) mod member;
pub mod member_record;
pub(crate) mod mountinfo;
pub(crate) mod peer_urls;
pub mod pki;
pub(crate) mod process;
pub(crate) mod process_settings;
pub(crate) mod profile;
pub(crate) mod program;
pub(crate) mod readdress;
pub(crate) mod rehearsal;
pub(crate) mod relocation;
pub(crate) mod saved;
pub(crate) mod saved_search;
pub(crate) mod server_token;
pub(crate) mod snapshot_files;
pub(crate) mod startup;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod swap;
pub mod this_host;

// The platforms. Only tests and the wrappers of the public API may name one.
mod k3s;
pub mod kubeadm;
pub mod systemd;

// The hosts on which only the operator stops and starts etcd.
pub(crate) mod manual;
pub(crate) mod observed;
pub(crate) mod server_commands;
pub(crate) mod unmanaged;

pub use detect::LocalControlPlane;
pub use kubeadm::host::MANIFESTS;
pub(crate) use systemd::units::missing_mount;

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

//! The problems of a host that a restore would not fix.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::certificate_expires;

use super::installation::OtherInstallation;
use super::pki::is_shared_across_hosts;
use super::server_token::is_k3s_or_rke2_token;
use super::status::StartObstacle;
use crate::instructions::format_paths;

/// The free space in bytes below which a disk is considered full.
pub const MIN_FREE_BYTES: u64 = 64 << 20;

/// The problems found on this host. The default value describes a healthy host.
#[derive(Debug, Clone, Default)]
pub struct HostHealth {
    /// The expired certificates of etcd and the API server.
    pub expired_certificates: Vec<PathBuf>,
    /// The files that the static pod manifests refer to, but that are neither on the host nor in a
    /// snapshot.
    pub missing_files: Vec<PathBuf>,
    /// A file that a unit's settings name, and that is neither on the host nor in a snapshot.
    pub lost_setting_file: Option<PathBuf>,
    /// The missing files that can be restored from a snapshot.
    pub restorable_files: Vec<PathBuf>,
    /// `true` if the control plane needs any of the restorable files. Other files may have been
    /// removed on purpose.
    pub needs_restorable_files: bool,
    /// The CA files and server tokens that differ from the saved ones.
    pub mismatched_ca_files: Vec<PathBuf>,
    /// The files of a unit that is not configured as a member, whose saved versions would be.
    pub default_settings: Vec<PathBuf>,
    /// The installation of a Kubernetes server that those files belong to.
    pub other_installation: Option<OtherInstallation>,
    /// The missing `hostPath` volumes of static pods, such as a load balancer's configuration.
    pub missing_mounts: Vec<PathBuf>,
    /// The extra manifests that define the pod of etcd or the API server, such as `etcd.yaml.bak`.
    pub duplicate_manifests: Vec<PathBuf>,
    /// The obstacle that the first of them is.
    pub rival_definition: Option<StartObstacle>,
    /// The free space in bytes on the disk of the data directory, or `None` if it cannot be read.
    pub free_disk_bytes: Option<u64>,
    /// The obstacle to a start, if the program that starts etcd is not running.
    pub stopped_manager: Option<StartObstacle>,
    /// An address that etcd is configured to listen on, and that this host does not have.
    pub lost_address: Option<IpAddr>,
    /// An address that etcd only advertises to clients, and that this host does not have.
    pub foreign_client_address: Option<IpAddr>,
    /// The configured mount point of etcd's data, if it is not mounted.
    pub unmounted_disk: Option<PathBuf>,
    /// A directory of etcd's that is on a read-only or failed file system.
    pub read_only_directory: Option<PathBuf>,
    /// The expired certificates that the member uses, each with the flag that names it.
    pub expired_member_certificates: Vec<(&'static str, PathBuf)>,
    /// `true` if etcdr would connect to the member even with an expired certificate.
    pub accepts_any_certificate: bool,
    /// The files on this host that are identical on every control-plane host.
    pub shared_files: Vec<PathBuf>,
}

impl HostHealth {
    /// Returns `true` if the disk of the data directory is known to have almost no space left.
    pub fn is_disk_full(&self) -> bool {
        self.free_disk_bytes.is_some_and(|free| free < MIN_FREE_BYTES)
    }

    /// Returns `true` if a missing file cannot be generated again, unlike a host's own certificate.
    pub fn lacks_shared_file(&self) -> bool {
        self.missing_files.iter().any(|file| is_shared_across_hosts(file))
    }

    /// Describes the problems with this host's files, with one sentence per problem.
    pub fn describe_files(&self) -> Vec<String> {
        let in_the_way = if self.other_installation.is_some() {
            "Files that are in the way of the saved ones"
        } else {
            "Settings without peer URLs, unlike the saved ones"
        };
        let lists = [
            ("Expired certificates", &self.expired_certificates),
            ("Missing files that are not in any snapshot", &self.missing_files),
            ("Missing files that can be restored from a snapshot", &self.restorable_files),
            ("CA files or tokens that differ from the saved ones", &self.mismatched_ca_files),
            (in_the_way, &self.default_settings),
            ("Missing hostPath volumes of static pods", &self.missing_mounts),
            (
                "Copies of static pod manifests that the kubelet also runs",
                &self.duplicate_manifests,
            ),
        ];

        let mut sentences = Vec::new();
        if let Some(other) = &self.other_installation {
            sentences.push(other.description.clone());
        }
        for (label, files) in lists {
            if !files.is_empty() {
                sentences.push(format!("{label}: {}", format_paths(files)));
            }
        }
        if let Some(address) = self.foreign_client_address {
            sentences.push(format!(
                "etcd's settings advertise {address} to clients, which is not an address of this \
                 host. Unless it leads here, change advertise-client-urls, and the clients"
            ));
        }
        sentences
    }

    /// Returns the task that remains if static pods lack their volumes.
    pub fn missing_mounts_task(&self) -> Option<String> {
        if self.missing_mounts.is_empty() {
            return None;
        }
        let paths = format_paths(&self.missing_mounts);
        Some(format!("Provide these hostPath volumes, which static pods need: {paths}"))
    }

    /// Returns the file of the server token, if it differs from the saved one.
    pub(crate) fn mismatched_token(&self) -> Option<&PathBuf> {
        self.mismatched_ca_files.iter().find(|file| is_k3s_or_rke2_token(file))
    }
}

/// Returns `true` if the certificate can be read, and expired before `now`.
pub fn is_expired(certificate: &Path, now: DateTime<Utc>) -> bool {
    certificate_expires(certificate).is_ok_and(|expires_at| expires_at < now.timestamp())
}

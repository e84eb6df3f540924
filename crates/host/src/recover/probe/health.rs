//! Detects problems of this host that a restore would not fix.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::verifies_etcd_certificates;
use etcdr_platform::health::{HostHealth, is_expired};
use etcdr_platform::layout::HostLayout;
use etcdr_platform::member::LocalMember;
use etcdr_platform::readdress::first_address;
use etcdr_platform::this_host::lacks_address;
use etcdr_platform::{SavedFiles, agent_config, missing_mount};
use etcdr_restore_engine::restore::free_space;

use super::writable::refuses_writes;

/// Examines this host, and compares its files with the `saved` files from a snapshot.
pub(super) fn read_host_health(
    layout: &HostLayout,
    member: Option<&LocalMember>,
    data_dir: &Path,
    saved: Option<&SavedFiles>,
    now: DateTime<Utc>,
) -> HostHealth {
    let mut restorable_files = Vec::new();
    for file in saved.iter().flat_map(|saved| &saved.files) {
        if !agent_config::is_restored_config(file) && layout.lacks(file) {
            restorable_files.push(file.path.clone());
        }
    }

    let mut health = HostHealth {
        needs_restorable_files: !restorable_files.is_empty(),
        restorable_files,
        mismatched_ca_files: saved.map(SavedFiles::mismatched_ca_files).unwrap_or_default(),
        free_disk_bytes: free_disk_bytes(data_dir),
        ..HostHealth::default()
    };
    if let Some(member) = member {
        member.platform.examine_files(&mut health, saved, now);
        check_member(&mut health, member, now);
    }
    health
}

/// Checks the addresses, the disks and the certificates of a member on any platform.
fn check_member(health: &mut HostHealth, member: &LocalMember, now: DateTime<Utc>) {
    health.lost_address = member.lost_address();
    health.foreign_client_address =
        if health.lost_address.is_none() { foreign_client_address(member) } else { None };

    health.unmounted_disk = missing_mount(member.directories());
    health.read_only_directory =
        member.directories().find(|directory| refuses_writes(directory)).map(Into::into);

    health.accepts_any_certificate = !verifies_etcd_certificates();
    health.expired_member_certificates = find_expired_certificates(member, now);
}

/// Returns the address in the client URL of a stopped member, if this host lacks that address.
fn foreign_client_address(member: &LocalMember) -> Option<IpAddr> {
    let address = first_address(&member.client_url)?;
    if !lacks_address(address) || member.profile.process.is_running() {
        return None;
    }
    Some(address)
}

/// Returns the expired certificates that the member uses, each with the flag that names it.
fn find_expired_certificates(
    member: &LocalMember,
    now: DateTime<Utc>,
) -> Vec<(&'static str, PathBuf)> {
    let mut flags = Vec::new();
    if member.connect.endpoint.starts_with("https") {
        flags.extend(["cert-file", "trusted-ca-file"]);
    }
    if member.peer_urls.starts_with("https") {
        flags.extend(["peer-cert-file", "peer-trusted-ca-file"]);
    }

    let mut expired = Vec::new();
    for flag in flags {
        if let Some(path) = member.setting_path(flag)
            && is_expired(&path, now)
        {
            expired.push((flag, path));
        }
    }
    expired
}

/// Returns the free space in bytes on the disk that contains `directory`, or that will contain it
/// once it is created.
pub(crate) fn free_disk_bytes(directory: &Path) -> Option<u64> {
    free_space(directory.ancestors().find(|ancestor| ancestor.is_dir())?).ok()
}

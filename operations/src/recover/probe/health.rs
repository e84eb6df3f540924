//! Detects problems of this host that a restore would not fix.

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_node::verifies_etcd_certificates;
use etcdr_restore_engine::restore::free_space;

use super::writable::refuses_writes;
use crate::platform::SavedFiles;
use crate::platform::agent_config;
use crate::platform::health::{HostHealth, is_expired};
use crate::platform::layout::HostLayout;
use crate::platform::member::LocalMember;
use crate::platform::missing_mount;
use crate::platform::readdress::first_address;
use crate::platform::this_host::lacks_address;

/// Examines this host, and compares its files with the `saved` files from a snapshot.
pub(super) fn read_host_health(
    layout: &HostLayout,
    member: Option<&LocalMember>,
    data_dir: &Path,
    saved: Option<&SavedFiles>,
    now: DateTime<Utc>,
) -> HostHealth {
    let files = saved.iter().flat_map(|saved| &saved.files);
    let files = files.filter(|file| !agent_config::is_restored_config(file));
    let restorable: Vec<_> = files.filter(|file| layout.lacks(file)).collect();

    let mut health = HostHealth {
        restorable_files: restorable.iter().map(|file| file.path.clone()).collect(),
        needs_restorable_files: !restorable.is_empty(),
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
    health.foreign_client_address = first_address(&member.client_url)
        .filter(|address| health.lost_address.is_none() && lacks_address(*address))
        .filter(|_| !member.profile.process.is_running());
    health.unmounted_disk = missing_mount(member.directories());
    health.read_only_directory = member.directories().find(|it| refuses_writes(it)).map(Into::into);

    health.accepts_any_certificate = !verifies_etcd_certificates();
    let uses = [
        (&member.connect.endpoint, ["cert-file", "trusted-ca-file"]),
        (&member.peer_urls, ["peer-cert-file", "peer-trusted-ca-file"]),
    ];
    let flags = uses.into_iter().filter(|(url, _)| url.starts_with("https"));
    let flags = flags.flat_map(|(_, flags)| flags);
    let files = flags.filter_map(|flag| Some((flag, member.setting_path(flag)?)));
    health.expired_member_certificates = files.filter(|(_, it)| is_expired(it, now)).collect();
}

/// Returns the free space in bytes on the disk that contains `directory`, or that will contain it
/// once it is created.
pub(crate) fn free_disk_bytes(directory: &Path) -> Option<u64> {
    free_space(directory.ancestors().find(|ancestor| ancestor.is_dir())?).ok()
}

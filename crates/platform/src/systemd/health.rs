//! Examines the files of a unit, and checks that it can run a recovered member.

use std::path::Path;

use crate::Error;
use crate::SavedFiles;
use crate::health::HostHealth;
use crate::process_settings::ProcessSettings;
use crate::systemd::units::{Unit, replaces_template};

/// Adapts the findings about saved files to a host whose etcd runs as `unit`.
pub(super) fn examine_files(health: &mut HostHealth, unit: &Unit, saved: Option<&SavedFiles>) {
    if let Some(saved) = saved {
        for file in &saved.files {
            if unit.definition_files.contains(&file.path) && replaces_template(file) {
                health.restorable_files.push(file.path.clone());
            }
        }
    }

    if !unit.settings.has_peer_urls() {
        health.default_settings = unit
            .definition_files
            .iter()
            .filter(|path| path.is_file() && saved_copy_sets_peer_urls(path, saved))
            .cloned()
            .collect();
    }

    health.needs_restorable_files =
        unit.files().iter().any(|path| health.restorable_files.contains(path));
    health.lost_setting_file = unit
        .settings
        .referenced_files()
        .into_iter()
        .find(|path| !path.exists() && saved_copy(path, saved).is_none());

    // etcd's CA is not part of its data, so a new one does not prevent a restore.
    health.mismatched_ca_files.clear();
}

fn saved_copy<'a>(path: &Path, saved: Option<&'a SavedFiles>) -> Option<&'a [u8]> {
    saved?.content(path)
}

fn saved_copy_sets_peer_urls(path: &Path, saved: Option<&SavedFiles>) -> bool {
    let Some(content) = saved_copy(path, saved) else { return false };
    let text = String::from_utf8_lossy(content).to_lowercase().replace('_', "-");
    text.lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .any(|line| line.contains("initial-advertise-peer-urls"))
}

/// Checks that the unit can run a restored or a new member.
pub(super) fn check_unit(unit: &Unit, health: &HostHealth, has_peers: bool) -> Result<(), Error> {
    let reason = if let Some(reason) = find_unusable_setting(&unit.settings, health) {
        reason
    } else if has_peers && !unit.settings.has_peer_urls() {
        "it does not set initial-advertise-peer-urls, so it is not configured as a member"
            .to_owned()
    } else {
        return Ok(());
    };
    Err(Error::UnitNotReady { unit: unit.name.clone(), reason })
}

/// Returns the reason why etcd must not run a recovered member with `settings`, if there is one.
pub(crate) fn find_unusable_setting(
    settings: &ProcessSettings,
    health: &HostHealth,
) -> Option<String> {
    if let Some(point) = &health.unmounted_disk {
        return Some(format!("{} is not mounted", point.display()));
    }
    if let Some(file) = &health.lost_setting_file {
        return Some(format!("{} is missing, and no snapshot has a copy of it", file.display()));
    }
    if settings.is_enabled("force-new-cluster") {
        let reason = "it sets force-new-cluster, which would split the cluster at the next restart";
        return Some(reason.to_owned());
    }
    None
}

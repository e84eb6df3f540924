//! Examines the files of a unit, and checks that it can run a recovered member.

use std::path::PathBuf;

use crate::error::recover::RecoverError;
use crate::platform::SavedFiles;
use crate::platform::health::HostHealth;
use crate::platform::process_settings::ProcessSettings;
use crate::platform::systemd::units::{Unit, replaces_template};

/// Adapts the findings about saved files to a host whose etcd runs as `unit`.
pub(super) fn examine_files(health: &mut HostHealth, unit: &Unit, saved: Option<&SavedFiles>) {
    let templates = saved
        .iter()
        .flat_map(|saved| &saved.files)
        .filter(|file| unit.definition_files.contains(&file.path) && replaces_template(file));
    health.restorable_files.extend(templates.map(|file| file.path.clone()));
    let sets_peer_urls = |path: &&PathBuf| {
        let text = String::from_utf8_lossy(saved.and_then(|it| it.content(path))?);
        let text = text.to_lowercase().replace('_', "-");
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        lines.find(|line| line.contains("initial-advertise-peer-urls")).map(drop)
    };
    if !unit.settings.has_peer_urls() {
        let files = unit.definition_files.iter();
        health.default_settings =
            files.filter(|it| it.is_file() && sets_peer_urls(it).is_some()).cloned().collect();
    }
    health.needs_restorable_files =
        unit.files().iter().any(|it| health.restorable_files.contains(it));
    let mut files = unit.settings.referenced_files().into_iter();
    health.lost_setting_file =
        files.find(|it| !it.exists() && saved.is_none_or(|s| s.content(it).is_none()));
    // etcd's CA is not part of its data, so a new one does not prevent a restore.
    health.mismatched_ca_files.clear();
}

/// Checks that the unit can run a restored or a new member.
pub(super) fn check_unit(
    unit: &Unit,
    health: &HostHealth,
    has_peers: bool,
) -> Result<(), RecoverError> {
    let is_unconfigured = !unit.settings.has_peer_urls() && has_peers;
    let unconfigured =
        "it does not set initial-advertise-peer-urls, so it is not configured as a member";
    find_unusable_setting(&unit.settings, health)
        .or(is_unconfigured.then(|| unconfigured.to_owned()))
        .map_or(Ok(()), |reason| {
            Err(RecoverError::UnitNotReady { unit: unit.name.clone(), reason })
        })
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
    let reason = "it sets force-new-cluster, which would split the cluster at the next restart";
    settings.is_enabled("force-new-cluster").then(|| reason.to_owned())
}

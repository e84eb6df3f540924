//! Finds this host's systemd unit, and the problems that keep it from running a recovered member.

use super::facts::RecoveryFacts;
use super::files::{SavedFiles, saved_unit};
use super::platform::{EtcdPlatform, default_data_dir};
use crate::recovery::recover::context::Context;
use crate::recovery::recover::error::RecoverError;
use crate::recovery::recover::request::RecoveryRequest;
use crate::systemd::{Unit, UnitFiles, UnitSearch, is_systemd_running};

/// Returns the unit that runs etcd, or the reason why it cannot be used. On a host whose unit is
/// missing or not configured, the `saved` files stand in for the missing ones.
///
/// Removes the saved files that must not be restored: those of an unknown host, and settings that
/// a configured unit no longer has.
pub(crate) fn find_unit(
    request: &RecoveryRequest,
    context: &Context<'_>,
    saved: &mut Option<SavedFiles>,
) -> Result<Option<Unit>, String> {
    let platform = EtcdPlatform::detect(&default_data_dir(saved.as_ref()), saved.as_ref());
    let is_other_platform = platform != EtcdPlatform::Systemd
        || saved.as_ref().is_some_and(|saved| saved.host.is_some() || saved.is_from_other_host);
    if request.ignores_systemd
        || !is_systemd_running()
        || is_other_platform && request.unit.is_none()
    {
        return Ok(None);
    }

    let host_name = &context.host_name;
    let search = UnitSearch {
        name: request.unit.as_deref(),
        data_dir: request.data_dir.as_deref(),
        endpoint: Some(&context.settings.config.etcd.endpoint),
    };
    let mut found = search.find_on_host(host_name);
    let files = saved.as_ref().map_or(&[][..], |saved| &saved.files);
    let earlier = saved_unit(files, host_name, search.name);

    // A unit may be masked because something else runs etcd now, so the backups or `--unit` must
    // show that it runs this member.
    let mut view = UnitFiles::on_disk(host_name);
    if !matches!(found, Ok(Some(_)))
        && let Ok(Some(masked)) = search.find_in_view(&UnitFiles { ignores_masks: true, ..view })
    {
        if search.name.is_some() || earlier.as_ref().is_some_and(|it| it.name == masked.name) {
            view.ignores_masks = true;
            found = Ok(Some(masked));
        } else if masked.settings.has_peer_urls() && earlier.is_none() {
            return Err(format!("{} is masked. If it runs this member, unmask it", masked.name));
        }
    }

    let is_configured = matches!(&found, Ok(Some(unit)) if unit.settings.has_peer_urls());
    if earlier.is_some() && !is_configured {
        found = search.find_in_view(&UnitFiles { saved: files, ..view });
    } else if let (Some(earlier), Some(saved)) = (earlier, saved.as_mut()) {
        saved.files.retain(|file| !earlier.definition_files.contains(&file.path));
    } else if matches!(found, Ok(Some(_)))
        && request.action != crate::recovery::recover::request::Action::RestoreFiles
    {
        *saved = None;
    }
    found.map_err(|problem| problem.to_string())
}

/// Checks that the unit can run a restored or a new member.
pub(crate) fn check_unit(facts: &RecoveryFacts, unit: &Unit) -> Result<(), RecoverError> {
    let saved = facts.backups.host_files.as_ref();
    let mut files = unit.settings.referenced_files().into_iter();
    let missing = files.find(|it| !it.exists() && saved.is_none_or(|s| s.content(it).is_none()));

    let reason = if let Some(point) = &facts.host_health.unmounted_disk {
        format!("{} is not mounted", point.display())
    } else if let Some(file) = missing {
        format!("{} is missing, and no snapshot has a copy of it", file.display())
    } else if unit.settings.is_enabled("force-new-cluster") {
        "it sets force-new-cluster, which would split the cluster at the next restart".to_owned()
    } else if !unit.settings.has_peer_urls() && !facts.peers.is_empty() {
        "it does not set initial-advertise-peer-urls, so it is not configured as a member"
            .to_owned()
    } else {
        return Ok(());
    };
    Err(RecoverError::UnitNotReady { unit: unit.name.clone(), reason })
}

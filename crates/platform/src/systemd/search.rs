//! Finds the unit to recover, among this host's files and the saved ones.

use etcdr_repository::HostFile;

use crate::SavedFiles;
use crate::systemd::units::{Unit, UnitFiles, UnitProblem, UnitSearch};

/// Returns the etcd unit among the files that the host `host_name` saved.
pub(crate) fn saved_unit(files: &[HostFile], host_name: &str, name: Option<&str>) -> Option<Unit> {
    let search = UnitSearch { name, ..UnitSearch::default() };
    search.find(&UnitFiles::saved(host_name, files), &[]).ok()?
}

/// Returns the unit that runs etcd, or the reason why it cannot be used. On a host whose unit is
/// missing or not configured, the `saved` files stand in for the missing ones.
///
/// Removes the saved files that must not be restored: those of an unknown host, and settings that
/// a configured unit no longer has.
pub(crate) fn find_unit(
    search: UnitSearch<'_>,
    host_name: &str,
    saved: &mut Option<SavedFiles>,
    keeps_unknown_files: bool,
) -> Result<Option<Unit>, UnitProblem> {
    let mut found = search.find_on_host(host_name);
    let files: &[HostFile] = match saved {
        Some(saved) => &saved.files,
        None => &[],
    };
    let earlier = saved_unit(files, host_name, search.name);

    // A unit may be masked because something else runs etcd now, so the backups or `--unit` must
    // show that it runs this member.
    let mut view = UnitFiles::on_disk(host_name);
    if !matches!(found, Ok(Some(_)))
        && let Ok(Some(masked)) = search.find_in_view(&UnitFiles { ignores_masks: true, ..view })
    {
        let is_saved = earlier.as_ref().is_some_and(|earlier| earlier.name == masked.name);
        if search.name.is_some() || is_saved {
            view.ignores_masks = true;
            found = Ok(Some(masked));
        } else if masked.settings.has_peer_urls() && earlier.is_none() {
            return Err(UnitProblem::Masked(masked.name));
        }
    }

    let is_configured = matches!(&found, Ok(Some(unit)) if unit.settings.has_peer_urls());
    if earlier.is_some() && !is_configured {
        found = search.find_in_view(&UnitFiles { saved: files, ..view });
    } else if let Some(earlier) = earlier
        && let Some(saved) = saved
    {
        saved.files.retain(|file| !earlier.definition_files.contains(&file.path));
    } else if matches!(found, Ok(Some(_))) && !keeps_unknown_files {
        *saved = None;
    }
    found
}

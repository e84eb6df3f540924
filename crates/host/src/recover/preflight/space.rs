//! Checks the disk space for the steps of a restore, with the formula that the engine applies.

use std::fs;
use std::path::Path;

use etcdr_backup::lookup::{Choice, Source};
use etcdr_platform::member::LocalMember;
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::restore::RequiredSpace;

use super::source::CheckedSource;
use crate::Error;
use crate::recover::host::host_control::Recovery;
use crate::recover::host::local::{database_in, databases};
use crate::recover::plan::SourceLocation;
use crate::recover::request::Request;

/// Checks the disks of the database, the WAL and the journal. The temporary files of the other
/// checks must be gone, because they may be on those disks.
pub(super) fn check_space_for_restore(
    request: &Request,
    host: &LocalMember,
    checked: &CheckedSource,
) -> Result<(), Error> {
    let CheckedSource { impact, file_bytes, used_bytes, .. } = checked;
    // The keys of old API servers are removed from a point in time without a copy.
    let is_rebuilt =
        impact.drops_leased_keys(request) || !impact.is_plain_etcd() && !checked.is_point_in_time;
    let built_file = match checked.built.as_ref().map(Choice::for_checks) {
        Some(Source::PointInTime(_, built)) => Some(built.written.path()),
        _ => None,
    };
    let mut space = RequiredSpace::new(
        &[host.restore_target()?],
        used_bytes.unwrap_or(*file_bytes),
        is_rebuilt,
        built_file.as_deref(),
    )?;

    // The journal keeps a copy of a source that is replayed, or that the restore moves aside.
    if let SourceLocation::Database { file, replay, .. } = &checked.source.location
        && (replay.is_some() || database_in(&host.data_dir).as_ref() == Some(file))
    {
        let copy = Recovery::of(Some(host), &request.manifests).copied_database();
        let is_linked = checked.is_complete_file && can_link(file, &copy);
        space.add(&copy, if is_linked { 0 } else { *file_bytes })?;
    }

    if host.profile.copies_database {
        // The copy includes the old data that is kept inside the data directory.
        let mut old_bytes = 0;
        for path in databases(&host.data_dir) {
            if path.starts_with(&host.data_dir)
                && let Ok(metadata) = path.metadata()
            {
                old_bytes += metadata.len();
            }
        }
        let bytes = used_bytes.unwrap_or(*file_bytes).saturating_add(old_bytes);
        space.add(&host.data_dir.with_file_name("etcd-tmp"), bytes)?;
    }

    space.check().map_err(|error| match error {
        EngineError::NoSpace { path, needed, available }
            if host.data_dir.join("member/snap").starts_with(&path) =>
        {
            Error::NoRoom { needed, free: available }
        }
        error => error.into(),
    })
}

/// Tries to link `file` on the mount that has or will have `target`. Device numbers do not show
/// whether that works, because Linux refuses a link between two mounts of one file system.
fn can_link(file: &Path, target: &Path) -> bool {
    let Some(directory) = target.ancestors().find(|ancestor| ancestor.is_dir()) else {
        return false;
    };
    let link = directory.join(".etcdr-link-test");
    // Only a run that was killed here leaves the link behind.
    let _ = fs::remove_file(&link);
    fs::hard_link(file, &link).is_ok() && fs::remove_file(&link).is_ok()
}

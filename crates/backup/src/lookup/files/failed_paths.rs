//! Reports the paths that a listing could not examine, if they may be newer than a chosen file.
//! Does no I/O.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::unpack::FailedPath;
use etcdr_schemas::{ClusterName, Notice, NoticeKind};
use etcdr_setup::support::skipped::SkippedData;

use super::dating::MAX_BEHIND_UTC;
use super::{ClusterFiles, FileRepository, FoundFile, names, stamps};

impl FileRepository {
    /// Returns the failed paths, except those that belong to another known cluster.
    pub(super) fn failed_paths_of(&self, cluster: &ClusterName) -> Vec<FailedPath> {
        let may_belong = |path: &&FailedPath| {
            let as_file = names::cluster_name_from_path(&path.name);
            let as_directory = names::cluster_name_from_path(&format!("{}/", path.name));
            !self.files_by_cluster.contains_key(&as_file)
                || [as_file, as_directory].contains(cluster)
        };
        self.failed_paths.iter().filter(may_belong).cloned().collect()
    }
}

impl ClusterFiles {
    /// Returns a warning for each failed path that may be a backup from after `chosen`, and a note
    /// for each other one.
    pub(super) fn failed_path_notices(&self, chosen: Option<&FoundFile>) -> Vec<Notice> {
        let older = self.failed_paths.iter().filter(|path| !may_be_newer(&path.name, chosen));
        let notes = older.map(|FailedPath { name, error, .. }| {
            NoticeKind::ExternalInaccessible.with(format!("cannot examine {name}: {error}"))
        });
        self.skipped_paths(chosen).iter().map(SkippedData::notice).chain(notes).collect()
    }

    /// Returns the failed paths that may be backups from after `chosen`.
    pub(super) fn skipped_paths(&self, chosen: Option<&FoundFile>) -> Vec<SkippedData> {
        let newer = self.failed_paths.iter().filter(|path| may_be_newer(&path.name, chosen));
        newer.map(|path| SkippedData::unreadable_file(&path.name, &path.error)).collect()
    }
}

fn may_be_newer(name: &str, chosen: Option<&FoundFile>) -> bool {
    let is_older = chosen.is_some_and(|it| predates(name, &it.facts.name, it.facts.taken_at));
    let is_other_file = names::is_sidecar_file(name) && !names::is_snapshot_name(name)
        || names::is_metadata_or_upload_chunk(name);
    !is_older && !is_other_file
}

/// Returns `true` if every reading of the time in `name` is before the file `chosen` was taken.
fn predates(name: &str, chosen: &str, taken_at: Option<DateTime<Utc>>) -> bool {
    let times = |name| stamps::parse_timestamps(name).into_iter().map(|stamp| stamp.time);
    let Some(latest) = times(name).max() else { return false };

    // One job uses one time zone. Any other name may have just a date, in any zone.
    let is_same_job = names::mask_digits(name) == names::mask_digits(chosen);
    is_same_job && Some(latest) < times(chosen).min()
        || taken_at.is_some_and(|time| time - latest > TimeDelta::days(1) + MAX_BEHIND_UTC)
}

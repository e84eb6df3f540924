//! Reports the objects of a cluster that could be backups but are not used. Does no I/O.

use chrono::{DateTime, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Content, Head};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::FileState;
use etcdr_schemas::{Notice, NoticeKind};

use super::dating::DatedFile;
use super::identify::classify_truncated_file;
use super::{ClusterFiles, FoundFile, MAX_RECENT_FILES};

/// An object that is neither recognized as a snapshot nor known to be something else.
#[derive(Debug, Clone)]
pub(super) struct UnrecognizedFile {
    name: String,
    time: Option<DateTime<Utc>>,
    /// The reason why the object could still be a backup, or `None` if its content rules that out.
    possible_backup_reason: Option<String>,
}

impl UnrecognizedFile {
    pub(super) fn new(file: &DatedFile, head: &Head, now: DateTime<Utc>) -> Self {
        let backup_hint = match &head.content {
            _ if file.listed_file.size == 0 && !file.name_timestamps.is_empty() => {
                Some("it is empty".to_owned())
            }
            Content::Unsupported(reason) => Some(reason.clone()),
            _ => None,
        };
        Self {
            name: file.listed_file.name.clone(),
            time: file.taken_at_from_listing(now),
            possible_backup_reason: backup_hint,
        }
    }
}

impl ClusterFiles {
    /// Returns notices for the objects that could be backups but are not used: unrecognized
    /// objects, delta snapshots, and unfinished files that are newer than every complete one.
    #[must_use]
    pub fn skipped_notices(&self, now: DateTime<Utc>) -> Vec<Notice> {
        let is_unfinished = |file: &&FoundFile| file.facts.state == FileState::Incomplete;
        let unfinished =
            self.files.iter().take_while(is_unfinished).take(MAX_RECENT_FILES).map(|file| {
                let name = &file.facts.name;
                if classify_truncated_file(&file.dated_file.listed_file, now)
                    == FileState::Incomplete
                {
                    NoticeKind::ExternalNotExamined.with(format!("{name} is still being written"))
                } else {
                    NoticeKind::ExternalSkipped.with(format!("{name} was never completed"))
                }
            });
        let newest = self.complete().next();
        let unrecognized = self.unrecognized_file_notices(newest, None);
        unfinished.chain(unrecognized).chain(self.failed_path_notices(newest)).collect()
    }

    /// Returns warnings for the unusable files that are newer than `chosen`, up to `until`.
    pub(super) fn newer_unusable_file_notices(
        &self,
        chosen: &FoundFile,
        until: Option<DateTime<Utc>>,
    ) -> Vec<Notice> {
        let newer = self.files.iter().take_while(|file| file.facts.id != chosen.facts.id);
        let in_range = newer.filter(|file| until.is_none() || file.facts.taken_at <= until);
        let errors = in_range.filter_map(|file| file.check().err()).take(MAX_RECENT_FILES);
        errors.map(|error| NoticeKind::ExternalSkipped.with(error.to_string())).collect()
    }

    /// Returns notices for unrecognized objects and delta snapshots. An object causes a warning if
    /// it may be a backup taken after `chosen` and no later than `until`.
    pub(super) fn unrecognized_file_notices(
        &self,
        chosen: Option<&FoundFile>,
        until: Option<DateTime<Utc>>,
    ) -> Vec<Notice> {
        // Files that a backup job writes right after its snapshot are not newer backups.
        let after = chosen.and_then(|file| file.facts.taken_at).map(|time| time + SKEW);
        let newer = self.unrecognized.iter().find_map(|file| {
            let is_in_range = file.time > after && (until.is_none() || file.time <= until);
            Some((&file.name, file.possible_backup_reason.as_ref().filter(|_| is_in_range)?))
        });
        let newer = newer.map(|(name, backup_hint)| {
            NoticeKind::ExternalSkipped
                .with(format!("skipped {name}, which may be a newer backup: {backup_hint}"))
        });

        let unrecognized = self.unrecognized.first().map(|newest| {
            NoticeKind::ExternalUnrecognized.with(format!(
                "skipped {} that etcdr does not recognize as snapshot data; the latest is {}",
                counted(self.unrecognized.len(), "object"),
                newest.name
            ))
        });
        let deltas = (self.delta_snapshot_count > 0).then(|| {
            NoticeKind::ExternalDeltasIgnored.with(format!(
                "ignoring {} (Incr-…): a restore does not include changes made after the full \
                 snapshot",
                counted(self.delta_snapshot_count, "Gardener delta snapshot")
            ))
        });
        [newer, unrecognized, deltas].into_iter().flatten().collect()
    }
}

//! Checks the file with the latest date against the revisions of the files around it.
//!
//! A copy resets modification times, a faulty job uploads an old file again, and a cluster that has
//! restarted without data is backed up like any other. Only the data shows that.

use std::path::PathBuf;

use etcdr_repository::newest::SKEW;
use etcdr_repository::{Candidate, LineagePlace, SnapshotTime, VerificationStatus};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{facts, lineage};
use etcdr_schemas::lineage::{LineageId, Relation, relate};
use etcdr_schemas::report::{FileState, TimeSource};
use etcdr_schemas::{Diagnose as _, ExitCode, HasNotices as _, NoticeKind, Revision, SnapshotId};
use tokio::task::spawn_blocking;

use super::dating::FileNameTime;
use super::{ClusterFiles, Error, FetchedFile, Fetcher, FoundFile};
use crate::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use crate::support::skipped::SkippedData;

/// The maximum number of files that are downloaded or unpacked only to read their revisions.
const MAX_FETCHED_FILES: usize = 32;

/// Returns `last_dated`, or a file that is proved to have more of the same history. A higher
/// revision without that proof is reported as a dispute.
pub(super) async fn prefer_newest_data(
    fetcher: &Fetcher<'_>,
    files: &ClusterFiles,
    mut last_dated: FetchedFile,
) -> FetchedFile {
    let others = files.to_compare_with(&last_dated.file);
    if others.is_empty() {
        return last_dated;
    }
    // The code that reads a corrupt file reports it.
    let Ok(own_revision) = read_revision(last_dated.path()).await else { return last_dated };

    let highest = fetch_highest(fetcher, &others, own_revision, &mut last_dated.skipped).await;
    let Some((mut higher, revision)) = highest else { return last_dated };

    let is_continued = continues(higher.path(), last_dated.path()).await.unwrap_or(false);
    let lineage = LineagePlace { id: LineageId::starting_at(higher.file.facts.id), number: 0 };
    let lineage = is_continued.then_some(lineage);
    let own = to_candidate(&last_dated.file, own_revision, lineage);
    let other = to_candidate(&higher.file, revision, lineage);

    let own_name = last_dated.file.facts.name.clone();
    let other_name = higher.file.facts.name.clone();
    let comparison = format!(
        "{own_name} has the latest date and revision {own_revision}, but {other_name} has \
             revision {revision}"
    );
    if other.is_proved_newer_than(&own) {
        let mut notices = last_dated.notices();
        notices.retain(|notice| !notice.is(NoticeKind::ExternalTimeConflict));
        notices.push(NoticeKind::ExternalResolved.with(format!("{comparison}, and continues it")));
        higher.skipped = last_dated.skipped;
        return higher.with_notices(notices);
    }

    let point = PinnedPoint::new(&other_name, revision);
    let rival = Alternative { point, kind: AlternativeKind::Disputed };
    last_dated.dispute = Some((PinnedPoint::new(&own_name, own_revision), rival));
    last_dated.with_notices([NoticeKind::SnapshotOrderUnknown.with(format!(
        "{comparison}. Either the dates are wrong, or the cluster was restored or lost data"
    ))])
}

/// Returns the one of `files` with the highest revision, if that exceeds `revision`.
async fn fetch_highest(
    fetcher: &Fetcher<'_>,
    files: &[&FoundFile],
    mut revision: Revision,
    skipped: &mut Vec<SkippedData>,
) -> Option<(FetchedFile, Revision)> {
    let mut highest = None;
    let mut fetched_count = 0;
    for file in files {
        fetched_count += usize::from(!file.is_readable_in_place());
        if fetched_count > MAX_FETCHED_FILES {
            let error = "too many files have no date to compare all of their revisions";
            let fix = "Pass the name of a file, or copy the files with their times.";
            skipped.push(SkippedData::unreadable(&file.facts.name, error, fix));
            break;
        }

        match fetch_with_revision(fetcher, file).await {
            Ok((fetched, found)) if found > revision => {
                (highest, revision) = (Some(fetched), found);
            }
            // A file with a reliable, earlier date is no newer for being unreadable.
            Err(error) if file.has_only_modification_time() && !is_damage(&error) => {
                skipped.push(SkippedData::from_error(&file.facts.name, &error));
            }
            _ => {}
        }
    }
    Some((highest?, revision))
}

async fn fetch_with_revision(
    fetcher: &Fetcher<'_>,
    file: &FoundFile,
) -> Result<(FetchedFile, Revision), Error> {
    let fetched = fetcher.fetch(file).await?;
    let revision = read_revision(fetched.path()).await?;
    Ok((fetched, revision))
}

impl ClusterFiles {
    /// Returns the earlier files that may have a higher revision than `last_dated`.
    fn to_compare_with(&self, last_dated: &FoundFile) -> Vec<&FoundFile> {
        let mut earlier = self.complete().skip_while(|file| file.facts.id != last_dated.facts.id);
        earlier.next();
        let mut earlier = earlier.filter(|file| file.facts.state == FileState::Listed);

        if !last_dated.has_only_modification_time() {
            let series = &last_dated.dated_file.series_key;
            let previous = earlier.find(|file| file.dated_file.series_key == *series);
            let Some(previous) = previous else { return Vec::new() };
            // A second download is worth its time only if the database has shrunk.
            let has_shrunk = previous.data_size() / 2 > last_dated.data_size();
            return if has_shrunk || previous.is_readable_in_place() {
                vec![previous]
            } else {
                Vec::new()
            };
        }

        // Files that were copied together follow each other closely, in any order.
        let mut compared = Vec::new();
        let mut copied_since = last_dated.modified();
        for file in earlier {
            let is_same_copy = copied_since - file.modified() <= SKEW;
            if is_same_copy {
                copied_since = copied_since.min(file.modified());
            }
            if is_same_copy || compared.is_empty() || file.is_readable_in_place() {
                compared.push(file);
            }
        }
        compared
    }
}

impl FoundFile {
    /// Returns `true` if neither the name nor an archive header confirms the file's date.
    pub(super) fn has_only_modification_time(&self) -> bool {
        self.dated_file.time_from_name == FileNameTime::Unusable
            && self.facts.time_from != Some(TimeSource::Metadata)
    }

    fn is_readable_in_place(&self) -> bool {
        self.dated_file.listed_file.path.is_some() && self.facts.form == "db"
    }

    fn data_size(&self) -> u64 {
        self.facts.db_size.unwrap_or(self.facts.size)
    }
}

fn to_candidate(file: &FoundFile, revision: Revision, lineage: Option<LineagePlace>) -> Candidate {
    let id = SnapshotId::new(file.facts.id.time(), revision, file.facts.id.nonce());
    Candidate {
        id,
        taken: SnapshotTime::At(id.time()),
        cluster_id: None,
        imported: true,
        stored_size: file.facts.size,
        proof: VerificationStatus::ReadBack,
        lineage,
    }
}

fn is_damage(error: &Error) -> bool {
    error.exit_code() == ExitCode::Damaged
}

async fn read_revision(path: PathBuf) -> Result<Revision, Error> {
    let read = move || facts::facts(&Db::open(LocalFile::open(&path)?)?);
    Ok(spawn_blocking(read).await??.revision)
}

/// Returns `true` if the database `later` has all records of `earlier`.
async fn continues(later: PathBuf, earlier: PathBuf) -> Result<bool, Error> {
    let compare = move || -> Result<bool, EngineError> {
        let earlier = lineage::measure(&Db::open(LocalFile::open(&earlier)?)?, &[])?.state;
        let later = Db::open(LocalFile::open(&later)?)?;
        let later = lineage::measure(&later, &earlier.fingerprint.ranges)?.comparable();
        // Every database continues an empty one, which may as well come from a reset.
        let has_writes = earlier.revision > Revision::FIRST;
        Ok(has_writes && relate(&earlier, &later).relation == Relation::Continues)
    };
    Ok(spawn_blocking(compare).await??)
}

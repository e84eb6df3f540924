//! Checks that new files contain new data, because a faulty job can upload the same old snapshot
//! every night.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{BreakKind, Evidence, relate};
use etcdr_schemas::report::FileState;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::settings::Settings;

use super::revision_cache::{FileFetchBudget, FileRevision, RevisionCache};
use super::series::stopped_series_warnings;
use super::{ClusterFiles, Fetcher, FoundFile, MAX_RECENT_FILES, names};

/// The minimum time between two snapshots for their revisions to be expected to differ. Kubernetes
/// renews its leases every few seconds, and members lag by less than this.
const MIN_COMPARISON_INTERVAL: TimeDelta = TimeDelta::minutes(1);

/// A check that the recent files of one cluster contain new data.
pub struct FreshnessCheck<'a> {
    /// The revisions of the files that have been read before.
    pub cache: RevisionCache<'a>,
}

impl<'a> FreshnessCheck<'a> {
    /// Creates a check, and loads the cached revisions of the cluster.
    pub fn new(fetcher: Fetcher<'a>, cluster_files: &ClusterFiles) -> Self {
        Self { cache: RevisionCache::load(fetcher, cluster_files) }
    }

    /// Returns warnings for series that have stopped or contain old data, and notes for an idle
    /// cluster and for revisions that could not be compared.
    pub async fn run(
        &mut self,
        cluster_files: &ClusterFiles,
        max_age: TimeDelta,
        budget: &FileFetchBudget,
    ) -> Vec<Notice> {
        let usable: Vec<_> = cluster_files
            .files
            .iter()
            .filter(|file| file.facts.state == FileState::Listed)
            .collect();
        let listed = usable.iter().map(|file| &file.dated_file).chain(&cluster_files.unexamined);
        let mut notices =
            stopped_series_warnings(listed, max_age, self.cache.fetcher.repository.now);

        let Some(newest) = usable.first() else { return notices };
        let mut seen_series = BTreeSet::new();
        for (position, file) in usable.iter().enumerate().take(MAX_RECENT_FILES) {
            let series = file.dated_file.series_key.as_deref();
            let is_active = newest.facts.id.time() - file.facts.id.time() <= max_age
                && series.is_some_and(|series| !names::is_manual_series(series));
            if !seen_series.insert(series) || position > 0 && !is_active {
                continue;
            }

            let older = usable.iter().copied().skip(position + 1);
            let mut earlier: Vec<_> = older
                .clone()
                .filter(|other| other.dated_file.series_key == file.dated_file.series_key)
                .collect();
            if earlier.is_empty() && position == 0 {
                earlier.extend(older);
            }
            notices.extend(self.compare_revisions(file, &earlier, budget).await);
        }
        notices
    }

    /// Compares the revision of `file` with earlier files, up to the first one with a different
    /// revision.
    async fn compare_revisions(
        &mut self,
        file: &FoundFile,
        earlier: &[&FoundFile],
        budget: &FileFetchBudget,
    ) -> Option<Notice> {
        let not_compared = || {
            NoticeKind::ExternalNotCompared.with(format!(
                "the revision of {} was not compared with that of the previous file; run a drill \
                 to compare files of any size",
                file.facts.name
            ))
        };
        // Read the file even if it is the only one, because a job may overwrite it every night.
        let Some(newest) = self.load_revision(file, budget).await else {
            return (!earlier.is_empty()).then(not_compared);
        };

        let is_overwritten =
            |entry: &&FileRevision| entry.name == newest.name && entry.modified < newest.modified;
        let mut earlier_files: Vec<_> =
            self.cache.entries.iter().filter(is_overwritten).cloned().collect();

        for other in earlier.iter().take(MAX_RECENT_FILES) {
            if earlier_files.last().is_some_and(|last| last.revision != newest.revision) {
                break;
            }
            let Some(entry) = self.load_revision(other, budget).await else {
                return stale_revision_notice(&newest, &earlier_files)
                    .or_else(|| earlier_files.is_empty().then(not_compared));
            };
            // A file from another series may be from another cluster, or taken at the same time.
            let same_series = file.dated_file.series_key.is_some()
                && other.dated_file.series_key == file.dated_file.series_key;
            let same_cluster = entry.members.iter().any(|member| newest.members.contains(member));
            if same_series
                || same_cluster && newest.taken_at - entry.taken_at >= MIN_COMPARISON_INTERVAL
            {
                earlier_files.push(entry);
            }
        }
        stale_revision_notice(&newest, &earlier_files)
    }

    /// Returns the revision of a file from the cache, or fetches the file if the budget allows.
    async fn load_revision(
        &mut self,
        file: &FoundFile,
        budget: &FileFetchBudget,
    ) -> Option<FileRevision> {
        if self.cache.get(file).is_none() && budget.try_reserve(file) {
            match self.cache.fetcher.fetch(file).await {
                Ok(fetched) => self.cache.insert(&fetched).await,
                Err(error) => tracing::debug!(%error, "cannot read the revision of a file"),
            }
        }
        let entry = self.cache.get(file)?.clone();
        Some(FileRevision { taken_at: file.facts.id.time(), ..entry })
    }
}

impl ClusterFiles {
    /// Returns a note if the newest complete file is older than `max_age`.
    pub fn outdated_snapshot_note(&self, max_age: TimeDelta, now: DateTime<Utc>) -> Option<Notice> {
        let newest = self.complete().next()?;
        (now - newest.facts.taken_at? > max_age).then(|| {
            NoticeKind::ExternalOld.with(format!(
                "the latest file is older than watch.files_target_age: {}",
                newest.describe()
            ))
        })
    }
}

/// Returns the `watch.files_target_age` setting.
pub fn configured_target_age(settings: &Settings) -> TimeDelta {
    TimeDelta::from_std(settings.config.watch.files_target_age.0).unwrap_or(TimeDelta::MAX)
}

/// Returns a notice if `newest` follows a break, or if its revision has decreased or stayed the
/// same. `earlier_files` lists the earlier files, newest first.
fn stale_revision_notice(newest: &FileRevision, earlier_files: &[FileRevision]) -> Option<Notice> {
    let FileRevision { name, revision, .. } = newest;
    let unchanged = earlier_files.iter().take_while(|earlier| earlier.revision == *revision);
    let before = earlier_files.get(unchanged.clone().count());
    if let Some(higher) = before.filter(|earlier| earlier.revision > *revision) {
        return Some(NoticeKind::RevisionWentBack.with(format!(
            "{name} has revision {revision}, but {} from {} has revision {}: either an old file \
             was uploaded, or the cluster was restored or has lost data",
            higher.name,
            higher.taken_at.format("%Y-%m-%d %H:%M UTC"),
            higher.revision
        )));
    }

    if let Some(notice) = earlier_files.first().and_then(|previous| break_notice(previous, newest))
    {
        return Some(notice);
    }

    let first = unchanged
        .last()
        .filter(|first| newest.taken_at - first.taken_at >= MIN_COMPARISON_INTERVAL)?;
    let since = first.taken_at.format("%Y-%m-%d %H:%M UTC");
    let fact =
        format!("{name} has revision {revision}, which has not changed since {since} or earlier");
    Some(if newest.has_heartbeats {
        NoticeKind::ExternalUnchanged.with(format!(
            "{fact}, although Kubernetes renews its leases every few seconds. Check whether the \
             backup job is uploading an old file or backing up a stalled member"
        ))
    } else {
        NoticeKind::ExternalIdle.with(format!(
            "{fact}: either the cluster is idle, or the backup job is uploading an old file"
        ))
    })
}

/// Returns a notice if the two files are proved to belong to different lineages. Only a break that
/// may have lost data by accident is a warning.
fn break_notice(previous: &FileRevision, newest: &FileRevision) -> Option<Notice> {
    let (earlier, later) = (previous.state(), newest.state());
    let verdict = relate(&earlier, &later);
    let kind = verdict.break_kind(&earlier, &later)?;
    let (code, kind) = match verdict.evidence {
        Evidence::RevisionBump => (NoticeKind::LineageBreak, BreakKind::Restore),
        _ if kind.is_loss() => (NoticeKind::RevisionWentBack, kind),
        _ => (NoticeKind::LineageBreak, kind),
    };
    Some(code.with(format!(
        "{kind} before {} was taken; the last file before that is {}",
        newest.name, previous.name
    )))
}

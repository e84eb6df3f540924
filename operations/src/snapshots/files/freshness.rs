//! Checks that new files contain new data, because a faulty job can upload the same old snapshot
//! every night.
//!
//! Reading a file's revision requires unpacking the file, so this host caches the revisions in its
//! state directory. `status` can then use the revisions that a drill has read.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{buckets, facts, lineage, mvcc};
use etcdr_schemas::lineage::{BreakKind, Evidence, Fingerprint, State, relate};
use etcdr_schemas::report::FileState;
use etcdr_schemas::{MemberId, Notice, NoticeKind, RaftIndex, Revision};
use serde::{Deserialize, Serialize};

use super::series::stopped_series_warnings;
use super::{ClusterFiles, FetchedFile, Fetcher, FoundFile, MAX_RECENT_FILES, names};
use crate::setup::settings::Settings;
use crate::setup::state;

/// The maximum size of a file or database that is fetched only to compare its revision.
const MAX_COMPARISON_FILE_BYTES: u64 = 128 << 20;
/// The maximum number of bytes that one command fetches from one repository only to compare
/// revisions.
pub(crate) const MAX_COMPARISON_TOTAL_BYTES: u64 = 512 << 20;
/// The maximum number of files per cluster whose revisions are cached.
const MAX_CACHED_REVISIONS: usize = 64;
/// The minimum time between two snapshots for their revisions to be expected to differ. Kubernetes
/// renews its leases every few seconds, and members lag by less than this.
const MIN_COMPARISON_INTERVAL: TimeDelta = TimeDelta::minutes(1);

/// The limit on the files that a freshness check may fetch.
#[derive(Debug)]
pub(crate) struct FileFetchBudget {
    /// The remaining number of files that may be fetched regardless of size or encryption.
    unconditional_files_left: AtomicU64,
    /// The remaining number of bytes for further small, unencrypted files.
    optional_bytes_left: AtomicU64,
}

impl FileFetchBudget {
    pub(crate) const fn new(required_files: u64, optional_bytes: u64) -> Self {
        Self {
            unconditional_files_left: AtomicU64::new(required_files),
            optional_bytes_left: AtomicU64::new(optional_bytes),
        }
    }

    /// Deducts a file from the budget, and returns `true` if the file may be fetched.
    fn try_reserve(&self, FoundFile { facts, .. }: &FoundFile) -> bool {
        let try_take = |remaining: &AtomicU64, amount| {
            let subtract = |remaining: u64| remaining.checked_sub(amount);
            remaining.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract).is_ok()
        };
        let size = facts.db_size.unwrap_or(0).max(facts.size);
        let is_cheap = size <= MAX_COMPARISON_FILE_BYTES && !facts.form.contains("age");
        try_take(&self.unconditional_files_left, 1)
            || is_cheap && try_take(&self.optional_bytes_left, size)
    }
}

/// The cached revision of one file, and the metadata that identifies the file and its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileRevision {
    name: String,
    size: u64,
    modified: DateTime<Utc>,
    taken_at: DateTime<Utc>,
    revision: Revision,
    members: Vec<MemberId>,
    /// Whether the snapshot has leases that a running Kubernetes cluster renews continuously.
    has_heartbeats: bool,
    #[serde(default)]
    raft_index: Option<RaftIndex>,
    #[serde(default)]
    compact_revision: Option<Revision>,
    #[serde(default)]
    fingerprint: Fingerprint,
}

impl FileRevision {
    /// Returns what the file shows about its lineage. Its member may have been lagging.
    fn state(&self) -> State {
        let mut state = State::new(None, self.revision, self.raft_index);
        state.compact_revision = self.compact_revision;
        state.fingerprint = self.fingerprint.clone();
        state
    }
}

/// A check that the recent files of one cluster contain new data.
pub(crate) struct FreshnessCheck<'a> {
    fetcher: Fetcher<'a>,
    cache_file: Option<PathBuf>,
    /// The cached revisions, most recently modified file first.
    cached_revisions: Vec<FileRevision>,
}

impl<'a> FreshnessCheck<'a> {
    /// Creates a check, and loads the cached revisions of the cluster.
    pub(crate) fn new(fetcher: Fetcher<'a>, cluster_files: &ClusterFiles) -> Self {
        let state_dir = fetcher.settings.state().ok().flatten();
        let cache_file = state_dir.map(|state_dir| {
            state_dir.path_of(&format!("revisions/{}.json", cluster_files.cluster))
        });
        let cache = cache_file.as_ref().and_then(|file| state::read_json(file).ok().flatten());
        Self { fetcher, cache_file, cached_revisions: cache.unwrap_or_default() }
    }

    /// Caches the revision of a file that has already been fetched.
    pub(crate) async fn cache_revision(&mut self, fetched: &FetchedFile) {
        if self.cached_revision(&fetched.file).is_some() {
            return;
        }

        let path = fetched.path();
        let file = fetched.file.clone();
        let read = tokio::task::spawn_blocking(move || read_revision(&path, &file)).await;
        self.cached_revisions.extend(read.ok().flatten());
        self.cached_revisions.sort_by_key(|entry| Reverse(entry.modified));

        // Only the cache file is limited. Older entries stay in memory for this check.
        let newest: Vec<_> = self.cached_revisions.iter().take(MAX_CACHED_REVISIONS).collect();
        if let Some(Err(error)) =
            self.cache_file.as_ref().map(|file| state::write_json(file, &newest))
        {
            tracing::debug!(%error, "cannot cache the revisions of the files");
        }
    }

    /// Returns warnings for series that have stopped or contain old data, and notes for an idle
    /// cluster and for revisions that could not be compared.
    pub(crate) async fn run(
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
        let mut notices = stopped_series_warnings(listed, max_age, self.fetcher.repository.now);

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
        let mut history: Vec<_> =
            self.cached_revisions.iter().filter(is_overwritten).cloned().collect();

        for other in earlier.iter().take(MAX_RECENT_FILES) {
            if history.last().is_some_and(|last| last.revision != newest.revision) {
                break;
            }
            let Some(entry) = self.load_revision(other, budget).await else {
                return stale_revision_notice(&newest, &history)
                    .or_else(|| history.is_empty().then(not_compared));
            };
            // A file from another series may be from another cluster, or taken at the same time.
            let same_series = file.dated_file.series_key.is_some()
                && other.dated_file.series_key == file.dated_file.series_key;
            let same_cluster = entry.members.iter().any(|member| newest.members.contains(member));
            if same_series
                || same_cluster && newest.taken_at - entry.taken_at >= MIN_COMPARISON_INTERVAL
            {
                history.push(entry);
            }
        }
        stale_revision_notice(&newest, &history)
    }

    /// Returns the revision of a file from the cache, or fetches the file if the budget allows.
    async fn load_revision(
        &mut self,
        file: &FoundFile,
        budget: &FileFetchBudget,
    ) -> Option<FileRevision> {
        if self.cached_revision(file).is_none() && budget.try_reserve(file) {
            match self.fetcher.fetch(file).await {
                Ok(fetched) => self.cache_revision(&fetched).await,
                Err(error) => tracing::debug!(%error, "cannot read the revision of a file"),
            }
        }
        let entry = self.cached_revision(file)?.clone();
        Some(FileRevision { taken_at: file.facts.id.time(), ..entry })
    }

    fn cached_revision(&self, file: &FoundFile) -> Option<&FileRevision> {
        let key = (&file.facts.name, file.facts.size, file.modified());
        self.cached_revisions.iter().find(|entry| (&entry.name, entry.size, entry.modified) == key)
    }
}

impl ClusterFiles {
    /// Returns a note if the newest complete file is older than `max_age`.
    pub(crate) fn outdated_snapshot_note(
        &self,
        max_age: TimeDelta,
        now: DateTime<Utc>,
    ) -> Option<Notice> {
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
pub(crate) fn configured_target_age(settings: &Settings) -> TimeDelta {
    TimeDelta::from_std(settings.config.watch.files_target_age.0).unwrap_or(TimeDelta::MAX)
}

/// Returns a notice if `newest` follows a break, or if its revision has decreased or stayed the
/// same. `history` lists the earlier files, newest first.
fn stale_revision_notice(newest: &FileRevision, history: &[FileRevision]) -> Option<Notice> {
    let FileRevision { name, revision, .. } = newest;
    let unchanged = history.iter().take_while(|earlier| earlier.revision == *revision);
    let before = history.get(unchanged.clone().count());
    if let Some(higher) = before.filter(|earlier| earlier.revision > *revision) {
        return Some(NoticeKind::RevisionWentBack.with(format!(
            "{name} has revision {revision}, but {} from {} has revision {}: either an old file \
             was uploaded, or the cluster was restored or has lost data",
            higher.name,
            higher.taken_at.format("%Y-%m-%d %H:%M UTC"),
            higher.revision
        )));
    }

    if let Some(notice) = history.first().and_then(|previous| break_notice(previous, newest)) {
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

fn read_revision(path: &Path, file: &FoundFile) -> Option<FileRevision> {
    let db = Db::open(LocalFile::open(path).ok()?).ok()?;
    let facts = facts::facts(&db).ok()?;

    let mut has_heartbeats = false;
    let scanned = db.scan(&db.bucket(buckets::KEY).ok()??, &mut |_, record| {
        has_heartbeats =
            mvcc::key_of(record).and_then(ObjectKey::parse).is_some_and(is_heartbeat_lease);
        Ok(if has_heartbeats { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    });
    scanned.ok()?;
    let state = lineage::measure(&db, &[]).ok()?.state;

    Some(FileRevision {
        name: file.facts.name.clone(),
        size: file.facts.size,
        modified: file.modified(),
        taken_at: file.facts.id.time(),
        revision: facts.revision,
        members: facts.membership.members,
        has_heartbeats,
        raft_index: state.raft_index,
        compact_revision: state.compact_revision,
        fingerprint: state.fingerprint,
    })
}

/// Returns `true` for the leases of kubelets, control plane leader elections and API servers.
fn is_heartbeat_lease(key: ObjectKey<'_>) -> bool {
    matches!(
        (key.resource, key.namespace),
        ("leases", Some("kube-node-lease" | "kube-system")) | ("masterleases", _)
    )
}

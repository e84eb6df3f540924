//! Reads a directory or bucket of external snapshots, which other tools write, as a repository.
//!
//! ```text
//! list ─▶ group directories into clusters ─▶ read file headers ─▶ choose ─▶ download and unpack
//! ```
//! `names` and `identify` classify each file, and `stamps` and `dating` determine when it was
//! taken. `fetch` turns it into a plain local file, which the code for ordinary snapshot files can
//! read. `revisions` checks the dates against the data, `choice` and `skipped` report doubts about
//! the chosen file, and `series` and `freshness` detect stale backups.
//!
//! etcdr never writes to such a repository. Its drill and audit reports are stored on this host
//! ([`Settings::open_reports`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use chrono::{DateTime, Utc};
use dating::DatedFile;
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Content, FailedPath, Folder, FolderListing, Head, ListedFile};
use etcdr_repository::{SnapshotName, StoreFault};
use etcdr_schemas::config::EXTERNAL_URL_PREFIX;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{FileState, SnapshotFile, TimeSource};
use etcdr_schemas::{ClusterName, Notice, NoticeKind, SnapshotId};
use etcdr_setup::settings::Settings;
use futures_util::future::try_join_all;
use skipped::UnrecognizedFile;

use crate::Error;
use crate::save::import::TakenAt;

mod by_name;
mod choice;
mod dating;
mod failed_paths;
mod fetch;
mod freshness;
mod identify;
mod keyless;
mod names;
mod revision_cache;
mod revisions;
mod series;
mod skipped;
mod stamps;

pub use fetch::{FetchedFile, Fetcher};
pub use freshness::{FreshnessCheck, configured_target_age};
pub use revision_cache::{FileFetchBudget, MAX_COMPARISON_TOTAL_BYTES};
pub use revisions::DataOrder;

/// The maximum number of a cluster's files to examine, starting with the newest.
pub const MAX_FILES: usize = 10_000;
/// The number of file headers that are read concurrently. This many recent files are also enough to
/// find the newest complete one.
pub const MAX_RECENT_FILES: usize = 16;
/// The maximum number of cluster names in a message.
const MAX_LISTED_CLUSTERS: usize = 20;

/// A listing of a directory or bucket that contains external snapshots.
#[derive(Debug)]
pub struct FileRepository {
    folder: Folder,
    /// The files that may be snapshots, by cluster and newest first.
    files_by_cluster: BTreeMap<ClusterName, Vec<DatedFile>>,
    /// The number of Gardener's delta snapshots, by cluster.
    delta_snapshot_counts: BTreeMap<ClusterName, u64>,
    failed_paths: Vec<FailedPath>,
    now: DateTime<Utc>,
    /// The total number of listed objects.
    pub objects: u64,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
}

/// The snapshot files of one cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterFiles {
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The examined files, newest first.
    pub files: Vec<FoundFile>,
    /// The number of older files that are named like snapshots but were not examined.
    pub older: u64,
    /// The total size of the examined and the older files.
    pub bytes: u64,
    /// The files that `older` counts, newest first.
    unexamined: Vec<DatedFile>,
    /// The objects that could not be identified, newest first.
    unrecognized: Vec<UnrecognizedFile>,
    /// The number of Gardener's delta snapshots.
    delta_snapshot_count: u64,
    /// The paths that could not be examined, and may belong to this cluster.
    failed_paths: Vec<FailedPath>,
}

/// An external file that is a snapshot or is named like one.
#[derive(Debug, Clone)]
pub struct FoundFile {
    /// The name, size, time and state of the file.
    pub facts: SnapshotFile,
    dated_file: DatedFile,
}

impl FileRepository {
    /// Opens and lists the repository that `settings` selects.
    ///
    /// # Errors
    /// Fails if the repository does not exist or cannot be listed.
    pub async fn open(settings: &Settings, now: DateTime<Utc>) -> Result<Self, Error> {
        let folder = Folder::open(&settings.storage_location()?, &settings.store_options()?).await;
        let folder = folder.map_err(Error::Folder)?;
        let mut listing =
            folder.list(names::is_snapshot_or_delta_name).await.map_err(Error::Folder)?;
        let failed_paths = std::mem::take(&mut listing.failed_paths);

        let objects = listing.objects;
        let truncated_count = if listing.is_cut_short() { objects } else { 0 };
        let notes = [
            (
                NoticeKind::ExternalListingTruncated,
                truncated_count,
                "listed before the limit was reached; point the URL at a subdirectory",
            ),
            (
                NoticeKind::ExternalNotExamined,
                listing.left_out,
                "skipped because there are too many to examine; only the latest were examined",
            ),
            (
                NoticeKind::ExternalInaccessible,
                listing.inaccessible,
                "skipped because of an invalid name, missing permissions or a symbolic link",
            ),
        ];
        let notes = notes.iter().filter(|(_, count, _)| *count > 0);
        let notes = notes.map(|(kind, count, reason)| {
            kind.with(format!("{} {reason}", counted(*count, "path")))
        });

        let mut by_cluster: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut deltas = BTreeMap::new();
        let files = possible_snapshot_files(listing);
        for file in Box::pin(keyless::without_keyless_databases(&folder, files)).await? {
            let cluster = names::cluster_name_from_path(&file.name);
            if names::is_gardener_delta_snapshot(&file.name) {
                *deltas.entry(cluster).or_default() += 1;
            } else {
                by_cluster.entry(cluster).or_default().push(file);
            }
        }

        let date_cluster = |(cluster, files)| (cluster, dating::infer_file_times(files, now));
        let listed = by_cluster.into_iter().map(date_cluster).collect();
        Ok(Self {
            folder,
            files_by_cluster: listed,
            delta_snapshot_counts: deltas,
            failed_paths,
            now,
            objects,
            notices: notes.collect(),
        })
    }

    /// Returns the URL of the repository, without credentials.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{EXTERNAL_URL_PREFIX}{}", self.folder.location())
    }

    /// Returns one cluster name for each directory that contains snapshots.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable.
    pub async fn clusters(&self) -> Result<Vec<ClusterName>, Error> {
        Ok(self.clusters_and_notes().await?.0)
    }

    /// Returns the clusters, and a note about any other directories that contain objects that could
    /// be backups.
    pub async fn clusters_and_notes(&self) -> Result<(Vec<ClusterName>, Option<Notice>), Error> {
        // A directory with only delta snapshots counts as a cluster, although it cannot be
        // restored.
        let mut clusters: BTreeSet<_> = self.delta_snapshot_counts.keys().cloned().collect();
        let mut unrecognized_dirs = Vec::new();
        for (cluster, files) in &self.files_by_cluster {
            if files.iter().any(|file| names::is_snapshot_name(&file.listed_file.name)) {
                clusters.insert(cluster.clone());
                continue;
            }
            let cluster_files = self.examine_files(cluster, 1).await?;
            if !cluster_files.files.is_empty() {
                clusters.insert(cluster.clone());
            } else if !cluster_files.unrecognized.is_empty() {
                unrecognized_dirs.push(cluster.as_str());
            }
        }

        let note = (!unrecognized_dirs.is_empty()).then(|| {
            let count = unrecognized_dirs.len();
            unrecognized_dirs.truncate(MAX_LISTED_CLUSTERS);
            NoticeKind::ExternalUnrecognized.with(format!(
                "directories without any recognizable snapshot ({count}): {}",
                unrecognized_dirs.join(", ")
            ))
        });
        Ok((clusters.into_iter().collect(), note))
    }

    /// Resolves `wanted` to one of the repository's clusters.
    ///
    /// If there is only one cluster, the default name selects it. If all files are at the top
    /// level, any name selects them.
    ///
    /// # Errors
    /// Returns [`Error::UnknownCluster`] if no cluster matches. Also fails if the storage backend
    /// is unreachable.
    pub async fn cluster(&self, wanted: &ClusterName) -> Result<ClusterName, Error> {
        match self.clusters().await?.as_slice() {
            clusters if clusters.is_empty() || clusters.contains(wanted) => Ok(wanted.clone()),
            [only] if [only, wanted].contains(&&ClusterName::default()) => Ok(only.clone()),
            clusters => {
                let names: Vec<_> =
                    clusters.iter().take(MAX_LISTED_CLUSTERS).map(ClusterName::as_str).collect();
                Err(Error::UnknownCluster { cluster: wanted.clone(), known: names.join(", ") })
            }
        }
    }

    /// Reads the headers of a cluster's files, newest first, until at least `min_complete` complete
    /// snapshots are found or [`MAX_FILES`] is reached.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable.
    pub async fn examine_files(
        &self,
        cluster: &ClusterName,
        min_complete: usize,
    ) -> Result<ClusterFiles, Error> {
        let mut batches = self
            .files_by_cluster
            .get(cluster)
            .map_or(&[][..], Vec::as_slice)
            .chunks(MAX_RECENT_FILES);
        let identify_file = |dated: &DatedFile, head: &Head| FoundFile {
            facts: identify::describe_snapshot_file(dated, head, self.now),
            dated_file: dated.clone(),
        };

        let mut files = Vec::new();
        let mut non_snapshots = Vec::new();
        let mut complete_count = 0;
        while complete_count < min_complete
            && files.len() < MAX_FILES
            && let Some(batch) = batches.next()
        {
            let heads =
                try_join_all(batch.iter().map(|file| self.read_file_header(&file.listed_file)))
                    .await?;
            for (dated, head) in batch.iter().zip(heads) {
                let Some(head) = head else { continue };
                if !identify::is_snapshot(&dated.listed_file, &head) {
                    non_snapshots.push((dated, head));
                    continue;
                }
                let file = identify_file(dated, &head);
                // The listing is not sorted by the times in archive headers, so any later file may
                // be newer.
                let is_in_listing_order = file.facts.time_from != Some(TimeSource::Metadata);
                complete_count +=
                    usize::from(is_in_listing_order && file.facts.state != FileState::Incomplete);
                files.push(file);
            }
        }

        // A file whose name differs from a snapshot's only in its numbers is a failed backup.
        let patterns: BTreeSet<_> =
            files.iter().map(|file| names::mask_digits(&file.facts.name)).collect();
        let mut unrecognized = Vec::new();
        for (dated, head) in non_snapshots {
            if patterns.contains(&names::mask_digits(&dated.listed_file.name)) {
                files.push(identify_file(dated, &head));
            } else if !names::is_sidecar_file(&dated.listed_file.name) {
                unrecognized.push(UnrecognizedFile::new(dated, &head, self.now));
            }
        }
        files.sort_by_key(|file| {
            Reverse((file.facts.taken_at, file.dated_file.name_time_sort_key()))
        });

        let unexamined: Vec<_> = batches
            .flatten()
            .filter(|file| names::is_snapshot_name(&file.listed_file.name))
            .cloned()
            .collect();
        let counted_files = files.iter().map(|file| &file.dated_file).chain(&unexamined);
        Ok(ClusterFiles {
            cluster: cluster.clone(),
            older: unexamined.len() as u64,
            bytes: counted_files.map(|file| file.listed_file.size).fold(0, u64::saturating_add),
            files,
            unexamined,
            unrecognized,
            delta_snapshot_count: self.delta_snapshot_counts.get(cluster).copied().unwrap_or(0),
            failed_paths: self.failed_paths_of(cluster),
        })
    }

    /// Reads the header of a file. Returns `None` if the file was renamed or deleted after the
    /// listing.
    async fn read_file_header(&self, listed: &ListedFile) -> Result<Option<Head>, Error> {
        match self.folder.head(listed).await {
            Ok(head) => Ok(Some(head)),
            Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
                Err(error.into())
            }
            Err(_) if self.folder.has_changed(listed).await => Ok(None),
            Err(error) => {
                let content = Content::Unsupported(error.to_string());
                Ok(Some(Head { content, ..Head::default() }))
            }
        }
    }
}

/// Returns the listed files that may be snapshots or failed backups.
fn possible_snapshot_files(mut listing: FolderListing) -> Vec<ListedFile> {
    let mut tiny = listing.take_tiny_files();
    let mut files: Vec<_> = listing.into_files().collect();

    let patterns: BTreeSet<_> = files.iter().map(|file| names::mask_digits(&file.name)).collect();
    tiny.retain(|file| {
        let is_empty_and_dated = file.size == 0 && !stamps::parse_timestamps(&file.name).is_empty();
        is_empty_and_dated || patterns.contains(&names::mask_digits(&file.name))
    });
    files.extend(tiny);

    files.retain(|file| !names::is_metadata_or_upload_chunk(&file.name));
    files
}

/// Returns the time at which the snapshot at `path` was taken. This is the time in its name if the
/// file is a later copy, and otherwise its modification time.
#[must_use]
pub fn taken_at_of(path: &Path, modified: Option<DateTime<Utc>>, now: DateTime<Utc>) -> TakenAt {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let listed = ListedFile { modified: modified.unwrap_or_default(), name, size: 0, path: None };
    let dated = dating::infer_file_times(vec![listed], now);
    match dated.first().and_then(|file| file.taken_at(&Head::default(), now)) {
        Some((time, TimeSource::Name))
            if modified.is_none_or(|modified| (modified - time).abs() > SKEW) =>
        {
            TakenAt::FileName(time)
        }
        _ => TakenAt::from_modification_time(modified, now),
    }
}

impl ClusterFiles {
    /// Returns the file that `name` refers to. An incomplete file can be selected only by its ID or
    /// file name.
    ///
    /// # Errors
    /// Returns [`Error::UnknownFile`] unless exactly one file matches, and [`Error::NeedsManifest`]
    /// if `name` specifies a revision or a cluster ID.
    pub fn find(&self, name: &SnapshotName) -> Result<&FoundFile, Error> {
        if name.revision().is_some() || name.cluster_id().is_some() {
            return Err(Error::NeedsManifest(format!("the snapshot name {name}")));
        }

        let matches: Vec<_> = match (name.part(), name.time()) {
            (Some(part), _) => self.files_matching(part, name.is_file_name()),
            (None, Some(time)) => {
                let is_early_enough = |file: &&FoundFile| {
                    file.facts.taken_at.is_some() && file.facts.id.time() <= time
                };
                self.complete().filter(is_early_enough).take(1).collect()
            }
            (None, None) => self.complete().skip(name.before_latest()).take(1).collect(),
        };

        match matches.as_slice() {
            [file] => Ok(file),
            _ => {
                let incomplete_newest = self.files.first().filter(|_| name.is_latest());
                incomplete_newest.map_or(Ok(()), FoundFile::check)?;
                if let Some(path) = self.failed_paths.first().filter(|_| self.files.is_empty()) {
                    let FailedPath { name, error: reason, .. } = path.clone();
                    return Err(Error::UnusableFile { name, state: FileState::Unreadable, reason });
                }
                Err(Error::UnknownFile {
                    name: name.to_string(),
                    fitting: matches.len(),
                    files: self.files.len(),
                })
            }
        }
    }

    /// Returns the files that match `text`. A full path takes precedence over a file name, and both
    /// over a part of an ID or name.
    fn files_matching(&self, text: &str, is_file_name: bool) -> Vec<&FoundFile> {
        let suffix = format!("/{text}");
        let rules: [&dyn Fn(&FoundFile) -> bool; 3] = [
            &|file| file.facts.name == text,
            &|file| file.facts.name.ends_with(&suffix),
            &|file| !is_file_name && file.matches_partial_id_or_name(text),
        ];
        let matching = |rule: &dyn Fn(&FoundFile) -> bool| -> Vec<_> {
            self.files.iter().filter(|file| rule(file)).collect()
        };
        rules.into_iter().map(matching).find(|files| !files.is_empty()).unwrap_or_default()
    }

    /// Returns the files that are not marked as incomplete, newest first.
    pub fn complete(&self) -> impl Iterator<Item = &FoundFile> {
        self.files.iter().filter(|file| file.facts.state != FileState::Incomplete)
    }

    /// Returns the complete file that was taken before the file with the given ID.
    #[must_use]
    pub fn before(&self, id: &SnapshotId) -> Option<&FoundFile> {
        self.complete().skip_while(|file| !file.has_id(id)).nth(1)
    }
}

impl FoundFile {
    /// Returns `true` if `id` identifies this file. The revision is ignored, because a drill's IDs
    /// include it but a listing's do not.
    #[must_use]
    pub fn has_id(&self, id: &SnapshotId) -> bool {
        (self.facts.id.nonce(), self.facts.id.time()) == (id.nonce(), id.time())
    }

    /// Returns the modification time of the file.
    #[must_use]
    pub const fn modified(&self) -> DateTime<Utc> {
        self.dated_file.listed_file.modified
    }

    fn matches_partial_id_or_name(&self, part: &str) -> bool {
        part.parse().is_ok_and(|id| self.has_id(&id))
            || self.facts.id.to_string().contains(part)
            || self.facts.name.contains(part)
    }

    /// Checks that the file has no known problem.
    ///
    /// # Errors
    /// Returns [`Error::UnusableFile`] if the file is incomplete, corrupt or unreadable.
    pub fn check(&self) -> Result<(), Error> {
        match &self.facts.reason {
            Some(reason) => Err(self.unusable_error(self.facts.state, reason.clone())),
            None => Ok(()),
        }
    }

    /// Creates an [`Error::UnusableFile`] for this file.
    pub fn unusable_error(&self, state: FileState, reason: String) -> Error {
        Error::UnusableFile { name: self.facts.name.clone(), state, reason }
    }

    /// Marks the file as unusable for the given reason.
    pub fn mark_unusable(&mut self, state: FileState, reason: String) {
        self.facts.state = state;
        self.facts.reason = Some(reason);
    }

    /// Describes the file by its name, the time at which it was taken, and the source of that time.
    #[must_use]
    pub fn describe(&self) -> String {
        let SnapshotFile { name, taken_at, time_from, .. } = &self.facts;
        match taken_at.zip(*time_from) {
            Some((time, source)) => {
                let time = time.format("%Y-%m-%d %H:%M:%S UTC");
                let source = match source {
                    TimeSource::Name => "its name",
                    TimeSource::Metadata => "its archive header",
                    TimeSource::Object => "its modification time",
                };
                format!("{name}, taken at {time} (according to {source})")
            }
            None => format!("{name}, taken at an unknown time"),
        }
    }
}

//! A folder or bucket of snapshot files that other programs write, as a repository to read from.
//!
//! ```text
//! listing ─▶ folders are clusters ─▶ first bytes of each file ─▶ chosen ─▶ fetched, unpacked
//! ```
//! `names` and `identify` decide what a file is, and `stamps` and `dating` when it was taken.
//! `fetch` makes a plain local file of it, and from there on the code for any snapshot file takes
//! over. `choice` and `skipped` report doubts about the chosen file; `series` and `freshness`
//! detect stale backups. Nothing is written among the files: reports of their drills and audits
//! stay on this machine ([`Settings::open_reports`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Content, Folder, FolderListing, Head, ListedFile};
use etcdr_repository::{SnapshotName, StoreFault};
use etcdr_schemas::config::FILES;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{FileState, SnapshotFile, TimeSource};
use etcdr_schemas::{ClusterName, HasNotices as _, Notice, NoticeKind, SnapshotId};
use futures_util::future::try_join_all;

pub use crate::Error;
use crate::backup::import::TakenAt;
use crate::setup::settings::Settings;
use dating::DatedFile;
use skipped::UnrecognizedFile;

mod choice;
mod dating;
mod fetch;
mod freshness;
mod identify;
mod names;
mod series;
mod skipped;
mod stamps;

pub use fetch::{FetchedFile, Fetcher};
pub(crate) use freshness::{FreshnessCheck, MAX_OPTIONAL_BYTES, ReadBudget, target_age};

/// Most files of a cluster that are looked at: the newest.
pub const MAX_FILES: usize = 10_000;
/// Files whose first bytes are read at once, and enough to find the newest complete one.
pub const RECENT: usize = 16;
/// Most clusters that an error names.
const MAX_NAMED: usize = 20;

/// A repository of files, as it was listed.
#[derive(Debug)]
pub struct FileRepository {
    folder: Folder,
    /// What may be a snapshot, by cluster, the newest first.
    listed: BTreeMap<ClusterName, Vec<DatedFile>>,
    /// The number of Gardener's delta snapshots, by cluster.
    deltas: BTreeMap<ClusterName, u64>,
    now: DateTime<Utc>,
    /// Number of all objects.
    pub objects: u64,
    /// What was not looked at, and why.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

/// The snapshot files of one cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterFiles {
    /// The cluster.
    pub cluster: ClusterName,
    /// The newest first.
    pub files: Vec<FoundFile>,
    /// Older files that are named like snapshots and were not looked at.
    pub older: u64,
    /// Bytes of both.
    pub bytes: u64,
    /// The files that `older` counts, the newest first.
    unexamined: Vec<DatedFile>,
    /// The newest first.
    unrecognized: Vec<UnrecognizedFile>,
    /// The number of Gardener's delta snapshots.
    deltas: u64,
}

/// A file that is a snapshot, or is named like one.
#[derive(Debug, Clone)]
pub struct FoundFile {
    /// What is known of it.
    pub facts: SnapshotFile,
    dated: DatedFile,
}

impl FileRepository {
    /// Lists the repository of the settings.
    ///
    /// # Errors
    /// When it is not there, or cannot be listed.
    pub async fn open(settings: &Settings, now: DateTime<Utc>) -> Result<Self, Error> {
        let folder = Folder::open(&settings.store_location()?, &settings.store_options()?).await;
        let folder = folder.map_err(Error::Folder)?;
        let listing = folder.list(names::is_named_or_delta).await.map_err(Error::Folder)?;
        let objects = listing.objects;
        let cut = if listing.is_cut_short() { objects } else { 0 };
        let notes = [
            (
                NoticeKind::ExternalListingTruncated,
                cut,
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
        let notes = notes
            .map(|(kind, count, what)| kind.with(format!("{} {what}", counted(*count, "path"))));

        let mut by_cluster: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut deltas = BTreeMap::new();
        for file in candidates(listing) {
            let cluster = names::cluster(&file.name);
            if names::is_delta(&file.name) {
                *deltas.entry(cluster).or_default() += 1;
            } else {
                by_cluster.entry(cluster).or_default().push(file);
            }
        }
        let dated = |(cluster, files)| (cluster, dating::date_files(files, now));
        let listed = by_cluster.into_iter().map(dated).collect();
        Ok(Self { folder, listed, deltas, now, objects, notes: Vec::new(), notices: Vec::new() }
            .with_notices(notes))
    }

    /// Its URL, without secrets.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{FILES}{}", self.folder.location())
    }

    /// The folders that hold snapshots.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn clusters(&self) -> Result<Vec<ClusterName>, Error> {
        Ok(self.clusters_and_notes().await?.0)
    }

    /// Returns the folders that hold snapshots, and a note about the other folders if they hold
    /// objects that could be backups.
    pub(crate) async fn clusters_and_notes(
        &self,
    ) -> Result<(Vec<ClusterName>, Option<Notice>), Error> {
        // Delta snapshots without a full one are a cluster that cannot be restored.
        let mut clusters: BTreeSet<_> = self.deltas.keys().cloned().collect();
        let mut others = Vec::new();
        for (cluster, files) in &self.listed {
            if files.iter().any(|file| names::is_named(&file.listed.name)) {
                clusters.insert(cluster.clone());
                continue;
            }
            let all = self.look(cluster, 1).await?;
            if !all.files.is_empty() {
                clusters.insert(cluster.clone());
            } else if !all.unrecognized.is_empty() {
                others.push(cluster.as_str());
            }
        }

        let note = (!others.is_empty()).then(|| {
            let count = others.len();
            others.truncate(MAX_NAMED);
            NoticeKind::ExternalUnrecognized.with(format!(
                "directories without any recognizable snapshot ({count}): {}",
                others.join(", ")
            ))
        });
        Ok((clusters.into_iter().collect(), note))
    }

    /// The cluster that a name means. Where there is only one, it needs no name, and files at the
    /// top go by any.
    ///
    /// # Errors
    /// [`Error::UnknownCluster`], and when the store does not answer.
    pub async fn cluster(&self, wanted: &ClusterName) -> Result<ClusterName, Error> {
        match self.clusters().await?.as_slice() {
            known if known.is_empty() || known.contains(wanted) => Ok(wanted.clone()),
            [only] if [only, wanted].contains(&&ClusterName::default()) => Ok(only.clone()),
            known => {
                let known: Vec<_> = known.iter().take(MAX_NAMED).map(ClusterName::as_str).collect();
                Err(Error::UnknownCluster { cluster: wanted.clone(), known: known.join(", ") })
            }
        }
    }

    /// Reads the first bytes of a cluster's newest files, until `enough` complete ones are found.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn look(&self, cluster: &ClusterName, enough: usize) -> Result<ClusterFiles, Error> {
        let mut batches = self.listed.get(cluster).map_or(&[][..], Vec::as_slice).chunks(RECENT);
        let found = |dated: &DatedFile, head: &Head| FoundFile {
            facts: identify::describe(dated, head, self.now),
            dated: dated.clone(),
        };
        let (mut files, mut others, mut complete) = (Vec::new(), Vec::new(), 0);
        while complete < enough
            && files.len() < MAX_FILES
            && let Some(batch) = batches.next()
        {
            let heads = try_join_all(batch.iter().map(|file| self.head(&file.listed))).await?;
            for (dated, head) in batch.iter().zip(heads) {
                let Some(head) = head else { continue };
                if !identify::is_snapshot(&dated.listed, &head) {
                    others.push((dated, head));
                    continue;
                }
                let file = found(dated, &head);
                // A time in the metadata is not known from the listing: any file may be newer.
                let in_order = file.facts.time_from != Some(TimeSource::Metadata);
                complete += usize::from(in_order && file.facts.state != FileState::Incomplete);
                files.push(file);
            }
        }

        // A name that differs from a snapshot's only in its numbers is that of a failed backup.
        let shapes: BTreeSet<_> = files.iter().map(|file| names::shape(&file.facts.name)).collect();
        let mut unrecognized = Vec::new();
        for (dated, head) in others {
            if shapes.contains(&names::shape(&dated.listed.name)) {
                files.push(found(dated, &head));
            } else if !names::is_companion(&dated.listed.name) {
                unrecognized.push(UnrecognizedFile::new(dated, &head, self.now));
            }
        }
        files.sort_by_key(|file| Reverse((file.facts.taken_at, file.dated.name_order())));

        let unexamined: Vec<_> =
            batches.flatten().filter(|file| names::is_named(&file.listed.name)).cloned().collect();
        let all = files.iter().map(|file| &file.dated).chain(&unexamined);
        Ok(ClusterFiles {
            cluster: cluster.clone(),
            older: unexamined.len() as u64,
            bytes: all.map(|file| file.listed.size).fold(0, u64::saturating_add),
            files,
            unexamined,
            unrecognized,
            deltas: self.deltas.get(cluster).copied().unwrap_or(0),
        })
    }

    /// Returns `None` if the file's writer has renamed or deleted it since the listing.
    async fn head(&self, listed: &ListedFile) -> Result<Option<Head>, Error> {
        match self.folder.head(listed).await {
            Ok(head) => Ok(Some(head)),
            Err(error) if error.store_fault().is_some_and(StoreFault::passes) => Err(error.into()),
            Err(_) if self.folder.has_changed(listed).await => Ok(None),
            Err(error) => {
                let content = Content::Unsupported(error.to_string());
                Ok(Some(Head { content, ..Head::default() }))
            }
        }
    }
}

/// The files of a listing that may be snapshots, or failed backups.
fn candidates(mut listing: FolderListing) -> Vec<ListedFile> {
    let mut tiny = listing.take_tiny_files();
    let mut files: Vec<_> = listing.into_files().collect();

    let shapes: BTreeSet<_> = files.iter().map(|file| names::shape(&file.name)).collect();
    tiny.retain(|file| {
        let is_empty_and_dated = file.size == 0 && !stamps::parse(&file.name).is_empty();
        is_empty_and_dated || shapes.contains(&names::shape(&file.name))
    });
    files.extend(tiny);
    files.retain(|file| !names::is_internal(&file.name));
    files
}

/// Returns when a single file was taken: the time in its name if the file is a later copy, and
/// otherwise its modification time.
#[must_use]
pub fn taken_at_of(path: &Path, modified: Option<DateTime<Utc>>, now: DateTime<Utc>) -> TakenAt {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let listed = ListedFile { modified: modified.unwrap_or_default(), name, size: 0, path: None };
    let dated = dating::date_files(vec![listed], now);
    match dated.first().and_then(|file| file.taken(&Head::default(), now)) {
        Some((time, TimeSource::Name)) if modified.is_none_or(|at| (at - time).abs() > SKEW) => {
            TakenAt::FileName(time)
        }
        _ => TakenAt::of_file(modified, now),
    }
}

impl ClusterFiles {
    /// The file that a name means. Only its own ID or file name selects one that is not complete.
    ///
    /// # Errors
    /// [`Error::UnknownFile`]; [`Error::NeedsManifest`] for a revision or the id of a cluster.
    pub fn find(&self, name: &SnapshotName) -> Result<&FoundFile, Error> {
        if name.revision().is_some() || name.cluster_id().is_some() {
            return Err(Error::NeedsManifest(format!("the snapshot name {name}")));
        }
        let fitting: Vec<_> = match (name.part(), name.time()) {
            (Some(part), _) => self.called(part, name.is_file_name()),
            (None, Some(time)) => {
                let by_then = |file: &&FoundFile| {
                    file.facts.taken_at.is_some() && file.facts.id.time() <= time
                };
                self.complete().filter(by_then).take(1).collect()
            }
            (None, None) => self.complete().skip(name.before_latest()).take(1).collect(),
        };
        match fitting.as_slice() {
            [file] => Ok(file),
            _ => {
                let waiting = self.files.first().filter(|_| name.is_latest());
                waiting.map_or(Ok(()), FoundFile::check)?;
                let (fitting, files) = (fitting.len(), self.files.len());
                Err(Error::UnknownFile { name: name.to_string(), fitting, files })
            }
        }
    }

    /// A whole path outranks a file name, and both outrank a part of an ID or of a name.
    fn called(&self, text: &str, is_file_name: bool) -> Vec<&FoundFile> {
        let suffix = format!("/{text}");
        let rules: [&dyn Fn(&FoundFile) -> bool; 3] = [
            &|file| file.facts.name == text,
            &|file| file.facts.name.ends_with(&suffix),
            &|file| !is_file_name && file.is_called(text),
        ];
        let matching = |rule: &dyn Fn(&FoundFile) -> bool| -> Vec<_> {
            self.files.iter().filter(|file| rule(file)).collect()
        };
        rules.into_iter().map(matching).find(|files| !files.is_empty()).unwrap_or_default()
    }

    /// Those that are not being written, the newest first.
    pub fn complete(&self) -> impl Iterator<Item = &FoundFile> {
        self.files.iter().filter(|file| file.facts.state != FileState::Incomplete)
    }

    /// The file before this one.
    #[must_use]
    pub fn before(&self, id: &SnapshotId) -> Option<&FoundFile> {
        self.complete().skip_while(|file| !file.is(id)).nth(1)
    }
}

impl FoundFile {
    /// Whether an id is that of this file. A drill knows its revision, and a list does not.
    #[must_use]
    pub fn is(&self, id: &SnapshotId) -> bool {
        (self.facts.id.nonce(), self.facts.id.time()) == (id.nonce(), id.time())
    }

    /// When it was last written.
    #[must_use]
    pub const fn modified(&self) -> DateTime<Utc> {
        self.dated.listed.modified
    }

    fn is_called(&self, part: &str) -> bool {
        part.parse().is_ok_and(|id| self.is(&id))
            || self.facts.id.to_string().contains(part)
            || self.facts.name.contains(part)
    }

    /// Refuses a file against which something is known.
    ///
    /// # Errors
    /// [`Error::UnusableFile`].
    pub fn check(&self) -> Result<(), Error> {
        match &self.facts.reason {
            Some(reason) => Err(self.unusable(self.facts.state, reason.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn unusable(&self, state: FileState, reason: String) -> Error {
        Error::UnusableFile { name: self.facts.name.clone(), state, reason }
    }

    /// Notes what is wrong with it.
    pub(crate) fn mark(&mut self, state: FileState, reason: String) {
        (self.facts.state, self.facts.reason) = (state, Some(reason));
    }

    /// When it was taken and who says so, as a sentence.
    #[must_use]
    pub fn describe(&self) -> String {
        let SnapshotFile { name, taken_at, time_from, .. } = &self.facts;
        match taken_at.zip(*time_from) {
            Some((at, source)) => {
                let at = at.format("%Y-%m-%d %H:%M:%S UTC");
                let source = match source {
                    TimeSource::Name => "its name",
                    TimeSource::Metadata => "its archive header",
                    TimeSource::Object => "its modification time",
                };
                format!("{name}, taken at {at} (according to {source})")
            }
            None => format!("{name}, taken at an unknown time"),
        }
    }
}

etcdr_schemas::has_notices!(FileRepository { notes: Note });

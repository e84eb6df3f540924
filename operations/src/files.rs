//! A folder or bucket of snapshot files that other programs write, as a repository to read from.
//!
//! ```text
//! listing ─▶ folders are clusters ─▶ first bytes of each file ─▶ chosen ─▶ fetched, unpacked
//! ```
//! `names` and `identify` decide what a file is, `fetch` makes a plain local file of it, and from
//! there on the code for any snapshot file takes over. Nothing is written among the files: reports
//! of their drills and audits stay on this machine ([`Settings::open_reports`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::unpack::{Folder, Head, ListedFile};
use etcdr_repository::{SnapshotName, StoreFault};
use etcdr_schemas::config::FILES;
use etcdr_schemas::report::{FileState, SnapshotFile, TimeSource};
use etcdr_schemas::{ClusterName, HasNotices as _, Notice, NoticeKind, SnapshotId};
use futures_util::future::try_join_all;

pub use crate::Error;
use crate::settings::Settings;

mod fetch;
mod identify;
mod names;

pub use fetch::{FetchedFile, Fetcher};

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
    listed: BTreeMap<ClusterName, Vec<ListedFile>>,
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
}

/// A file that is a snapshot, or is named like one.
#[derive(Debug, Clone)]
pub struct FoundFile {
    /// What is known of it.
    pub facts: SnapshotFile,
    listed: ListedFile,
}

impl FileRepository {
    /// Lists the repository of the settings.
    ///
    /// # Errors
    /// When it is not there, or cannot be listed.
    pub async fn open(settings: &Settings, now: DateTime<Utc>) -> Result<Self, Error> {
        let folder = Folder::open(&settings.store_location()?, &settings.store_options()?).await;
        let folder = folder.map_err(Error::Folder)?;
        let listing = folder.list(names::is_named).await.map_err(Error::Folder)?;
        let objects = listing.objects;
        let cut = if listing.is_cut_short() { objects } else { 0 };
        let notes = [
            (
                NoticeKind::ExternalListingTruncated,
                cut,
                "objects were listed, and the rest was not: name a folder further down",
            ),
            (
                NoticeKind::ExternalNotExamined,
                listing.left_out,
                "older objects were not looked into, because there are so many",
            ),
            (
                NoticeKind::ExternalInaccessible,
                listing.inaccessible,
                "objects or folders have an unusable name, or may not be read",
            ),
        ];
        let notes = notes.iter().filter(|(_, count, _)| *count > 0);
        let notes = notes.map(|(kind, count, what)| kind.with(format!("{count} {what}")));
        let mut listed: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for file in listing.into_files() {
            listed.entry(names::cluster(&file.name)).or_default().push(file);
        }
        for files in listed.values_mut() {
            let taken = |file: &ListedFile| identify::taken(file, None, now).map(|(at, _)| at);
            files.sort_by_cached_key(|file| Reverse((taken(file), file.modified)));
        }
        Ok(Self { folder, listed, now, objects, notes: Vec::new(), notices: Vec::new() }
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
        let mut clusters = Vec::new();
        for (cluster, files) in &self.listed {
            let named = files.iter().any(|file| names::is_named(&file.name));
            if named || !self.look(cluster, 1).await?.files.is_empty() {
                clusters.push(cluster.clone());
            }
        }
        Ok(clusters)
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
        let (mut files, mut complete) = (Vec::new(), 0);
        while complete < enough
            && files.len() < MAX_FILES
            && let Some(batch) = batches.next()
        {
            let found = try_join_all(batch.iter().map(|file| self.identify(file))).await?;
            for file in found.into_iter().flatten() {
                // A time in the metadata is not known from the listing: any file may be newer.
                let in_order = file.facts.time_from != Some(TimeSource::Metadata);
                complete += usize::from(in_order && file.facts.state != FileState::Incomplete);
                files.push(file);
            }
        }
        files.sort_by_key(|file| Reverse((file.facts.taken_at, file.listed.modified)));
        let older: Vec<_> = batches.flatten().filter(|file| names::is_named(&file.name)).collect();
        let all = files.iter().map(|file| &file.listed).chain(older.iter().copied());
        let bytes = all.map(|file| file.size).fold(0, u64::saturating_add);
        Ok(ClusterFiles { cluster: cluster.clone(), files, older: older.len() as u64, bytes })
    }

    async fn identify(&self, listed: &ListedFile) -> Result<Option<FoundFile>, Error> {
        let facts = match self.folder.head(listed).await {
            Ok(head) => identify::identify(listed, &head, self.now),
            Err(error) if error.store_fault().is_some_and(StoreFault::passes) => {
                return Err(error.into());
            }
            // Its writer has renamed or deleted it since.
            Err(_) if self.folder.has_changed(listed).await => None,
            Err(error) => identify::identify(listed, &Head::default(), self.now).map(|facts| {
                let reason = Some(error.to_string());
                SnapshotFile { state: FileState::Unreadable, reason, ..facts }
            }),
        };
        Ok(facts.map(|facts| FoundFile { facts, listed: listed.clone() }))
    }
}

impl ClusterFiles {
    /// The file that a name means. Only its own id names one that is not complete.
    ///
    /// # Errors
    /// [`Error::UnknownFile`]; [`Error::NeedsManifest`] for a revision or the id of a cluster.
    pub fn find(&self, name: &SnapshotName) -> Result<&FoundFile, Error> {
        if name.revision().is_some() || name.cluster_id().is_some() {
            return Err(Error::NeedsManifest(format!("the name {name}")));
        }
        let fitting: Vec<_> = match (name.part(), name.time()) {
            (Some(part), _) => self.files.iter().filter(|file| file.is_called(part)).collect(),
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
        self.listed.modified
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
                format!("{name}, taken at {at} (time from the {})", source.name())
            }
            None => format!("{name}, of an unknown time"),
        }
    }
}

etcdr_schemas::has_notices!(FileRepository { notes: Note });

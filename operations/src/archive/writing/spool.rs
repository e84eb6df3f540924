//! Stores finished segments in local files while the storage backend does not accept them, so that
//! neither an outage nor a restart of the agent loses changes.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_repository::{
    Error as RepositoryError, Repository, SealedSegment, SigningKey, StoreFault,
};
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::stream::{HistoryId, MAX_SEGMENT_BYTES, SegmentHead};
use etcdr_schemas::{Diagnose as _, Revision};
use tokio::time::{Instant, timeout};

use crate::Error;
use crate::archive::graph::coverage;
use crate::setup::settings::Settings;
use crate::setup::state;
use crate::setup::trust::known::{BackupCacheLoader, UncachedObjects};

/// The base timeout of a storage request, after which its segment is spooled instead.
const STORAGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two attempts to upload the spool. New changes are spooled in the meantime.
const UPLOAD_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The transfer rate assumed for a slow storage backend, used to extend the timeout for large
/// segments.
const SLOW_STORAGE_BYTES_PER_SECOND: u64 = 100 << 10;
/// The maximum number of retries for reading a spooled file, with a pause before each. A read can
/// fail temporarily, for example if the agent has too many open files.
const MAX_READ_RETRIES: u32 = 12;

/// Runs a storage request with a timeout that grows with `bytes`.
///
/// Returns `None` if the request times out or is rejected, for example because the storage is full
/// or the credentials have expired. The changes must then wait until the problem is fixed.
pub(super) async fn try_storage_request<T>(
    bytes: u64,
    request: impl Future<Output = Result<T, RepositoryError>>,
) -> Result<Option<T>, RepositoryError> {
    let time_limit =
        STORAGE_REQUEST_TIMEOUT + Duration::from_secs(bytes / SLOW_STORAGE_BYTES_PER_SECOND);
    match timeout(time_limit, request).await {
        Ok(Err(error)) if is_storage_outage(&error) => {
            tracing::debug!(%error, "cannot archive changes until the storage backend responds");
            Ok(None)
        }
        Ok(result) => result.map(Some),
        Err(_) => Ok(None),
    }
}

/// Returns `true` if `error` is a temporary or fixable storage problem, in which case the changes
/// are kept and the write is retried.
pub(super) fn is_storage_outage(error: &RepositoryError) -> bool {
    let is_rejection = |fault| !matches!(fault, StoreFault::Missing | StoreFault::Exists);
    !error.is_permanent()
        || matches!(error, RepositoryError::RepositoryMissing { .. })
        || error.store_fault().is_some_and(is_rejection)
}

/// The name and size in bytes of a segment file in the spool.
#[derive(Debug, Clone)]
struct SpooledFile {
    name: String,
    size: u64,
}

/// A queue of segment files on the local disk that await upload, oldest first.
#[derive(Debug, Default)]
pub(super) struct SegmentSpool {
    /// The spool directory, or `None` if the spool is disabled or the host has no local state
    /// (`agent.state_dir`).
    dir: Option<PathBuf>,
    /// The maximum total size of the spooled files.
    max_bytes: u64,
    files: VecDeque<SpooledFile>,
    /// Whether the directory has been listed. Until then, `files` lacks those of earlier runs.
    is_listed: bool,
    /// Whether the oldest file is from an earlier run, so that its changes may have been archived
    /// again since. Readers take the segment that starts last for the end of the archive, so such a
    /// file must not be uploaded into the middle of a longer segment.
    may_be_superseded: bool,
    /// The time before which no storage request is attempted.
    retry_at: Option<Instant>,
    /// The number of consecutive failures to read the oldest file.
    read_failures: u32,
    /// The key that signs the new header when a spooled segment is uploaded as a merged segment.
    signing_key: Option<SigningKey>,
}

impl SegmentSpool {
    /// Opens the spool and lists the files that await upload.
    pub(super) fn open(settings: &Settings) -> Result<Self, Error> {
        let max_bytes = settings.config.stream.spool.0;
        let state = settings.state()?.filter(|_| max_bytes > 0);
        let dir = state.map(|state| state.stream(&settings.config.cluster));
        let signing_key = settings.signing_key()?;

        let mut spool = Self { dir, max_bytes, signing_key, ..Self::default() };
        if let Err(error) = spool.list_files() {
            tracing::warn!(%error, "cannot list spooled changes");
        }
        Ok(spool)
    }

    fn list_files(&mut self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let list = |dir: &Path| {
            let mut files = Vec::new();
            for entry in dir.read_dir()? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                // Hidden files are either incomplete or have been set aside.
                if !name.starts_with('.') {
                    files.push(SpooledFile { name, size: entry.metadata()?.len() });
                }
            }
            Ok(files)
        };
        let mut files = match file_watch::access(Access::Read, dir, list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        files.sort_by(|left, right| left.name.cmp(&right.name));
        self.may_be_superseded = !files.is_empty();
        self.files = files.into();
        self.is_listed = true;
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns `true` if new segments must go to the spool, because older segments are still
    /// spooled or a storage request has recently failed.
    pub(super) fn should_bypass_store(&self) -> bool {
        !self.is_empty() || self.is_upload_paused()
    }

    /// Returns `true` if a storage request has recently failed and the retry is not due yet.
    pub(super) fn is_upload_paused(&self) -> bool {
        self.retry_at.is_some_and(|retry_at| Instant::now() < retry_at)
    }

    /// Postpones storage requests after a failure.
    pub(super) fn pause_uploads(&mut self) {
        self.retry_at = Some(Instant::now() + UPLOAD_RETRY_INTERVAL);
    }

    /// Returns the header of the newest spooled segment, or `None` if there is none or it is
    /// unreadable.
    pub(super) fn newest_segment_header(&self) -> Option<SegmentHead> {
        let newest = self.files.back()?;
        Some(self.read_segment(newest).ok()?.head().clone())
    }

    fn read_segment(&self, file: &SpooledFile) -> Result<SealedSegment, Error> {
        let path = self.dir.as_deref().unwrap_or_else(|| "".as_ref()).join(&file.name);
        let bytes = state::access_file(Access::Read, &path, |path| {
            if path.metadata()?.len() > MAX_SEGMENT_BYTES {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            std::fs::read(path)
        })?;
        Ok(SealedSegment::from_file(&file.name, bytes.into())?)
    }

    /// Writes a segment to the spool. Returns `false` if the spool is full, disabled or not
    /// writable.
    pub(super) fn push(&mut self, segment: &SealedSegment) -> bool {
        let name = segment.file_name();
        let size = segment.bytes().len() as u64;
        let total_bytes = self.files.iter().map(|file| file.size).fold(size, u64::saturating_add);
        let Some(dir) = self.dir.as_ref().filter(|_| total_bytes <= self.max_bytes) else {
            return false;
        };

        if let Err(error) = state::write_file(&dir.join(&name), segment.bytes().to_vec()) {
            tracing::warn!(%error, "cannot write changes to the spool");
            return false;
        }

        if self.files.is_empty() {
            let folder = dir.display();
            tracing::warn!(
                %folder,
                "the storage backend is not accepting changes; spooling them to local disk"
            );
        }
        self.files.push_back(SpooledFile { name, size });
        true
    }

    /// Uploads spooled segments for as long as the storage backend accepts them. Returns the
    /// timeline and last revision of the last uploaded segment.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if a file is unreadable, or if other agents have stored only part
    /// of its changes under the keys of both the short and the merged segment. The file is then
    /// kept under another name.
    pub(super) async fn upload(
        &mut self,
        repository: &Repository,
    ) -> Result<Option<(HistoryId, Revision)>, Error> {
        let mut last_uploaded = None;
        if self.is_upload_paused() {
            return Ok(last_uploaded);
        }
        if !self.is_listed
            && let Err(error) = self.list_files()
        {
            tracing::debug!(%error, "still cannot list spooled changes");
        }

        while let Some(file) = self.files.front().cloned() {
            let segment = match self.read_segment(&file) {
                Ok(segment) => segment,
                Err(Error::Io(error)) if self.read_failures < MAX_READ_RETRIES => {
                    tracing::warn!(%error, file = file.name, "cannot read spooled changes");
                    self.read_failures += 1;
                    self.pause_uploads();
                    return Ok(last_uploaded);
                }
                Err(error) => {
                    let path = self.quarantine_file(&file, "unread");
                    let why = format!("cannot read {} ({error})", path.display());
                    return Err(Error::NoBase { why });
                }
            };
            self.read_failures = 0;

            let head = segment.head();
            let segment_end = (head.history, head.last);
            if !self.store_segment(repository, &file, segment).await? {
                self.pause_uploads();
                return Ok(last_uploaded);
            }

            last_uploaded = Some(segment_end);
            self.delete_oldest();
            if self.files.is_empty() {
                self.may_be_superseded = false;
                tracing::info!(
                    revision = segment_end.1.0,
                    "all spooled changes have been uploaded"
                );
            }
        }
        Ok(last_uploaded)
    }

    /// Makes sure that the repository has the changes of the oldest file. Returns `false` if the
    /// storage backend is unavailable.
    async fn store_segment(
        &mut self,
        repository: &Repository,
        file: &SpooledFile,
        segment: SealedSegment,
    ) -> Result<bool, Error> {
        let head = segment.head();
        if self.may_be_superseded {
            match is_segment_fully_stored(repository, head).await {
                Ok(false) => self.may_be_superseded = false,
                Err(Error::Repository(error)) if is_storage_outage(&error) => return Ok(false),
                result => return result,
            }
        }

        let is_created = try_storage_request(file.size, repository.write_segment(&segment)).await?;
        let Some(is_created) = is_created else { return Ok(false) };
        if is_created || is_segment_fully_stored(repository, head).await? {
            return Ok(true);
        }

        // Another agent has stored a shorter segment under this key, so use the key of a merged
        // segment.
        let first = head.first;
        let pack = segment.into_pack(self.signing_key.as_ref())?;
        let is_created = try_storage_request(file.size, repository.write_segment(&pack)).await?;
        let Some(is_created) = is_created else { return Ok(false) };
        // An earlier attempt may have succeeded without a response.
        if is_created || is_segment_fully_stored(repository, pack.head()).await? {
            return Ok(true);
        }

        let path = self.quarantine_file(file, "unsent");
        let why = format!(
            "cannot upload {}: the change archive already has shorter segments that start at \
             revision {first}",
            path.display()
        );
        Err(Error::NoBase { why })
    }

    /// Removes the oldest file from the queue so that it does not block later files, and returns
    /// its path. The file is renamed rather than deleted, because it may be the only copy of its
    /// changes.
    fn quarantine_file(&mut self, file: &SpooledFile, reason: &str) -> PathBuf {
        self.read_failures = 0;
        self.files.pop_front();

        let dir = self.dir.clone().unwrap_or_default();
        let path = dir.join(&file.name);
        let aside = dir.join(format!(".{reason}-{}", file.name));
        let rename = move |path: &Path| std::fs::rename(path, &aside).map(|()| aside);
        state::access_file(Access::Write, &path, rename).unwrap_or(path)
    }

    /// Deletes the oldest file.
    fn delete_oldest(&mut self) {
        if let (Some(dir), Some(file)) = (&self.dir, self.files.pop_front())
            && let Err(error) = state::access_file(Access::Write, &dir.join(&file.name), |path| {
                std::fs::remove_file(path)
            })
        {
            // This is harmless: a second upload finds that the segment already exists.
            tracing::debug!(
                %error,
                file = file.name,
                "cannot delete an uploaded segment from the spool"
            );
        }
    }
}

/// Returns `true` if the repository contains every revision of the segment described by `head`.
async fn is_segment_fully_stored(
    repository: &Repository,
    head: &SegmentHead,
) -> Result<bool, Error> {
    let before = Revision(head.first.0 - 1);
    let stored = BackupCacheLoader::decide(repository, &head.cluster, |cache| {
        let listed = cache.segments_around(head.history, before..=head.last)?;
        let candidates = listed.get(coverage::candidate_segments(&listed, before, head.last));
        UncachedObjects::collect_all(candidates.unwrap_or_default().iter().map(|segment| {
            Ok(cache.segment_header(segment)?.as_ref().ok().map(|head| (head.first, head.last)))
        }))
    });
    let ranges: Vec<_> = stored.await?.into_iter().flatten().collect();
    Ok(coverage::find_path(&ranges, before, head.last).is_ok())
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use etcdr_repository::{Location, StoreOptions};
    use etcdr_schemas::stream::SegmentKind;
    use etcdr_schemas::{MemberId, Sha256Digest};

    use super::*;
    use crate::archive::writing::changes::MvccRecordBuffer;

    async fn segment(kind: SegmentKind, revisions: RangeInclusive<u8>) -> SealedSegment {
        let head = serde_json::json!({
            "format": 1, "kind": kind, "cluster": "default", "history": "0000000000000001-0000",
            "first": 0, "last": 0, "rows": 0, "sum": { "crc32c": 0, "bytes": 0 },
            "from": "2026-01-01T00:00:00Z", "to": "2026-01-01T00:00:00Z",
            "writer": { "agent": "a", "instance": "1", "member": MemberId(1), "server": "3.6.0" },
            "body": { "stored_size": 0, "stored_sha256": Sha256Digest::of(b""), "frames": 0 },
        });
        let head = serde_json::from_value(head).unwrap();
        MvccRecordBuffer::from_leased_puts(revisions, 1)
            .into_segment(head, String::new(), None, None)
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn upload_deletes_file_only_if_all_its_revisions_are_stored() {
        use SegmentKind::{Live, Pack};
        // The segments that other agents stored for revisions 10 to 20, and the expected numbers of
        // objects and spooled files after the upload.
        let cases = [
            ("nothing", vec![], 1, 0),
            ("all, in two segments", vec![(Live, 10..=12), (Live, 13..=25)], 2, 0),
            ("the beginning", vec![(Live, 10..=12)], 2, 0),
            ("both ends", vec![(Live, 10..=12), (Live, 16..=20)], 3, 0),
            ("the beginning under both keys", vec![(Live, 10..=12), (Pack, 10..=15)], 2, 1),
        ];
        for (name, stored, objects, files) in cases {
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            for (kind, revisions) in stored {
                repository.write_segment(&segment(kind, revisions).await).await.unwrap();
            }
            let spooled = segment(Live, 10..=20).await;
            let path = Some(dir.path().to_owned());
            let mut spool =
                SegmentSpool { dir: path, max_bytes: u64::MAX, ..SegmentSpool::default() };
            spool.list_files().unwrap();
            assert!(spool.push(&spooled));

            let result = spool.upload(&repository).await;

            let listed = repository.segments(&spooled.head().cluster, spooled.head().history).await;
            assert_eq!(listed.unwrap().len(), objects, "{name}");
            assert_eq!(dir.path().read_dir().unwrap().count(), files, "{name}");
            assert_eq!(result.is_ok(), files == 0, "{name}: {result:?}");
        }
    }

    #[tokio::test]
    async fn files_of_an_earlier_run_are_not_uploaded_into_a_longer_segment() {
        // The end of a stored segment that starts at 10, and the starts of all segments afterwards.
        for (last, expected) in [(20, vec![10]), (14, vec![10, 14]), (11, vec![10, 12, 14])] {
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            let stored = segment(SegmentKind::Live, 10..=last).await;
            repository.write_segment(&stored).await.unwrap();
            for revisions in [10..=11, 12..=13, 14..=15] {
                let spooled = segment(SegmentKind::Live, revisions).await;
                std::fs::write(dir.path().join(spooled.file_name()), spooled.bytes()).unwrap();
            }

            let mut spool =
                SegmentSpool { dir: Some(dir.path().to_owned()), ..SegmentSpool::default() };
            spool.upload(&repository).await.unwrap();

            let listed = repository.segments(&stored.head().cluster, stored.head().history).await;
            let starts: Vec<_> = listed.unwrap().iter().map(|segment| segment.first.0).collect();
            assert_eq!(starts, expected);
            assert_eq!(dir.path().read_dir().unwrap().count(), 0, "{last}");
        }
    }

    async fn empty_repository() -> Repository {
        let info = serde_json::json!({
            "format": 1, "repository_id": "0123456789abcdef0123456789abcdef",
            "created_at": "2026-01-01T00:00:00Z", "recipients": [], "unencrypted": true,
        });
        let info = serde_json::from_value(info).unwrap();
        Repository::init(&Location::memory(), &StoreOptions::default(), info).await.unwrap()
    }

    #[test]
    fn unreadable_file_is_renamed_and_leaves_the_queue() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("1"), "the only changes").unwrap();
        std::fs::write(dir.path().join("2"), "the next ones").unwrap();
        let mut spool =
            SegmentSpool { dir: Some(dir.path().to_owned()), ..SegmentSpool::default() };
        spool.list_files().unwrap();

        let first = spool.files[0].clone();
        assert_eq!(spool.quarantine_file(&first, "unread"), dir.path().join(".unread-1"));
        let contents = std::fs::read(dir.path().join(".unread-1")).unwrap();
        assert_eq!(contents, b"the only changes");

        spool.list_files().unwrap();
        let names: Vec<_> = spool.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(names, ["2"]);
    }
}

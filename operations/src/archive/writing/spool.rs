//! Changes that the store does not take for now. They wait as sealed segments in files of this
//! machine, so that neither an outage nor a restart of the agent loses them.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use etcdr_repository::{
    Error as RepositoryError, Repository, SealedSegment, SigningKey, StoreFault,
};
use etcdr_restore_engine::outfile;
use etcdr_schemas::stream::{HistoryId, MAX_SEGMENT_BYTES, SegmentHead};
use etcdr_schemas::{Diagnose as _, Revision};
use tokio::time::{Instant, timeout};

use crate::Error;
use crate::archive::reading::coverage;
use crate::archive::reading::survey::heads_of;
use crate::setup::settings::Settings;

/// What a request may take before its segment waits here instead.
const PATIENCE: Duration = Duration::from_secs(4);
/// Time between two tries to send what waits: changes are written to files meanwhile.
const PAUSE: Duration = Duration::from_secs(5);
/// Bytes a second of a slow store, for which large segments get more time.
const SLOWLY: u64 = 100 << 10;
/// Tries to read a file, with a pause after each: an agent may have too many files open.
const MOST_UNREAD: u32 = 12;

/// What the store answers in time; `None` where it does not, or refuses: it may be full, or its
/// credentials may have ended, and changes wait until somebody has mended that.
pub(super) async fn answered<T>(
    bytes: u64,
    request: impl Future<Output = Result<T, RepositoryError>>,
) -> Result<Option<T>, RepositoryError> {
    match timeout(PATIENCE + Duration::from_secs(bytes / SLOWLY), request).await {
        Ok(Err(error)) if waits(&error) => {
            tracing::debug!(%error, "archiving is waiting for the storage backend");
            Ok(None)
        }
        Ok(answer) => answer.map(Some),
        Err(_) => Ok(None),
    }
}

/// Whether changes wait until somebody has mended this.
pub(super) fn waits(error: &RepositoryError) -> bool {
    let refused = |fault| !matches!(fault, StoreFault::Missing | StoreFault::Exists);
    !error.is_permanent()
        || matches!(error, RepositoryError::RepositoryMissing { .. })
        || error.store_fault().is_some_and(refused)
}

/// A file that waits.
#[derive(Debug, Clone)]
struct Waiting {
    name: String,
    size: u64,
}

/// The files that wait, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Spool {
    /// None where this machine remembers nothing (`agent.state_dir`).
    folder: Option<PathBuf>,
    limit: u64,
    files: VecDeque<Waiting>,
    /// When the store is asked again.
    again: Option<Instant>,
    /// How often the oldest file could not be read.
    unread: u32,
    /// Signs what is written under another head.
    key: Option<SigningKey>,
}

impl Spool {
    /// Looks what waits.
    pub(super) fn open(settings: &Settings) -> Result<Self, Error> {
        let limit = settings.config.stream.spool.0;
        let state = settings.state()?.filter(|_| limit > 0);
        let folder = state.map(|state| state.stream(&settings.config.cluster));
        let (files, key) = (VecDeque::new(), settings.signing_key()?);
        let mut spool = Self { folder, limit, files, again: None, unread: 0, key };
        if let Err(error) = spool.list() {
            tracing::warn!(%error, "cannot list spooled changes");
        }
        Ok(spool)
    }

    fn list(&mut self) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let entries = match folder.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // What was not renamed is no segment.
            if !name.starts_with('.') {
                files.push(Waiting { name, size: entry.metadata()?.len() });
            }
        }
        files.sort_by(|one, other| one.name.cmp(&other.name));
        self.files = files.into();
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Whether changes are written here: others wait already, or the store did not answer a moment
    /// ago.
    pub(super) fn comes_first(&self) -> bool {
        !self.is_empty() || self.is_paused()
    }

    /// Returns whether a request to the store failed a moment ago.
    pub(super) fn is_paused(&self) -> bool {
        self.again.is_some_and(|again| Instant::now() < again)
    }

    /// Notes that the store did not answer.
    pub(super) fn pause(&mut self) {
        self.again = Some(Instant::now() + PAUSE);
    }

    /// The head of the newest one.
    pub(super) fn newest(&self) -> Option<SegmentHead> {
        let newest = self.files.back()?;
        Some(self.read(newest).ok()?.head().clone())
    }

    fn read(&self, file: &Waiting) -> Result<SealedSegment, Error> {
        let path = self.folder.as_deref().unwrap_or_else(|| "".as_ref()).join(&file.name);
        if path.metadata()?.len() > MAX_SEGMENT_BYTES {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        Ok(SealedSegment::from_file(&file.name, std::fs::read(path)?.into())?)
    }

    /// Keeps a segment until the store takes it. `false`: there is no room.
    pub(super) fn keep(&mut self, segment: &SealedSegment) -> bool {
        let (name, size) = (segment.file_name(), segment.bytes().len() as u64);
        let used = self.files.iter().map(|file| file.size).fold(size, u64::saturating_add);
        let Some(folder) = self.folder.as_ref().filter(|_| used <= self.limit) else {
            return false;
        };
        if let Err(error) = outfile::replace(&folder.join(&name), segment.bytes()) {
            tracing::warn!(%error, "cannot write changes to the spool");
            return false;
        }
        if self.files.is_empty() {
            let folder = folder.display();
            tracing::warn!(
                %folder,
                "the storage backend is not accepting changes; spooling them to local disk"
            );
        }
        self.files.push_back(Waiting { name, size });
        true
    }

    /// Writes what waits into the store, as long as that takes it. Gives the last revision of a
    /// history that it has now.
    ///
    /// # Errors
    /// [`Error::NoBase`] when others have written a part of the same changes, as a short segment
    /// and as a long one. The file is kept under another name.
    pub(super) async fn send(
        &mut self,
        repository: &Repository,
    ) -> Result<Option<(HistoryId, Revision)>, Error> {
        let mut last = None;
        if self.is_paused() {
            return Ok(last);
        }
        while let Some(file) = self.files.front().cloned() {
            let segment = match self.read(&file) {
                Ok(segment) => segment,
                Err(Error::Io(error)) if self.unread < MOST_UNREAD => {
                    tracing::warn!(%error, file = file.name, "cannot read spooled changes");
                    self.unread += 1;
                    self.pause();
                    return Ok(last);
                }
                Err(error) => {
                    let place = self.set_aside(&file, "unread");
                    let why = format!("cannot read {} ({error})", place.display());
                    return Err(Error::NoBase { why });
                }
            };
            self.unread = 0;
            let head = segment.head();
            let written = answered(file.size, repository.write_segment(&segment)).await?;
            let Some(written) = written else {
                self.pause();
                return Ok(last);
            };
            let reached = (head.history, head.last);
            if !written && !is_there(repository, head).await? {
                // Another agent has written fewer of them.
                let (first, pack) = (head.first, segment.into_pack(self.key.as_ref())?);
                match answered(file.size, repository.write_segment(&pack)).await? {
                    None => {
                        self.pause();
                        return Ok(last);
                    }
                    Some(true) => {}
                    // An earlier attempt may have succeeded without a response.
                    Some(false) if is_there(repository, pack.head()).await? => {}
                    Some(false) => {
                        let place = self.set_aside(&file, "unsent");
                        let why = format!(
                            "cannot upload {}: the change archive already has shorter segments \
                             that start at revision {first}",
                            place.display()
                        );
                        return Err(Error::NoBase { why });
                    }
                }
            }
            last = Some(reached);
            self.forget();
            if self.files.is_empty() {
                tracing::info!(revision = reached.1.0, "all spooled changes have been uploaded");
            }
        }
        Ok(last)
    }

    /// Gives the oldest file another name, and leaves it there: nothing else may have its changes,
    /// and the next ones must not wait for it.
    fn set_aside(&mut self, file: &Waiting, reason: &str) -> PathBuf {
        self.unread = 0;
        self.files.pop_front();
        let folder = self.folder.clone().unwrap_or_default();
        let (path, aside) =
            (folder.join(&file.name), folder.join(format!(".{reason}-{}", file.name)));
        if std::fs::rename(&path, &aside).is_ok() { aside } else { path }
    }

    /// Deletes the oldest file.
    fn forget(&mut self) {
        if let (Some(folder), Some(file)) = (&self.folder, self.files.pop_front())
            && let Err(error) = std::fs::remove_file(folder.join(&file.name))
        {
            // It is there already when it is sent again.
            tracing::debug!(
                %error,
                file = file.name,
                "cannot delete an uploaded segment from the spool"
            );
        }
    }
}

/// Returns whether the repository has every revision of a segment.
async fn is_there(repository: &Repository, head: &SegmentHead) -> Result<bool, Error> {
    let before = Revision(head.first.0 - 1);
    let listed = repository.segments(&head.cluster, head.history).await?;
    let candidates = listed.get(coverage::between(&listed, before, head.last)).unwrap_or_default();

    let stored = heads_of(repository, candidates.to_vec()).await?;
    let heads = stored.iter().filter_map(|one| one.head.as_ref().ok());
    let ranges: Vec<_> = heads.map(|head| (head.first, head.last)).collect();
    Ok(coverage::way(&ranges, before, head.last).is_ok())
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use etcdr_repository::{Location, StoreOptions};
    use etcdr_schemas::stream::SegmentKind;
    use etcdr_schemas::{MemberId, Sha256Digest};

    use super::*;
    use crate::archive::writing::changes::Rows;

    async fn segment(kind: SegmentKind, revisions: RangeInclusive<u8>) -> SealedSegment {
        let head = serde_json::json!({
            "format": 1, "kind": kind, "cluster": "default", "history": "0000000000000001-0000",
            "first": 0, "last": 0, "rows": 0, "sum": { "crc32c": 0, "bytes": 0 },
            "from": "2026-01-01T00:00:00Z", "to": "2026-01-01T00:00:00Z",
            "writer": { "agent": "a", "instance": "1", "member": MemberId(1), "server": "3.6.0" },
            "body": { "stored_size": 0, "stored_sha256": Sha256Digest::of(b""), "frames": 0 },
        });
        let head = serde_json::from_value(head).unwrap();
        Rows::of_leased_puts(revisions, 1).seal(head, String::new(), None, None).await.unwrap()
    }

    #[tokio::test]
    async fn a_file_is_deleted_only_if_all_its_revisions_are_stored() {
        use SegmentKind::{Live, Pack};
        // What other agents stored of revisions 10 to 20; the objects and files afterwards.
        let cases = [
            ("nothing", vec![], 1, 0),
            ("all, in two segments", vec![(Live, 10..=12), (Live, 13..=25)], 2, 0),
            ("the beginning", vec![(Live, 10..=12)], 2, 0),
            ("both ends", vec![(Live, 10..=12), (Live, 16..=20)], 3, 0),
            ("the beginning under both keys", vec![(Live, 10..=12), (Pack, 10..=15)], 2, 1),
        ];
        for (name, stored, objects, files) in cases {
            let folder = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            for (kind, revisions) in stored {
                repository.write_segment(&segment(kind, revisions).await).await.unwrap();
            }
            let own = segment(Live, 10..=20).await;
            let path = Some(folder.path().to_owned());
            let mut spool = Spool { folder: path, limit: u64::MAX, ..Spool::default() };
            assert!(spool.keep(&own));

            let sent = spool.send(&repository).await;

            let listed = repository.segments(&own.head().cluster, own.head().history).await;
            assert_eq!(listed.unwrap().len(), objects, "{name}");
            assert_eq!(folder.path().read_dir().unwrap().count(), files, "{name}");
            assert_eq!(sent.is_ok(), files == 0, "{name}: {sent:?}");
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
    fn a_file_that_cannot_be_read_makes_way_and_stays() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("1"), "the only changes").unwrap();
        std::fs::write(folder.path().join("2"), "the next ones").unwrap();
        let mut spool = Spool { folder: Some(folder.path().to_owned()), ..Spool::default() };
        spool.list().unwrap();
        let first = spool.files[0].clone();
        assert_eq!(spool.set_aside(&first, "unread"), folder.path().join(".unread-1"));
        let left = std::fs::read(folder.path().join(".unread-1")).unwrap();
        assert_eq!(left, b"the only changes");
        spool.list().unwrap();
        let names: Vec<_> = spool.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(names, ["2"]);
    }
}

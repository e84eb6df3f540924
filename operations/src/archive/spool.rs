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
use etcdr_schemas::stream::{HistoryId, MAX_SEGMENT_BYTES, SegmentHead, SegmentKind};
use etcdr_schemas::{Diagnose as _, Revision};
use tokio::time::{Instant, timeout};

use super::Error;
use crate::settings::Settings;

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
            tracing::debug!(%error, "the stream waits for the store");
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
            tracing::warn!(%error, "changes that wait for the store cannot be read");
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
        !self.is_empty() || self.again.is_some_and(|again| Instant::now() < again)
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
            tracing::warn!(%error, "changes cannot wait for the store on this machine");
            return false;
        }
        if self.files.is_empty() {
            let folder = folder.display();
            tracing::warn!(%folder, "the store takes no changes: they wait on this machine");
        }
        self.files.push_back(Waiting { name, size });
        true
    }

    /// Writes what waits into the store, as long as that takes it. Gives the last revision of a
    /// history that it has now.
    ///
    /// # Errors
    /// [`Error::NoBase`] when others have written a part of the same changes, as a short segment
    /// and as a long one: nobody has the rest then.
    pub(super) async fn send(
        &mut self,
        repository: &Repository,
    ) -> Result<Option<(HistoryId, Revision)>, Error> {
        let mut last = None;
        if self.again.is_some_and(|again| Instant::now() < again) {
            return Ok(last);
        }
        while let Some(file) = self.files.front().cloned() {
            let segment = match self.read(&file) {
                Ok(segment) => segment,
                Err(Error::Io(error)) if self.unread < MOST_UNREAD => {
                    tracing::warn!(%error, file = file.name, "changes that wait cannot be read");
                    self.unread += 1;
                    self.pause();
                    return Ok(last);
                }
                Err(error) => return Err(self.set_aside(&file, &error)),
            };
            self.unread = 0;
            let head = segment.head();
            let written = answered(file.size, repository.write_segment(&segment)).await?;
            let Some(written) = written else {
                self.pause();
                return Ok(last);
            };
            let reached = (head.history, head.last);
            if !written && !is_there(repository, &segment).await? {
                // Another agent has written fewer of them.
                let (first, pack) = (head.first, segment.into_pack(self.key.as_ref())?);
                match answered(file.size, repository.write_segment(&pack)).await? {
                    None => {
                        self.pause();
                        return Ok(last);
                    }
                    Some(true) => {}
                    Some(false) => {
                        self.forget();
                        let why = format!("of the changes from revision {first} on a part is lost");
                        return Err(Error::NoBase { why });
                    }
                }
            }
            last = Some(reached);
            self.forget();
            if self.files.is_empty() {
                tracing::info!(revision = reached.1.0, "the store has all changes again");
            }
        }
        Ok(last)
    }

    /// Gives the oldest file another name, and leaves it there: nothing else may have its changes,
    /// and the next ones must not wait for it.
    fn set_aside(&mut self, file: &Waiting, error: &Error) -> Error {
        self.unread = 0;
        self.files.pop_front();
        let folder = self.folder.clone().unwrap_or_default();
        let (path, aside) =
            (folder.join(&file.name), folder.join(format!(".unread-{}", file.name)));
        let place = if std::fs::rename(&path, &aside).is_ok() { aside } else { path };
        Error::NoBase { why: format!("{} cannot be read ({error})", place.display()) }
    }

    /// Deletes the oldest file.
    fn forget(&mut self) {
        if let (Some(folder), Some(file)) = (&self.folder, self.files.pop_front())
            && let Err(error) = std::fs::remove_file(folder.join(&file.name))
        {
            // It is there already when it is sent again.
            tracing::debug!(%error, file = file.name, "a segment that was sent stays here");
        }
    }
}

/// Whether another agent has written all that a segment has.
async fn is_there(repository: &Repository, segment: &SealedSegment) -> Result<bool, Error> {
    let SegmentHead { cluster, history, last, .. } = segment.head();
    for kind in [SegmentKind::Live, SegmentKind::Pack] {
        let listed = repository.segments_of(cluster, *history, kind).await?;
        if let Some(other) = listed.iter().rfind(|one| one.first <= *last)
            && repository.segment_head(other).await?.last >= *last
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_makes_way_and_stays() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("1"), "the only changes").unwrap();
        std::fs::write(folder.path().join("2"), "the next ones").unwrap();
        let mut spool = Spool { folder: Some(folder.path().to_owned()), ..Spool::default() };
        spool.list().unwrap();
        let first = spool.files[0].clone();
        let error = Error::Io(io::ErrorKind::PermissionDenied.into());
        let said = spool.set_aside(&first, &error).to_string();
        assert!(said.contains(".unread-1"), "{said}");
        let left = std::fs::read(folder.path().join(".unread-1")).unwrap();
        assert_eq!(left, b"the only changes");
        spool.list().unwrap();
        let names: Vec<_> = spool.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(names, ["2"]);
    }
}

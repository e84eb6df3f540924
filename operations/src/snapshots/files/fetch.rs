//! Makes a plain local file of a listed one: downloaded, decrypted and unpacked, within bounds.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_repository::{Error as RepositoryError, Identities, SnapshotName, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::stream::as_snapshot_file;
use etcdr_schemas::diagnose::uncarry;
use etcdr_schemas::report::{FileState, VerifyReport};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, HasNotices as _, Notice, Progress};
use futures_util::StreamExt as _;

use super::identify::state_of_short;
use super::{ClusterFiles, Error, FileRepository, FoundFile, MAX_FILES, RECENT};
use crate::setup::settings::Settings;
use crate::snapshots::verify;
use crate::support::stop::StopFlag;

/// Fetches files.
#[derive(Clone, Copy)]
pub struct Fetcher<'a> {
    /// Where they are.
    pub repository: &'a FileRepository,
    /// Their identities are read for an encrypted file only.
    pub settings: &'a Settings,
    /// The folder for temporary files. They have no names, and go with the process.
    pub scratch: &'a Path,
    /// Shows a download.
    pub progress: &'a Arc<dyn Progress>,
}

/// A plain snapshot or database on this machine. Its digest is not checked yet.
#[derive(Debug)]
pub struct FetchedFile {
    /// What it was made of.
    pub file: FoundFile,
    /// The warnings about its choice, such as newer files that were skipped.
    pub passed_over: Vec<String>,
    /// The notes about its choice.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// Absent for a plain file on a disk, which is read where it is.
    temporary: Option<OutFile>,
}

etcdr_schemas::has_notices!(FetchedFile { passed_over: Warning, notes: Note });

impl FetchedFile {
    /// Where its bytes can be read as long as this exists.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let temporary = self.temporary.as_ref().map(OutFile::now_at);
        temporary.or_else(|| self.file.dated.listed.path.clone()).unwrap_or_default()
    }

    /// Verifies it, from level `content` on.
    ///
    /// # Errors
    /// When the check could not be made. Damage is a finding.
    pub async fn verify(
        &self,
        options: impl Into<verify::VerifyOptions>,
        progress: &Arc<dyn Progress>,
    ) -> Result<VerifyReport, Error> {
        let (path, name, stop) = (self.path(), &self.file.facts.name, StopOnDrop::default());
        let chunks = stop.0.guard(unpack::open(&path)?);
        let mut report = verify::file(&path, chunks, options, progress).await?;
        for finding in &mut report.findings {
            finding.place = if finding.place == report.subject {
                name.clone()
            } else {
                format!("{name}: {}", finding.place)
            };
        }
        Ok(VerifyReport { subject: name.clone(), ..report })
    }
}

impl Fetcher<'_> {
    /// Fetches the file of a cluster that a name means.
    ///
    /// # Errors
    /// As [`ClusterFiles::find`] and [`Fetcher::fetch`].
    pub async fn fetch_by_name(
        &self,
        cluster: &ClusterName,
        name: &SnapshotName,
    ) -> Result<FetchedFile, Error> {
        let enough = if name.is_latest() { RECENT } else { MAX_FILES };
        self.among(&mut self.repository.look(cluster, enough).await?, name).await
    }

    /// The same among files that were looked at. Those that turn out not to be complete are marked.
    pub(crate) async fn among(
        &self,
        all: &mut ClusterFiles,
        name: &SnapshotName,
    ) -> Result<FetchedFile, Error> {
        if name.before_latest() > 0 {
            // `latest~1` must be the one before what `latest` gives.
            self.mark_incomplete(all).await;
        }
        loop {
            let file = all.find(name)?.clone();
            file.check()?;
            match self.fetch(&file).await {
                Err(Error::UnusableFile {
                    state: state @ FileState::Incomplete, reason, ..
                }) => {
                    let same = all.files.iter_mut().filter(|one| one.facts.id == file.facts.id);
                    same.for_each(|one| one.mark(state, reason.clone()));
                }
                fetched => return Ok(fetched?.with_notices(all.choice_notices(name, &file))),
            }
        }
    }

    /// Marks packed files on a disk that are being written: only their ends tell. In a bucket an
    /// object appears when it is whole.
    pub async fn mark_incomplete(&self, all: &mut ClusterFiles) {
        for file in &mut all.files {
            let young =
                state_of_short(&file.dated.listed, self.repository.now) == FileState::Incomplete;
            if !young || file.dated.listed.path.is_none() {
                break;
            }
            match self.fetch(file).await {
                Err(Error::UnusableFile { state, reason, .. }) => file.mark(state, reason),
                _ => break,
            }
        }
    }

    /// Fetches a file.
    ///
    /// # Errors
    /// [`Error::UnusableFile`] and [`Error::LockedFile`]; when the store does not answer, or the
    /// disk is full.
    pub async fn fetch(&self, file: &FoundFile) -> Result<FetchedFile, Error> {
        file.check()?;
        let fetched = self.plain(file).await;
        if self.repository.folder.has_changed(&file.dated.listed).await {
            let reason = "it changed or was deleted during the download".to_owned();
            return Err(file.unusable(FileState::Incomplete, reason));
        }
        fetched.map_err(|error| self.blame(file, error))
    }

    async fn plain(&self, file: &FoundFile) -> Result<FetchedFile, Error> {
        let temporary = match file.dated.listed.path {
            Some(_) => None,
            None => Some(self.download(file).await?),
        };
        let stored = FetchedFile {
            file: file.clone(),
            passed_over: Vec::new(),
            notes: Vec::new(),
            notices: Vec::new(),
            temporary,
        };
        let (out, settings) = (self.temporary(file, "plain"), self.settings.clone());
        let stop = StopOnDrop::default();
        let flag = stop.0.clone();
        blocking(move || {
            let path = stored.path();
            if unpack::is_plain(&path)? {
                return Ok(stored);
            }
            let read = || settings.identities();
            let identities = unpack::identities_for(&path, read)?;
            Ok(FetchedFile { temporary: Some(unpack(&path, &identities, out?, &flag)?), ..stored })
        })
        .await
    }

    async fn download(&self, file: &FoundFile) -> Result<OutFile, Error> {
        let mut out = self.temporary(file, "stored")?;
        let mut chunks = self.repository.folder.download(&file.dated.listed).await?;
        self.progress.begin("downloading", Some(file.dated.listed.size));
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            self.progress.advance(chunk.len() as u64);
            out = blocking(move || out.write_all(&chunk).map(|()| out).map_err(cause)).await?;
        }
        self.progress.end();
        Ok(out)
    }

    fn temporary(&self, file: &FoundFile, what: &str) -> Result<OutFile, EngineError> {
        OutFile::create(&self.scratch.join(format!("etcdr-{}-{what}", file.facts.id)))
    }

    /// Says what is the fault of the file under its own name, and not that of a temporary one.
    fn blame(&self, file: &FoundFile, error: Error) -> Error {
        use RepositoryError::{Archive, Damaged, NoIdentity, WrongIdentity};
        let ends_early = match &error {
            Error::Repository(error) => unpack::ends_early(error),
            Error::Engine(EngineError::Length { expected, actual }) => actual < expected,
            _ => false,
        };
        let state = state_of_short(&file.dated.listed, self.repository.now);
        match error {
            // To age, a chunk that is cut looks like one that was changed.
            Error::Repository(Damaged { reason, .. }) if file.facts.form == "age" => {
                file.unusable(state, reason)
            }
            _ if ends_early => file
                .unusable(state, format!("it is truncated after {} bytes", file.dated.listed.size)),
            Error::Repository(NoIdentity { .. } | WrongIdentity { .. }) => {
                Error::LockedFile(file.facts.name.clone())
            }
            Error::Repository(Archive { reason, .. }) => {
                file.unusable(FileState::Unreadable, reason)
            }
            Error::Repository(Damaged { reason, .. }) => file.unusable(FileState::Damaged, reason),
            error if error.exit_code() == ExitCode::Damaged => {
                file.unusable(FileState::Damaged, error.to_string())
            }
            error => error,
        }
    }
}

/// The engine watches the bytes: it stops at what is no database, or is much longer than one.
fn unpack(
    path: &Path,
    identities: &Identities,
    mut out: OutFile,
    stop: &StopFlag,
) -> Result<OutFile, Error> {
    let chunks = stop.guard(unpack::open_with(path, identities)?);
    let written = chunks.map(|chunk| chunk.and_then(|bytes| out.write_all(&bytes).map(|()| bytes)));
    match as_snapshot_file(written, &mut |_| Ok(())) {
        // Whoever uses it compares the digest; `inspect` and --skip-hash-check go on without.
        Ok(_) | Err(EngineError::Digest { .. }) => Ok(out),
        Err(EngineError::Source { source }) => Err(cause(source)),
        Err(error) => Err(error.into()),
    }
}

/// Our own error, where an error of I/O carries one.
fn cause(error: std::io::Error) -> Error {
    let of_engine = |error| uncarry(error).unwrap_or_else(|source| EngineError::Source { source });
    uncarry(error).map_or_else(|error| Error::Engine(of_engine(error)), Error::Repository)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|stopped| RepositoryError::Worker(stopped.to_string()))?
}

/// Ends the work of a blocking thread when nobody waits for it any more.
#[derive(Default)]
struct StopOnDrop(StopFlag);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.raise();
    }
}

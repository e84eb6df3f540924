//! Downloads, decrypts and unpacks an external snapshot into a plain local file of bounded size.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_repository::{Error as RepositoryError, Identities, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::stream::as_snapshot_file;
use etcdr_schemas::diagnose::take_wrapped_error;
use etcdr_schemas::report::FileState;
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, Progress};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::alternative::{Alternative, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::support::stop::{StopFlag, StopOnDrop};
use futures_util::StreamExt as _;

use super::identify::classify_truncated_file;
use super::{Error, FileRepository, FoundFile};

/// Downloads and unpacks external snapshots.
#[derive(Clone, Copy)]
pub struct Fetcher<'a> {
    /// The repository that contains the files.
    pub repository: &'a FileRepository,
    /// The settings that provide the decryption keys, which are loaded only for an encrypted file.
    pub settings: &'a Settings,
    /// The directory for temporary files. They are unnamed and disappear when the process exits.
    pub scratch: &'a Path,
    /// The receiver of download progress.
    pub progress: &'a Arc<dyn Progress>,
}

/// An external snapshot as a plain local snapshot file or database. Its checksum has not been
/// verified yet.
#[derive(Debug)]
pub struct FetchedFile {
    /// The original file in the repository.
    pub file: FoundFile,
    /// The warnings and notes about the choice of this file, such as newer files that were skipped.
    pub notices: Vec<Notice>,
    /// The paths that could not be examined, and may be newer. `notices` has their warnings.
    pub(crate) skipped: Vec<SkippedData>,
    /// This file and one with an earlier date and a higher revision, if their order is unknown.
    pub(crate) dispute: Option<(PinnedPoint, Alternative)>,
    /// The temporary copy, or `None` for a plain local file, which is read in place.
    temporary_copy: Option<OutFile>,
}

impl FetchedFile {
    /// Returns the path of the plain file, which is valid as long as this value exists.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let temporary = self.temporary_copy.as_ref().map(OutFile::current_path);
        temporary.or_else(|| self.file.dated_file.listed_file.path.clone()).unwrap_or_default()
    }
}

impl Fetcher<'_> {
    /// Downloads and unpacks `file`, unless it is already a plain local file.
    ///
    /// # Errors
    /// Returns [`Error::UnusableFile`] if the file is incomplete, corrupt or unreadable, and
    /// [`Error::LockedFile`] if it cannot be decrypted. Also fails if the storage backend is
    /// unreachable or the disk is full.
    pub async fn fetch(&self, file: &FoundFile) -> Result<FetchedFile, Error> {
        file.check()?;
        let fetched = self.fetch_plain(file).await;
        if self.repository.folder.has_changed(&file.dated_file.listed_file).await {
            let reason = "it changed or was deleted during the download".to_owned();
            return Err(file.unusable_error(FileState::Incomplete, reason));
        }
        fetched.map_err(|error| self.attribute_error_to_file(file, error))
    }

    async fn fetch_plain(&self, file: &FoundFile) -> Result<FetchedFile, Error> {
        let temporary = match file.dated_file.listed_file.path {
            Some(_) => None,
            None => Some(self.download(file).await?),
        };
        let stored = FetchedFile {
            skipped: Vec::new(),
            dispute: None,
            file: file.clone(),
            notices: Vec::new(),
            temporary_copy: temporary,
        };

        let out = self.create_temporary_file(file, "plain");
        let settings = self.settings.clone();
        let stop = StopOnDrop::default();
        let flag = stop.0.clone();
        run_blocking(move || {
            let path = stored.path();
            if unpack::is_plain(&path)? {
                return Ok(stored);
            }
            let load_identities = || settings.identities();
            let identities = unpack::identities_for(&path, load_identities)?;
            Ok(FetchedFile {
                temporary_copy: Some(decrypt_and_decompress(&path, &identities, out?, &flag)?),
                ..stored
            })
        })
        .await
    }

    async fn download(&self, file: &FoundFile) -> Result<OutFile, Error> {
        let mut out = self.create_temporary_file(file, "stored")?;
        let mut chunks = self.repository.folder.download(&file.dated_file.listed_file).await?;
        self.progress.begin("downloading", Some(file.dated_file.listed_file.size));
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            self.progress.advance(chunk.len() as u64);
            out =
                run_blocking(move || out.write_all(&chunk).map(|()| out).map_err(unwrap_io_error))
                    .await?;
        }
        self.progress.end();
        Ok(out)
    }

    fn create_temporary_file(
        &self,
        file: &FoundFile,
        suffix: &str,
    ) -> Result<OutFile, EngineError> {
        OutFile::create(&self.scratch.join(format!("etcdr-{}-{suffix}", file.facts.id)))?
            .temporary()
    }

    /// Rewrites an error that `file` caused, so that it names the original file instead of a
    /// temporary one.
    fn attribute_error_to_file(&self, file: &FoundFile, error: Error) -> Error {
        use RepositoryError::{Archive, Damaged, NoIdentity, WrongIdentity};
        let is_truncated = match &error {
            Error::Setup(SetupError::Repository(error)) => unpack::is_truncated(error),
            Error::Setup(SetupError::Engine(EngineError::Length { expected, actual })) => {
                actual < expected
            }
            _ => false,
        };

        let state = classify_truncated_file(&file.dated_file.listed_file, self.repository.now);
        match error {
            // age cannot distinguish a truncated chunk from a modified one.
            Error::Setup(SetupError::Repository(Damaged { reason, .. }))
                if file.facts.form == "age" =>
            {
                file.unusable_error(state, reason)
            }
            _ if is_truncated => file.unusable_error(
                state,
                format!("it is truncated after {} bytes", file.dated_file.listed_file.size),
            ),
            Error::Setup(SetupError::Repository(NoIdentity { .. } | WrongIdentity { .. })) => {
                Error::LockedFile(file.facts.name.clone())
            }
            Error::Setup(SetupError::Repository(Archive { reason, .. })) => {
                file.unusable_error(FileState::Unreadable, reason)
            }
            Error::Setup(SetupError::Repository(Damaged { reason, .. })) => {
                file.unusable_error(FileState::Damaged, reason)
            }
            error if error.exit_code() == ExitCode::Damaged => {
                file.unusable_error(FileState::Damaged, error.to_string())
            }
            error => error,
        }
    }
}

/// Decrypts and decompresses `path` into `out`. Fails early if the data is not a database or is
/// much longer than its database.
fn decrypt_and_decompress(
    path: &Path,
    identities: &Identities,
    mut out: OutFile,
    stop: &StopFlag,
) -> Result<OutFile, Error> {
    let chunks = stop.guard(unpack::open_with(path, identities)?);
    let written = chunks.map(|chunk| chunk.and_then(|bytes| out.write_all(&bytes).map(|()| bytes)));
    match as_snapshot_file(written, &mut |_| Ok(())) {
        // Callers verify the checksum, because `inspect` and --skip-hash-check tolerate a mismatch.
        Ok(_) | Err(EngineError::Digest { .. }) => Ok(out),
        Err(EngineError::Source { source }) => Err(unwrap_io_error(source)),
        Err(error) => Err(error.into()),
    }
}

/// Extracts the repository or engine error that an I/O error wraps, if there is one.
fn unwrap_io_error(error: std::io::Error) -> Error {
    let to_engine_error =
        |error| take_wrapped_error(error).unwrap_or_else(|source| EngineError::Source { source });
    match take_wrapped_error(error) {
        Ok(error) => SetupError::Repository(error).into(),
        Err(error) => to_engine_error(error).into(),
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| RepositoryError::Worker(error.to_string()))?
}

//! Verifies and inspects every kind of [`Source`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_repository::{Identities, temporary_key, unpack};
use etcdr_restore_engine::inspect::{self as engine, Options};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::temporary::TemporaryKey;
use etcdr_schemas::report::{InspectReport, Level, Severity, VerifyReport};
use tokio::task::spawn_blocking;

use super::DATABASE;
use super::local::{PlainDatabaseFile, database_path};
use super::{Resolver, Source};
use crate::Error;
use crate::archive::{BuiltMoment, MakeFile};
use crate::snapshots::inspect;
use crate::snapshots::verify::{self, VerifyOptions};
use crate::support::file_stamp::FileStamp;
use crate::support::stop::{StopFlag, StoppableProgress};

impl Resolver<'_> {
    /// Verifies a source up to `level`, using `new_file` to create any temporary file.
    ///
    /// The levels below `content` apply only to snapshots in a repository.
    ///
    /// # Errors
    /// Fails if the check cannot run. Corruption is a finding in the report.
    pub async fn verify(
        &self,
        source: Source<BuiltMoment>,
        level: Level,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        self.verify_borrowed(&source, level, new_file, stop).await
    }

    /// Like [`Self::verify`], but leaves the source available for a restore.
    pub(crate) async fn verify_borrowed(
        &self,
        source: &Source<BuiltMoment>,
        level: Level,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        let options = VerifyOptions { level, scratch_dir: Some(self.scratch.clone()) };
        match source {
            Source::Snapshot(opened, snapshot) => {
                let settings = &opened.settings;
                let id = &snapshot.id;
                let identities = if level < Level::Content {
                    Identities::none()
                } else {
                    settings.identities()?
                };
                // The lower levels make a single pass.
                let cached = (level == Level::Semantic).then(|| opened.cached_in(&self.scratch));
                let report = verify::snapshot(
                    cached.as_ref().unwrap_or(&opened.repository),
                    &settings.config.cluster,
                    id,
                    options,
                    &identities,
                    &self.progress,
                    self.now,
                )
                .await?;
                verify::remember(settings, id, &report);
                Ok(report)
            }
            Source::PointInTime(_, built) => {
                let progress = Arc::clone(&self.progress);
                let progress = StoppableProgress { progress, stop: stop.clone() };
                verify::built_database(built, options, progress).await
            }
            Source::External(fetched) => fetched.verify(options, &self.progress).await,
            Source::File(path) | Source::DataDirectory(path) => {
                let path = database_path(path.clone())?;
                let stamp = FileStamp::of(&path);
                stamp.check(self.verify_file(&path, options, new_file, stop).await, |it| !it.ok)
            }
        }
    }

    async fn verify_file(
        &self,
        path: &Path,
        options: VerifyOptions,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        let level = options.level;
        let identities = self.load_identities_for(path)?;
        let chunks = stop.guard(unpack::open_with(path, &identities)?);
        if level <= Level::Content || unpack::is_plain(path)? {
            return verify::file(path, chunks, options, &self.progress).await;
        }

        // Check the stream first, so that a corrupt compressed file is a finding and not an error.
        let content = verify::file(path, chunks, Level::Content, &self.progress).await?;
        if !content.ok {
            return Ok(VerifyReport { level, ..content });
        }

        let plain = PlainDatabaseFile::open(path, &identities, new_file).await?;
        let chunks = stop.guard(unpack::open(&plain.path())?);
        let report = verify::file(&plain.path(), chunks, options, &self.progress).await?;
        Ok(VerifyReport { subject: path.display().to_string(), ..report })
    }

    /// Reports the readable contents of a source. `wal_dir` applies only to a data directory.
    ///
    /// # Errors
    /// Fails if the source cannot be opened. Corruption is a finding in the report.
    pub async fn inspect(
        &self,
        source: Source<BuiltMoment>,
        options: Options,
        wal_dir: Option<PathBuf>,
        new_file: &MakeFile<'_>,
    ) -> Result<InspectReport, Error> {
        let progress = Arc::clone(&self.progress);
        match source {
            Source::Snapshot(opened, snapshot) => {
                let repository = &opened.cached_in(&self.scratch);
                let cluster = &opened.settings.config.cluster;
                let identities = opened.settings.identities()?;
                inspect::snapshot(
                    repository,
                    cluster,
                    &snapshot.id,
                    &identities,
                    options,
                    &progress,
                )
                .await
            }
            Source::PointInTime(_, mut built) => {
                built.written.append_checksum().await?;
                let (subject, file) = (built.found.name.to_string(), built.written.reader()?);
                let inspect = move || engine::opened_file(subject, &file, options, &*progress);
                Ok(spawn_blocking(inspect).await??)
            }
            Source::External(fetched) => {
                self.inspect_file(fetched.path(), fetched.file.facts.name.clone(), options).await
            }
            Source::File(path) => {
                let plain =
                    PlainDatabaseFile::open(&path, &self.load_identities_for(&path)?, new_file)
                        .await?;
                self.inspect_file(plain.path(), path.display().to_string(), options).await
            }
            Source::DataDirectory(path) => {
                let stamp = FileStamp::of(&path.join(DATABASE));
                let inspect =
                    move || engine::data_dir(&path, wal_dir.as_deref(), options, progress.as_ref());
                stamp.check(spawn_blocking(inspect).await?.map_err(Error::from), shows_corruption)
            }
        }
    }

    async fn inspect_file(
        &self,
        path: PathBuf,
        subject: String,
        options: Options,
    ) -> Result<InspectReport, Error> {
        let progress = Arc::clone(&self.progress);
        let stamp = FileStamp::of(&path);
        let report = spawn_blocking(move || engine::file(&path, options, progress.as_ref())).await;
        Ok(InspectReport {
            subject,
            ..stamp.check(report?.map_err(Error::from), shows_corruption)?
        })
    }

    /// Loads the decryption keys if the file at `path` is encrypted.
    pub(crate) fn load_identities_for(&self, path: &Path) -> Result<Identities, Error> {
        unpack::identities_for(path, || self.settings.identities())
    }
}

fn shows_corruption(report: &InspectReport) -> bool {
    report.findings.iter().any(|finding| finding.severity >= Severity::Damage)
}

/// Encrypts the empty `file` with a key that is never stored. Use this for the database of a point
/// in time that is only verified, inspected or searched.
#[must_use]
pub fn encrypted(file: OutFile) -> OutFile {
    file.encrypted(TemporaryKey::new(temporary_key()))
}

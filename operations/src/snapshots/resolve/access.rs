//! Verifies, inspects and reads every kind of [`Source`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_repository::{Identities, temporary_key, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::inspect::{self as engine, Options};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::temporary::TemporaryKey;
use etcdr_schemas::report::{FileState, History, InspectReport, Level, VerifyReport};
use etcdr_schemas::{ClusterId, NoProgress, Notice, NoticeKind, Progress, SnapshotId};
use tokio::task::spawn_blocking;

use super::local::{PlainDatabaseFile, database_path, wal_notices};
use super::{BuildOptions, Reference, Resolution, Resolver, Source};
use crate::Error;
use crate::archive::{BuiltMoment, FoundMoment, MakeFile};
use crate::snapshots::files::FetchedFile;
use crate::snapshots::get::KeySource;
use crate::snapshots::inspect;
use crate::snapshots::verify::{self, VerifyOptions};
use crate::support::stop::{StopFlag, StoppableProgress};

/// The etcd keys of a recovery point, ready to be read.
pub struct Keys {
    /// The reader for the keys.
    pub source: KeySource,
    /// A name that keeps referring to the same data, unlike `latest` or `now`.
    pub label: String,
    /// Whether the keys come from a corrupt snapshot, so that some may be missing.
    pub is_corrupt: bool,
    /// The snapshots that were listed to resolve the name, or `None` if the source is not a stored
    /// snapshot.
    pub listed: Option<Vec<SnapshotId>>,
    /// The ID of the etcd cluster that was backed up, if the source records it.
    pub cluster_id: Option<ClusterId>,
}

impl Keys {
    const fn new(source: KeySource, label: String) -> Self {
        Self { source, label, is_corrupt: false, listed: None, cluster_id: None }
    }

    fn from_point_in_time(source: KeySource, point: &FoundMoment) -> Self {
        let keys = Self::new(source, point.pinned_name());
        Self { cluster_id: Some(point.history.cluster_id), ..keys }
    }
}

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
                self.verify_file(&database_path(path.clone())?, options, new_file, stop).await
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
                let inspect =
                    move || engine::data_dir(&path, wal_dir.as_deref(), options, progress.as_ref());
                Ok(spawn_blocking(inspect).await??)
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
        let report = spawn_blocking(move || engine::file(&path, options, progress.as_ref())).await;
        Ok(InspectReport { subject, ..report?? })
    }

    /// Resolves a reference and opens its keys. Runs the inexpensive checks first: the checksum of
    /// a file, or the HashKV of a point in time.
    pub async fn keys(&self, reference: &Reference, new_file: &MakeFile<'_>) -> Resolution<Keys> {
        let file = &|| new_file().map(encrypted);
        let options = BuildOptions { history: History::All, file, progress: &self.progress };
        let Resolution { result, secondary, mut notices } = self.build(reference, options).await;

        let result = match result {
            Ok(source) => self.open_verified_keyspace(source, new_file, &mut notices).await,
            // No intact snapshot leads to the point in time, but the corrupt one may have the keys.
            Err(error) if is_base_snapshot_unreadable(&error) => {
                notices.push(NoticeKind::GetCorruptBase.with(error.to_string()));
                let source = self.find(reference).await.result;
                let keys = async { self.unchecked_keys(source?, new_file).await };
                keys.await.map(|keys| Keys { is_corrupt: true, ..keys })
            }
            Err(error) => Err(error),
        };
        Resolution { result, secondary, notices }
    }

    async fn open_verified_keyspace(
        &self,
        source: Source<BuiltMoment>,
        new_file: &MakeFile<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Keys, Error> {
        match source {
            Source::PointInTime(_, built) => {
                let keys = KeySource::from_file(built.written.reader()?);
                Ok(Keys::from_point_in_time(keys, &built.found))
            }
            Source::Snapshot(opened, snapshot) => {
                self.unchecked_keys(Source::Snapshot(opened, snapshot), new_file).await
            }
            Source::External(fetched) => {
                verify_checksum(&fetched.path(), &fetched.file.facts.name, notices).await?;
                open_external_keyspace(&fetched)
            }
            Source::File(path) | Source::DataDirectory(path) => {
                let label = path.display().to_string();
                let database = database_path(path.clone())?;
                notices.extend(wal_notices(&path));

                let plain = self.open_plain_database(&database, new_file).await?;
                verify_checksum(&plain.path(), &label, notices).await?;
                Ok(Keys::new(KeySource::file(&plain.path())?, label))
            }
        }
    }

    /// Opens the keys of a source in place, without building or checking a database.
    ///
    /// # Errors
    /// Fails if the source cannot be opened or decrypted.
    pub async fn unchecked_keys(
        &self,
        source: Source<FoundMoment>,
        new_file: &MakeFile<'_>,
    ) -> Result<Keys, Error> {
        match source {
            Source::Snapshot(opened, snapshot) => {
                let identities = opened.settings.identities()?;
                let (finder, cached) =
                    (opened.finder(&identities), opened.cached_in(&self.scratch));
                let finder = finder.with_repository(&cached);
                let keys = KeySource::snapshot(&finder, &snapshot.id).await?;
                Ok(Keys {
                    cluster_id: snapshot.cluster_id(),
                    listed: Some(snapshot.listing.ids),
                    ..Keys::new(keys, snapshot.id.to_string())
                })
            }
            Source::PointInTime(opened, point) => {
                let identities = opened.settings.identities()?;
                let (finder, cached) =
                    (opened.finder(&identities), opened.cached_in(&self.scratch));
                let keys = KeySource::moment(&finder.with_repository(&cached), &point).await?;
                Ok(Keys::from_point_in_time(keys, &point))
            }
            Source::External(fetched) => open_external_keyspace(&fetched),
            Source::File(path) | Source::DataDirectory(path) => {
                let label = path.display().to_string();
                let plain = self.open_plain_database(&database_path(path)?, new_file).await?;
                Ok(Keys::new(KeySource::file(&plain.path())?, label))
            }
        }
    }

    async fn open_plain_database(
        &self,
        path: &Path,
        new_file: &MakeFile<'_>,
    ) -> Result<PlainDatabaseFile, Error> {
        PlainDatabaseFile::open(path, &self.load_identities_for(path)?, new_file).await
    }

    /// Loads the decryption keys if the file at `path` is encrypted.
    pub(crate) fn load_identities_for(&self, path: &Path) -> Result<Identities, Error> {
        unpack::identities_for(path, || self.settings.identities())
    }
}

/// Encrypts the empty `file` with a key that is never stored. Use this for the database of a point
/// in time that is only verified, inspected or searched.
#[must_use]
pub fn encrypted(file: OutFile) -> OutFile {
    file.encrypted(TemporaryKey::new(temporary_key()))
}

fn open_external_keyspace(fetched: &FetchedFile) -> Result<Keys, Error> {
    let label = format!("{:08x}", fetched.file.facts.id.nonce());
    Ok(Keys::new(KeySource::file(&fetched.path())?, label))
}

/// Returns `true` if pages of the base snapshot are unreadable. A HashKV mismatch does not qualify,
/// because any of the keys could then be wrong.
fn is_base_snapshot_unreadable(error: &Error) -> bool {
    let Error::Damaged { source, .. } = error else { return false };
    matches!(**source, Error::Engine(EngineError::Read { .. } | EngineError::Page { .. }))
}

/// Verifies a plain snapshot file against the checksum at its end, if it has one.
async fn verify_checksum(path: &Path, name: &str, notices: &mut Vec<Notice>) -> Result<(), Error> {
    let hidden: Arc<dyn Progress> = Arc::new(NoProgress);
    let report = verify::file(path, unpack::open(path)?, Level::Content, &hidden).await?;

    let findings = report.findings.into_iter().map(|finding| finding.message);
    if report.ok {
        notices.extend(findings.map(|message| NoticeKind::GetFinding.with(message)));
        return Ok(());
    }
    let reason = findings.collect::<Vec<_>>().join("; ");
    Err(Error::UnusableFile { name: name.to_owned(), state: FileState::Damaged, reason })
}

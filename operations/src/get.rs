//! Reads the etcd keys of every kind of [`Source`]. No database is built for a point in time.

use std::path::Path;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{ReadMemory, SnapshotName, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::report::{FileState, Level};
use etcdr_schemas::{
    ClusterId, Diagnose as _, ExitCode, NoProgress, Notice, NoticeKind, Progress, Revision,
    SnapshotId,
};

use crate::archive::{FoundPoint, MakeFile};
use crate::backup_cache::is_unreadable_object;
use crate::lookup::depth::{Locate, Verify};
use crate::lookup::files::FetchedFile;
use crate::lookup::keyspace::{self, KeyMatches, Keyspace, Values};
use crate::lookup::local::{PlainDatabaseFile, database_path, wal_notices};
use crate::lookup::query::describe_point_in_time;
use crate::lookup::{Reference, Resolution, Resolver, Source};
use crate::support::file_stamp::FileStamp;
use crate::{Error, verify};

/// The etcd keys of a recovery point, ready to be read.
pub struct Keys {
    /// The reader for the keys.
    pub source: Keyspace,
    /// A name that keeps referring to the same data, unlike `latest` or `now`.
    pub label: String,
    /// Whether the keys come from a corrupt snapshot, so that some may be missing.
    pub is_corrupt: bool,
    /// The snapshots that were listed to resolve the name, or `None` if the source is not a stored
    /// snapshot.
    pub listed: Option<Vec<SnapshotId>>,
    /// The ID of the etcd cluster that was backed up, if the source records it.
    pub cluster_id: Option<ClusterId>,
    /// The position of a snapshot or point in time in its repository, or `None` for a file.
    pub position: Option<KeysPosition>,
}

/// The revision and the time of a recovery point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeysPosition {
    /// The revision of the keys.
    pub revision: Revision,
    /// The time at which the revision was archived, or else the time of the snapshot.
    pub at: DateTime<Utc>,
}

impl Keys {
    const fn new(source: Keyspace, label: String) -> Self {
        Self { source, label, is_corrupt: false, listed: None, cluster_id: None, position: None }
    }

    fn from_point_in_time(source: Keyspace, point: &FoundPoint) -> Self {
        let keys = Self::new(source, point.pinned_name());
        let at = point.at.unwrap_or(point.base.time());
        let position = Some(KeysPosition { revision: point.revision, at });
        Self { cluster_id: Some(point.timeline.cluster_id), position, ..keys }
    }
}

/// The result of [`Resolver::search_keys`].
pub struct FoundKeys {
    /// The matching keys.
    pub matches: KeyMatches,
    /// See [`Keys::is_corrupt`].
    pub is_corrupt: bool,
    /// See [`Keys::listed`].
    pub listed: Option<Vec<SnapshotId>>,
}

impl Resolver<'_> {
    /// Resolves a reference and searches its keys. Unlike [`Self::keys`], this reads an intact
    /// point in time only once, and so does not compare its HashKV.
    pub async fn search_keys(
        &self,
        reference: &Reference,
        selector: &Selector,
        values: Values,
        new_file: &MakeFile<'_>,
    ) -> Resolution<FoundKeys> {
        let search = async |keys: Result<Keys, Error>| {
            let Keys { source, is_corrupt, listed, .. } = keys?;
            let progress = Arc::clone(&self.progress);
            let matches =
                keyspace::read_with_progress(source, selector.clone(), values, progress).await?;
            Ok(FoundKeys { matches, is_corrupt, listed })
        };

        let (Resolution { result, secondary, notices }, is_point_in_time) =
            self.locate_keys(reference, new_file).await;
        let result = search(result).await;
        if !needs_fallback(&result, is_point_in_time) {
            return Resolution { result, secondary, notices };
        }

        drop(result);
        let Resolution { result, secondary, notices } = self.keys(reference, new_file).await;
        Resolution { result: search(result).await, secondary, notices }
    }

    /// Opens the keys of two references, without checking a HashKV. They share the answers to
    /// their listings and small reads, and their snapshot if that is the same.
    pub async fn pair_of_keys_in_place(
        &self,
        [first, second]: [&Reference; 2],
        new_file: &MakeFile<'_>,
    ) -> (Resolution<Keys>, Resolution<Keys>) {
        let memory = ReadMemory::default();
        let settings = self.settings.remembering(&memory);
        let resolver = Resolver { settings: &settings, ..self.clone() };
        let ((first, _), second) = tokio::join!(
            Box::pin(resolver.locate_keys(first, new_file)),
            Box::pin(resolver.locate(second)),
        );
        let Resolution { result, secondary, mut notices } = second;

        let keys = async {
            let source = result?;
            if let (Ok(earlier), Source::PointInTime(opened, point)) = (&first.result, &source) {
                let identities = opened.settings.identities()?;
                let finder = opened.finder(&identities);
                if let Some(keys) = earlier.source.point_on_same_base(&finder, point) {
                    return Ok(Keys::from_point_in_time(keys, point));
                }
            }
            resolver.open_verified_keyspace(source, new_file, &mut notices).await
        };
        let result = Box::pin(keys).await;
        (first, Resolution { result, secondary, notices })
    }

    /// Opens the keys of the newest recovery point, without its notices.
    ///
    /// # Errors
    /// Fails if there is none, or if it cannot be opened.
    pub async fn newest_keys(&self, new_file: &MakeFile<'_>) -> Result<Keys, Error> {
        let (keys, _) = self.locate_keys(&Reference::Name(SnapshotName::now()), new_file).await;
        keys.result
    }

    /// Resolves a reference and opens its keys, and returns whether it is a point in time. Checks
    /// the checksum of a file, but not the HashKV of a point in time.
    async fn locate_keys(
        &self,
        reference: &Reference,
        new_file: &MakeFile<'_>,
    ) -> (Resolution<Keys>, bool) {
        let Resolution { result, secondary, mut notices } = self.locate(reference).await;
        let is_point_in_time = matches!(result, Ok(Source::PointInTime(..)));
        let keys = async { self.open_verified_keyspace(result?, new_file, &mut notices).await };
        let result = keys.await;
        (Resolution { result, secondary, notices }, is_point_in_time)
    }

    /// Resolves a reference without opening it, and describes a point in time in the notices.
    async fn locate(&self, reference: &Reference) -> Resolution<Source<FoundPoint>> {
        let mut found = self.look_up(reference, Locate).await.into_resolution();
        if let (Reference::Name(name), Ok(Source::PointInTime(_, point))) =
            (reference, &found.result)
        {
            found.notices.splice(..0, describe_point_in_time(name, point));
        }
        found
    }

    /// Resolves a reference and opens its keys. Runs the inexpensive checks first: the checksum of
    /// a file, or the HashKV of a point in time.
    pub async fn keys(&self, reference: &Reference, new_file: &MakeFile<'_>) -> Resolution<Keys> {
        let Resolution { result, secondary, mut notices } =
            self.look_up(reference, Verify(&self.progress)).await.into_resolution();

        let result = match result {
            Ok(source) => self.open_verified_keyspace(source, new_file, &mut notices).await,
            // No intact snapshot leads to the point in time, but the corrupt one may have the keys.
            Err(error) if is_base_snapshot_unreadable(&error) => {
                notices.push(NoticeKind::GetCorruptBase.with(error.to_string()));
                let source = self.look_up(reference, Locate).await.into_resolution().result;
                let keys = async { self.unchecked_keys(source?, new_file).await };
                keys.await.map(|keys| Keys { is_corrupt: true, ..keys })
            }
            Err(error) => Err(error),
        };
        Resolution { result, secondary, notices }
    }

    async fn open_verified_keyspace(
        &self,
        source: Source<FoundPoint>,
        new_file: &MakeFile<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Keys, Error> {
        match source {
            Source::PointInTime(..) | Source::Snapshot(..) => {
                self.unchecked_keys(source, new_file).await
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
                let stamp = FileStamp::of(&database);
                stamp.check(verify_checksum(&plain.path(), &label, notices).await, |()| false)?;
                Ok(Keys::new(Keyspace::file(&plain.path())?, label))
            }
        }
    }

    /// Opens the keys of a source in place, without building or checking a database.
    ///
    /// # Errors
    /// Fails if the source cannot be opened or decrypted.
    pub async fn unchecked_keys(
        &self,
        source: Source<FoundPoint>,
        new_file: &MakeFile<'_>,
    ) -> Result<Keys, Error> {
        match source {
            Source::Snapshot(opened, snapshot) => {
                let identities = opened.settings.identities()?;
                let (finder, cached) =
                    (opened.finder(&identities), opened.cached_in(&self.scratch));
                let finder = finder.with_repository(&cached);
                let keys = Keyspace::snapshot(&finder, &snapshot.id).await?;
                let (revision, at) = (snapshot.id.revision(), snapshot.id.time());
                Ok(Keys {
                    position: Some(KeysPosition { revision, at }),
                    cluster_id: snapshot.cluster_id(),
                    listed: Some(snapshot.listing.ids),
                    ..Keys::new(keys, snapshot.id.to_string())
                })
            }
            Source::PointInTime(opened, point) => {
                let identities = opened.settings.identities()?;
                let (finder, cached) =
                    (opened.finder(&identities), opened.cached_in(&self.scratch));
                let keys = Keyspace::point(&finder.with_repository(&cached), &point).await?;
                Ok(Keys::from_point_in_time(keys, &point))
            }
            Source::External(fetched) => open_external_keyspace(&fetched),
            Source::File(path) | Source::DataDirectory(path) => {
                let label = path.display().to_string();
                let plain = self.open_plain_database(&database_path(path)?, new_file).await?;
                Ok(Keys::new(Keyspace::file(&plain.path())?, label))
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
}

/// Returns `true` if other snapshots or segments may give a better result.
fn needs_fallback(result: &Result<FoundKeys, Error>, is_point_in_time: bool) -> bool {
    match result {
        Err(error) if error.is_outdated() => true,
        _ if !is_point_in_time => false,
        Ok(found) => !found.matches.unread.is_empty(),
        Err(error) => {
            error.exit_code() == ExitCode::Damaged
                || error.repository_error().is_some_and(is_unreadable_object)
        }
    }
}

fn open_external_keyspace(fetched: &FetchedFile) -> Result<Keys, Error> {
    let label = format!("{:08x}", fetched.file.facts.id.nonce());
    Ok(Keys::new(Keyspace::file(&fetched.path())?, label))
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

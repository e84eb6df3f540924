//! Opens the [`Keyspace`] of every kind of [`Source`]. No database is built for a point in time.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use etcdr_repository::{ReadMemory, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::scan::Unread;
use etcdr_schemas::report::{FileState, Level};
use etcdr_schemas::{Diagnose as _, ExitCode, NoProgress, Notice, NoticeKind, Progress};
use etcdr_setup::backup_cache::is_unreadable_object;
use etcdr_setup::support::file_stamp::FileStamp;
use etcdr_setup::{Error as SetupError, OperationError as _};

use crate::archive::{FoundPoint, MakeFile};
use crate::lookup::depth::{Locate, Verify};
use crate::lookup::keyspace::{KeyMatches, Keyspace, Values};
use crate::lookup::local::{PlainDatabaseFile, database_path, wal_notices};
use crate::lookup::query::describe_point_in_time;
use crate::lookup::{Reference, Resolution, Resolver, Source};
use crate::{Error, verify};

/// What is verified when a keyspace is opened. Every read verifies the stored data that it touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// Nothing more, because the caller verifies the source itself.
    None,
    /// The checksum of a file, which has no smaller ones.
    FileChecksum,
}

/// The keys of a recovery point whose name is beyond doubt. Only these can be written back.
pub struct ChosenKeyspace(Keyspace);

impl Deref for ChosenKeyspace {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.0
    }
}

/// The result of [`Resolver::search_keys`].
pub struct FoundKeys {
    /// The recovery point that was searched.
    pub keyspace: Keyspace,
    /// The matching keys.
    pub matches: KeyMatches,
    /// The revisions that corruption has hidden from the search.
    pub unread: Unread,
}

impl Resolver<'_> {
    /// Resolves a reference and opens its keys.
    pub async fn keyspace(
        &self,
        reference: &Reference,
        check: Check,
        new_file: &MakeFile<'_>,
    ) -> Resolution<Keyspace> {
        self.open_resolved(self.locate(reference).await, check, new_file).await
    }

    /// Opens the keys that will be written back. The HashKV of a point in time is verified too, and
    /// its corrupt objects are replaced with others.
    pub async fn choose_keyspace(
        &self,
        reference: &Reference,
        new_file: &MakeFile<'_>,
    ) -> Resolution<ChosenKeyspace> {
        let verified = self.choose_keys(reference, Verify(&self.progress)).await;
        let located = Box::pin(self.choose_keys(reference, Locate));
        let Resolution { result, secondary, notices } =
            self.open_verified(verified, located, new_file).await;
        Resolution { result: result.map(ChosenKeyspace), secondary, notices }
    }

    /// Opens the `verified` source, or else the `located` one if only its base snapshot is corrupt.
    async fn open_verified(
        &self,
        mut verified: Resolution<Source<FoundPoint>>,
        located: impl Future<Output = Resolution<Source<FoundPoint>>>,
        new_file: &MakeFile<'_>,
    ) -> Resolution<Keyspace> {
        let mut has_corrupt_base = false;
        // No intact snapshot leads to the point in time, but the corrupt one may have the keys.
        if let Err(error) = &verified.result
            && is_base_snapshot_unreadable(error)
        {
            verified.notices.push(NoticeKind::GetCorruptBase.with(error.to_string()));
            verified.result = located.await.result;
            has_corrupt_base = true;
        }

        let mut opened = self.open_resolved(verified, Check::FileChecksum, new_file).await;
        if let Ok(keyspace) = &mut opened.result {
            keyspace.has_corrupt_base = has_corrupt_base;
        }
        opened
    }

    /// Like [`Self::keyspace`] with [`Check::FileChecksum`], for two references. They share their
    /// snapshot if that is the same.
    pub async fn pair_of_keyspaces(
        &self,
        [first, second]: [&Reference; 2],
        new_file: &MakeFile<'_>,
    ) -> (Resolution<Keyspace>, Resolution<Keyspace>) {
        let (first, second) = tokio::join!(
            Box::pin(self.keyspace(first, Check::FileChecksum, new_file)),
            Box::pin(self.locate(second)),
        );
        let second = self.open_beside(&first, second, new_file).await;
        (first, second)
    }

    /// Like [`Self::pair_of_keyspaces`], for the two ends of a change that will be taken back.
    pub async fn choose_pair_of_keyspaces(
        &self,
        [first, second]: [&Reference; 2],
        new_file: &MakeFile<'_>,
    ) -> [Resolution<ChosenKeyspace>; 2] {
        let memory = ReadMemory::default();
        let settings = self.settings.remembering(&memory);
        let resolver = Resolver { settings: &settings, ..self.clone() };
        let (first, second) = tokio::join!(
            Box::pin(resolver.choose_keys(first, Locate)),
            Box::pin(resolver.choose_keys(second, Locate)),
        );
        let first = Box::pin(resolver.open_resolved(first, Check::FileChecksum, new_file)).await;
        let second = resolver.open_beside(&first, second, new_file).await;
        [first, second].map(|Resolution { result, secondary, notices }| Resolution {
            result: result.map(ChosenKeyspace),
            secondary,
            notices,
        })
    }

    /// Opens `second`, with the snapshot of `first` if it has the same one.
    async fn open_beside(
        &self,
        first: &Resolution<Keyspace>,
        second: Resolution<Source<FoundPoint>>,
        new_file: &MakeFile<'_>,
    ) -> Resolution<Keyspace> {
        if let Ok(earlier) = &first.result
            && let Ok(Source::PointInTime(opened, point)) = &second.result
            && let Ok(identities) = opened.settings.identities()
            && let Some(later) = earlier.point_on_same_base(&opened.finder(&identities), point)
        {
            let Resolution { secondary, notices, .. } = second;
            return Resolution { result: Ok(later), secondary, notices };
        }
        Box::pin(self.open_resolved(second, Check::FileChecksum, new_file)).await
    }

    /// Resolves a reference and searches the readable part of its keys. An intact point in time is
    /// read only once, and so its HashKV is not compared.
    pub async fn search_keys(
        &self,
        reference: &Reference,
        selector: &Selector,
        values: Values,
        new_file: &MakeFile<'_>,
    ) -> Resolution<FoundKeys> {
        let located = self.locate(reference).await;
        let is_point_in_time = matches!(located.result, Ok(Source::PointInTime(..)));
        let opened = self.open_resolved(located, Check::FileChecksum, new_file).await;
        let found = self.search_in(opened, selector, values).await;
        if !needs_fallback(&found.result, is_point_in_time) {
            return found;
        }

        drop(found);
        let verified = self.look_up(reference, Verify(&self.progress)).await.into_resolution();
        let opened = self.open_verified(verified, Box::pin(self.locate(reference)), new_file).await;
        self.search_in(opened, selector, values).await
    }

    async fn search_in(
        &self,
        Resolution { result, secondary, notices }: Resolution<Keyspace>,
        selector: &Selector,
        values: Values,
    ) -> Resolution<FoundKeys> {
        let search = async {
            let keyspace = result?.with_progress(Arc::clone(&self.progress));
            let (matches, unread) = keyspace.search_readable(selector.clone(), values).await?;
            Ok(FoundKeys { keyspace, matches, unread })
        };
        Resolution { result: search.await, secondary, notices }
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

    async fn open_resolved(
        &self,
        Resolution { result, secondary, mut notices }: Resolution<Source<FoundPoint>>,
        check: Check,
        new_file: &MakeFile<'_>,
    ) -> Resolution<Keyspace> {
        let result = match result {
            Ok(source) => self.open_keyspace(source, check, new_file, &mut notices).await,
            Err(error) => Err(error),
        };
        Resolution { result, secondary, notices }
    }

    /// Opens the keys of a source that is resolved already. Only a file is checked here.
    ///
    /// # Errors
    /// Fails if the source cannot be opened or decrypted, or fails the check.
    pub async fn open_keyspace(
        &self,
        source: Source<FoundPoint>,
        check: Check,
        new_file: &MakeFile<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Keyspace, Error> {
        match source {
            Source::Snapshot(opened, snapshot) => {
                let identities = opened.settings.identities()?;
                let finder = opened.finder(&identities);
                let cached = opened.cached_in(&self.scratch);
                let finder = finder.with_repository(&cached);
                let mut keyspace = Keyspace::snapshot(&finder, &snapshot.id).await?;
                keyspace.cluster_id = snapshot.cluster_id();
                keyspace.listed = Some(snapshot.listing.ids);
                Ok(keyspace)
            }
            Source::PointInTime(opened, point) => {
                let identities = opened.settings.identities()?;
                let finder = opened.finder(&identities);
                let cached = opened.cached_in(&self.scratch);
                Keyspace::point(&finder.with_repository(&cached), &point).await
            }
            Source::External(fetched) => {
                let facts = &fetched.file.facts;
                if check != Check::None {
                    verify_checksum(&fetched.path(), &facts.name, notices).await?;
                }
                let label = format!("{:08x}", facts.id.nonce());
                Ok(Keyspace::file(&fetched.path())?.with_label(label))
            }
            Source::File(path) | Source::DataDirectory(path) => {
                let label = path.display().to_string();
                let database = database_path(path.clone())?;
                if check != Check::None {
                    notices.extend(wal_notices(&path));
                }

                let identities = self.load_identities_for(&database)?;
                let plain = PlainDatabaseFile::open(&database, &identities, new_file).await?;
                if check != Check::None {
                    let stamp = FileStamp::of(&database);
                    let verified = verify_checksum(&plain.path(), &label, notices).await;
                    stamp.check(verified, |()| false)?;
                }
                Ok(Keyspace::file(&plain.path())?.with_label(label))
            }
        }
    }
}

/// Returns `true` if other snapshots or segments may give a better result.
fn needs_fallback(result: &Result<FoundKeys, Error>, is_point_in_time: bool) -> bool {
    match result {
        Err(error) if error.is_outdated() => true,
        _ if !is_point_in_time => false,
        Ok(found) => !found.unread.is_empty(),
        Err(error) => {
            error.exit_code() == ExitCode::Damaged
                || error.repository_error().is_some_and(is_unreadable_object)
        }
    }
}

/// Returns `true` if pages of the base snapshot are unreadable. A HashKV mismatch does not qualify,
/// because any of the keys could then be wrong.
fn is_base_snapshot_unreadable(error: &Error) -> bool {
    let Error::Damaged { source, .. } = error else { return false };
    matches!(
        **source,
        Error::Setup(SetupError::Engine(EngineError::Read { .. } | EngineError::Page { .. }))
    )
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

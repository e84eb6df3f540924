//! Builds or verifies a recovery point while skipping corrupt and unreadable objects.
//!
//! A corrupt snapshot is replaced with another snapshot, and a corrupt merged segment with its
//! short segments if they still exist. This takes longer but loses no data.

use std::sync::{Arc, OnceLock};

use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{ClusterId, Notice, NoticeKind, Progress, Revision};
use etcdr_setup::OperationError as _;
use etcdr_setup::backup_cache::{ClusterBackupCache, is_unreadable_object};
use etcdr_setup::support::download_cache::with_private_cache;
use etcdr_setup::support::skipped::SkippedData;

use super::builder::{WrittenPoint, name_corrupt_object};
use super::finder::{Finder, Search};
use crate::Error;
use crate::archive::graph::recovery_point::{FoundPoint, PointName, SearchScope};
use crate::archive::graph::seen::Seen;

/// The maximum number of corrupt objects that are skipped for one recovery point.
const MAX_SKIPPED_CORRUPT_OBJECTS: usize = 8;
/// The maximum number of retries when agents merge the short segments that are being read.
const MAX_STALE_LISTING_RETRIES: usize = 10;

/// A callback that creates the output file for a database.
pub type MakeFile<'a> = dyn Fn() -> Result<OutFile, Error> + Send + Sync + 'a;

/// A recovery point with its rebuilt database.
#[derive(Debug)]
pub struct BuiltPoint {
    /// The location of the recovery point in the archive.
    pub found: FoundPoint,
    /// The rebuilt database file.
    pub written: WrittenPoint,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
}

impl BuiltPoint {
    /// Creates the result, with a warning if the cluster was rolled back.
    pub fn new(found: FoundPoint, written: WrittenPoint) -> Self {
        let notices = found.notices().into_iter().chain(written.lease_notices()).collect();
        Self { found, written, notices }
    }
}

/// A recovery point whose replay has succeeded.
pub struct Replayed<T> {
    pub found: FoundPoint,
    pub(crate) output: T,
    /// The warnings about objects that were replaced with others.
    pub(crate) notices: Vec<Notice>,
}

impl Finder<'_> {
    /// Finds a recovery point and writes its database to a file from `create_file`. Returns `None`
    /// if nothing is archived.
    ///
    /// # Errors
    /// See [`Finder::find`] and [`Finder::write`]. If several attempts fail, returns the first
    /// error.
    pub async fn build(
        &self,
        name: PointName,
        cluster_id: Option<ClusterId>,
        history: History,
        create_file: &MakeFile<'_>,
        progress: &Arc<dyn Progress>,
    ) -> Result<Option<BuiltPoint>, Error> {
        let scope = SearchScope::Cluster(cluster_id);
        let search = self.build_in_scope(name, scope, history, create_file, progress).await;
        Ok(search.result?.map(|mut built| {
            let left_behind = search.seen.left_behind(Some((&built.found).into()));
            built.notices.extend(left_behind.iter().map(SkippedData::notice));
            built
        }))
    }

    /// Like [`Finder::build`], but can also be limited to one timeline.
    pub(crate) async fn build_in_scope(
        &self,
        name: PointName,
        scope: SearchScope,
        history: History,
        create_file: &MakeFile<'_>,
        progress: &Arc<dyn Progress>,
    ) -> Search<BuiltPoint> {
        // The search reads some of the objects that the replay needs. If no file can be created,
        // the error is reported once a recovery point has been found.
        let repository = match create_file() {
            Ok(file) => with_private_cache(self.repository, file.dir()),
            Err(_) => self.repository.clone(),
        };
        let finder = &self.with_repository(&repository);
        let write = |point, failed_segment| async move {
            let (file, progress) = (create_file()?, Arc::clone(progress));
            finder.write_or_name_segment(&point, history, file, progress, &failed_segment).await
        };

        let to_built = |Replayed { found, output, notices }| {
            let mut built = BuiltPoint::new(found, output);
            built.notices.splice(..0, notices);
            built
        };
        finder.replay_in_scope(name, scope, write).await.map(to_built)
    }

    /// Like [`Finder::build_in_scope`], but writes nothing. The output is the matching HashKV.
    pub async fn verify_in_scope(
        &self,
        name: PointName,
        scope: SearchScope,
        progress: &Arc<dyn Progress>,
    ) -> Search<Replayed<Option<StreamHash>>> {
        let verify = |point, failed_segment| async move {
            let hash = self.replay_to_hash(&point, Arc::clone(progress), &failed_segment).await;
            hash.map_err(|error| name_corrupt_object(error, &point, &failed_segment))
        };
        self.replay_in_scope(name, scope, verify).await
    }

    /// Tries `replay` on the routes to a recovery point. If a segment is unusable, `replay` must
    /// store its key in the second argument.
    async fn replay_in_scope<T, F: Future<Output = Result<T, Error>>>(
        &self,
        name: PointName,
        scope: SearchScope,
        replay: impl Fn(FoundPoint, Arc<OnceLock<String>>) -> F,
    ) -> Search<Replayed<T>> {
        let mut loader = self.start_tolerant_search();
        let mut failures = FailedAttempts::default();
        let mut stale_retries = 0;

        loop {
            let Search { result, seen } = self.choose_with(&mut loader, name, scope).await;
            let failed_segment = Arc::default();
            let (point, error) = match result {
                Ok(Some(point)) if !failures.forbid(Some(point.revision)) => {
                    let mut point = Box::pin(self.match_accounts(&mut loader, point, scope)).await;
                    if let Ok(Ok(loaded)) = loader.cache.manifest(&point.base) {
                        point.base_manifest = Some(Arc::new(loaded.manifest.clone()));
                    }
                    match replay(point.clone(), Arc::clone(&failed_segment)).await {
                        Ok(output) => return failures.conclude(Some((point, output)), seen),
                        Err(error) => (Some(point), error),
                    }
                }
                Ok(_) => return failures.conclude(None, seen),
                Err(error) => (None, error),
            };

            if error.is_outdated() && stale_retries < MAX_STALE_LISTING_RETRIES {
                stale_retries += 1;
                loader.cache.forget_listings();
            } else if point.is_some_and(|point| {
                failures.exclude_object(&mut loader.cache, &point, failed_segment.get(), &error)
            }) {
                failures.first_error.get_or_insert(error);
            } else {
                drop(loader);
                return failures.give_up(error.unwrap_shared_object_error(), seen);
            }
        }
    }
}

/// The attempts to build a recovery point that have failed so far.
#[derive(Default)]
struct FailedAttempts {
    first_error: Option<Error>,
    had_hash_mismatch: bool,
    /// The objects that were excluded, each with the revision of its attempt.
    excluded: Vec<SkippedData>,
    notices: Vec<Notice>,
}

impl FailedAttempts {
    /// Excludes `segment`, or else the base snapshot of `point`, from the next search. Returns
    /// `false` if other objects would not avoid `error`.
    fn exclude_object(
        &mut self,
        cache: &mut ClusterBackupCache,
        point: &FoundPoint,
        segment: Option<&String>,
        error: &Error,
    ) -> bool {
        let is_avoidable = match error {
            // If two snapshots both lead to a hash mismatch, the changes are at fault.
            Error::Damaged { source, .. } if matches!(**source, Error::Differs { .. }) => {
                !std::mem::replace(&mut self.had_hash_mismatch, true)
            }
            Error::Damaged { .. } | Error::DamagedSegment { .. } => true,
            _ => error.repository_error().is_some_and(is_unreadable_object),
        };
        if !is_avoidable || self.excluded.len() == MAX_SKIPPED_CORRUPT_OBJECTS {
            return false;
        }

        let base = point.base;
        let name = segment.cloned().unwrap_or_else(|| base.to_string());
        self.excluded.push(SkippedData::from_error(name, error).reaching(Some(point.revision)));
        if let Some(key) = segment {
            let text = format!("skipping segment {key} and using others: {error}");
            self.notices.push(NoticeKind::ArchiveSegmentSkipped.with(text));
            cache.damaged_segments.insert(key.clone());
        } else {
            let text = format!("skipping snapshot {base} and using another one: {error}");
            self.notices.push(NoticeKind::ArchiveSnapshotSkipped.with(text));
            cache.damaged_snapshots.insert(base);
        }
        true
    }

    /// Returns `true` if a result at `revision` would give up data that may be intact.
    fn forbid(&self, revision: Option<Revision>) -> bool {
        self.excluded.iter().any(|it| it.is_unreadable() && it.may_be_newer_than(revision))
    }

    /// Ends the search with a point and its output, or with the first error if that is forbidden.
    fn conclude<T>(
        mut self,
        result: Option<(FoundPoint, T)>,
        mut seen: Seen,
    ) -> Search<Replayed<T>> {
        let revision = result.as_ref().map(|(found, _)| found.revision);
        if self.forbid(revision)
            && let Some(error) = self.first_error.take()
        {
            return self.give_up(error, seen);
        }
        let replayed =
            result.map(|(found, output)| Replayed { found, output, notices: self.notices });
        seen.skipped.extend(self.excluded.into_iter().filter(|it| it.may_be_newer_than(revision)));
        Search { result: Ok(replayed), seen }
    }

    /// Ends the search after `last_error`. A wrong key fails for many objects, so only the first
    /// unreadable one is reported.
    fn give_up<T>(self, last_error: Error, mut seen: Seen) -> Search<T> {
        if !self.excluded.is_empty() {
            seen.forget_repository();
        }
        seen.skipped.extend(self.excluded.into_iter().find(SkippedData::is_unreadable));
        let error = match last_error {
            Error::NotCovered { before, .. } => {
                most_specific_error(self.first_error, last_error, before)
            }
            _ => self.first_error.unwrap_or(last_error),
        };
        Search { result: Err(error), seen }
    }
}

/// Chooses the error to report when a recovery point is not covered. An earlier corruption error
/// explains the cause, so it is preferred and is completed with the last reachable revision.
fn most_specific_error(
    first_error: Option<Error>,
    not_covered: Error,
    reachable: Option<Revision>,
) -> Error {
    match first_error {
        Some(Error::DamagedSegment { key, source, .. }) => {
            Error::DamagedSegment { key, before: reachable, source }
        }
        first_error => first_error.unwrap_or(not_covered),
    }
}

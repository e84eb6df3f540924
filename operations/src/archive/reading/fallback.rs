//! Builds a recovery point while skipping corrupt objects.
//!
//! A corrupt snapshot is replaced with another snapshot, and a corrupt merged segment with its
//! short segments if they still exist. This takes longer but loses no data.

use std::sync::Arc;

use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{ClusterId, HasNotices as _, Notice, NoticeKind, Progress, Revision};

use super::builder::WrittenMoment;
use super::finder::Finder;
use crate::Error;
use crate::archive::graph::recovery_point::{FoundMoment, MomentName, SearchScope};
use crate::support::download_cache::{DATABASES_PER_RESTORE, with_cache};

/// The maximum number of corrupt objects that are skipped for one recovery point.
const MAX_SKIPPED_CORRUPT_OBJECTS: usize = 8;
/// The maximum number of retries when agents merge the short segments that are being read.
const MAX_STALE_LISTING_RETRIES: usize = 10;

/// A callback that creates the output file for a database.
pub type MakeFile<'a> = dyn Fn() -> Result<OutFile, Error> + Send + Sync + 'a;

/// A recovery point with its rebuilt database.
#[derive(Debug)]
pub struct BuiltMoment {
    /// The location of the recovery point in the archive.
    pub found: FoundMoment,
    /// The rebuilt database file.
    pub written: WrittenMoment,
    /// Warnings about corrupt objects that were skipped, and about a rollback of the cluster.
    pub warnings: Vec<String>,
    /// Information that does not affect the exit code, such as guessed lease TTLs.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

etcdr_schemas::has_notices!(BuiltMoment { warnings: Warning, notes: Note });

impl BuiltMoment {
    /// Creates the result, with a warning if the cluster was rolled back.
    pub(crate) fn new(found: FoundMoment, written: WrittenMoment) -> Self {
        let notices = found.notices().into_iter().chain(written.lease_notices());
        Self { found, written, warnings: Vec::new(), notes: Vec::new(), notices: Vec::new() }
            .with_notices(notices)
    }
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
        name: MomentName,
        cluster_id: Option<ClusterId>,
        history: History,
        create_file: &MakeFile<'_>,
        progress: &Arc<dyn Progress>,
    ) -> Result<Option<BuiltMoment>, Error> {
        let scope = SearchScope::Cluster(cluster_id);
        self.build_in_scope(name, scope, history, create_file, progress).await
    }

    /// Like [`Finder::build`], but can also be limited to one timeline.
    pub(crate) async fn build_in_scope(
        &self,
        name: MomentName,
        scope: SearchScope,
        history: History,
        create_file: &MakeFile<'_>,
        progress: &Arc<dyn Progress>,
    ) -> Result<Option<BuiltMoment>, Error> {
        // The search reads some of the objects that the replay needs. If no file can be created,
        // the error is reported once a recovery point has been found.
        let repository = match create_file() {
            Ok(file) => with_cache(self.repository, file.dir(), DATABASES_PER_RESTORE),
            Err(_) => self.repository.clone(),
        };
        let finder = self.with_repository(&repository);
        let mut search = finder.start_search();
        let mut skip_notices = Vec::new();
        let mut first_error = None;
        let mut stale_retries = 0;
        let mut had_hash_mismatch = false;

        loop {
            let attempt = async {
                let Some(found) = finder.find_with(&mut search, name, scope).await? else {
                    return Ok(None);
                };
                let written =
                    finder.write(&found, history, create_file()?, Arc::clone(progress)).await?;
                Ok::<_, Error>(Some(BuiltMoment::new(found, written)))
            };
            let error = match attempt.await {
                Err(error) => error,
                Ok(mut built) => {
                    built.iter_mut().for_each(|it| it.prepend_notices(skip_notices.clone()));
                    return Ok(built);
                }
            };

            if error.is_outdated() && stale_retries < MAX_STALE_LISTING_RETRIES {
                stale_retries += 1;
                search.cache.forget_listings();
                continue;
            }

            match &error {
                _ if skip_notices.len() == MAX_SKIPPED_CORRUPT_OBJECTS => {
                    return Err(first_error.unwrap_or(error));
                }
                Error::Damaged { base, source, .. } => {
                    // If two snapshots both lead to a hash mismatch, the changes are at fault.
                    let is_hash_mismatch = matches!(**source, Error::Differs { .. });
                    if is_hash_mismatch && std::mem::replace(&mut had_hash_mismatch, true) {
                        return Err(first_error.unwrap_or(error));
                    }

                    let message =
                        format!("skipping snapshot {base} and using another one: {error}");
                    skip_notices.push(NoticeKind::ArchiveSnapshotSkipped.with(message));
                    search.cache.damaged_snapshots.insert(*base);
                }
                Error::DamagedSegment { key, .. } => {
                    let message = format!("skipping segment {key} and using others: {error}");
                    skip_notices.push(NoticeKind::ArchiveSegmentSkipped.with(message));
                    search.cache.damaged_segments.insert(key.clone());
                }
                Error::NotCovered { before, .. } => {
                    let reachable = *before;
                    return Err(most_specific_error(first_error, error, reachable));
                }
                _ => {
                    drop(search);
                    return Err(first_error.unwrap_or(error.unwrap_shared_object_error()));
                }
            }
            first_error.get_or_insert(error);
        }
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

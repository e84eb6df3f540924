//! Prepares a point in time from the change archive for a drill.
//!
//! Its database is built in the sandbox, compared with a HashKV recorded from a live member, and
//! then restored like a snapshot.

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::{Finder, FoundPoint, WrittenPoint};
use etcdr_backup::lookup::{BuildOptions, Purpose, Query};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::plan::RestoreOptions;
use etcdr_schemas::manifest::{HashKv, Manifest};
use etcdr_schemas::report::{DrillStage, History};
use etcdr_schemas::stream::StreamHash;
use etcdr_setup::OperationError as _;
use etcdr_setup::trust::memory::Memory;

use super::abort::ScenarioAbort;
use super::runner::{ResolvedPoint, ScenarioRunner};
use super::{expected, names};
use crate::Error;
use crate::restore::{self, OpenedSource, Restorable};

/// The `expected` text of the check that the requested point in time is available.
const EXPECTED_POINT_AVAILABLE: &str = "an available recovery point";
/// The `expected` text of the check on the archive's segments.
const EXPECTED_INTACT_ARCHIVE: &str = "intact archived changes";
/// The `expected` text of the check on the HashKV of a point in time.
const EXPECTED_MATCHING_HASH: &str = "the HashKV recorded from a live member";

impl ScenarioRunner<'_> {
    /// Resolves the name to drill. With `fallback`, changes that have disappeared from the archive
    /// are a warning, and the rest of the archive is used.
    pub(super) async fn resolve_recovery_point(
        &mut self,
        name: &SnapshotName,
        now: DateTime<Utc>,
    ) -> Result<ResolvedPoint, Error> {
        let mut notices = Vec::new();
        let query = Query::new(name, !self.request.points);
        let finder_with_state =
            self.recovery_point_finder(now).with_memory(Memory::from_settings(self.settings));

        let result = match query.find(&finder_with_state, &mut notices).await {
            Err(error @ BackupError::Gone { .. }) if self.request.fallback => {
                self.checks.record_warning(
                    names::OPENED,
                    EXPECTED_POINT_AVAILABLE,
                    error.to_string(),
                );
                query.find(&self.recovery_point_finder(now), &mut notices).await
            }
            result => result,
        };

        // A restore of the same name would be refused, or end with a warning.
        for notice in notices.iter().filter(|notice| notice.is_warning()) {
            self.checks.record_warning(
                names::OPENED,
                EXPECTED_POINT_AVAILABLE,
                notice.text.to_string(),
            );
        }
        Ok(ResolvedPoint { name: name.clone(), stored: result?, notices })
    }

    /// Returns a finder for the drill's cluster that does not consult this host's local state.
    pub(super) fn recovery_point_finder(&self, now: DateTime<Utc>) -> Finder<'_> {
        Finder::new(&self.repository, &self.request.cluster, &self.identities, now)
    }

    /// Returns a random whole second that can be restored. Returns `None` if there is none or
    /// point-in-time recovery is disabled.
    pub(super) async fn random_restorable_time(
        &self,
        now: DateTime<Utc>,
    ) -> Result<Option<DateTime<Utc>>, Error> {
        if !self.request.points {
            return Ok(None);
        }

        Ok(self.recovery_point_finder(now).random_restorable_second(self.caller.nonce).await?)
    }

    /// Builds the database of a point in time, and verifies it against a recorded HashKV if there
    /// is one.
    ///
    /// Returns the manifest that a snapshot of that point would have, the opened source, and the
    /// database file.
    pub(super) async fn build_point_in_time_database(
        &mut self,
        point: &FoundPoint,
        manifest: Manifest,
    ) -> Result<(Manifest, OpenedSource, Option<WrittenPoint>), ScenarioAbort> {
        self.timer.enter_stage(DrillStage::Fetch);
        let now = (self.caller.clock)();
        let path = self.sandbox_dir.join("moment.db");
        let file = &|| Ok(OutFile::create(&path)?.temporary()?);
        let build = BuildOptions {
            purpose: Purpose::Restore,
            history: History::Current,
            file,
            progress: self.progress(),
        };
        let finder = self.recovery_point_finder(now).without_summary();
        let mut opened = restore::open(&finder, Restorable::Point(point, build)).await;
        // An agent has merged the short segments since they were located.
        if opened.as_ref().is_err_and(Error::is_outdated) {
            opened = Box::pin(restore::open(&finder, Restorable::Revision(point, build))).await;
        }
        let is_hash_mismatch = |error: &Error| match error {
            Error::Backup(BackupError::Damaged { source, .. }) => {
                matches!(**source, BackupError::Differs { .. })
            }
            _ => false,
        };
        let (opened, built) = opened.map_err(|error| {
            if is_hash_mismatch(&error) {
                ScenarioAbort::from_error(names::HASH_SAVED, EXPECTED_MATCHING_HASH, &error)
            } else {
                ScenarioAbort::from_error(names::CONTENT, EXPECTED_INTACT_ARCHIVE, &error)
            }
        })?;

        let Some(built) = built else { return Ok((manifest, opened, None)) };
        self.timer.enter_stage(DrillStage::Checks);
        Box::pin(self.check_built_point(&built, &manifest)).await?;
        let written = built.written;
        self.checks.record_comparison(
            names::CONTENT,
            EXPECTED_INTACT_ARCHIVE,
            EXPECTED_INTACT_ARCHIVE,
        );
        if let Some(StreamHash { revision, .. }) = &written.proven {
            self.checks.record_hashes(names::HASH_SAVED, *revision, true);
        }

        // The restore drops older revisions, so compute the hash as if etcd had compacted up to
        // this point.
        let path = written.path();
        let hash_kv = HashKv {
            revision: point.revision,
            compact_revision: point.revision.0,
            hash: 0,
            agreed: Vec::new(),
            dissented: Vec::new(),
            unknown: Vec::new(),
        };
        let hash_request = hash_kv.clone();
        let hash =
            self.run_blocking(move || expected::compute_hash_kv(&path, &hash_request)).await?.hash;

        let manifest = Manifest {
            db_size: written.size,
            db_size_in_use: None,
            hash_kv: Some(HashKv { hash, ..hash_kv }),
            ..manifest
        };
        Ok((manifest, opened, Some(written)))
    }

    /// Returns the options that `etcdr restore @TIME` uses, which omit the revisions that would be
    /// compacted immediately.
    pub(super) fn point_in_time_restore_options(
        &self,
        manifest: &Manifest,
        point: &FoundPoint,
    ) -> Result<RestoreOptions, ScenarioAbort> {
        let mut options = self.restore_options(manifest)?;
        options.command = format!("etcdr restore {}", point.pinned_name());
        options.selection.history = History::Current;
        Ok(options)
    }
}

/// Creates the abort for a point in time that cannot be found. If archived changes have
/// disappeared, the backup is bad.
pub(super) fn missing_recovery_point_abort(error: &Error) -> ScenarioAbort {
    match error {
        Error::Backup(BackupError::Gone { .. }) => {
            ScenarioAbort::bad_backup(names::OPENED, EXPECTED_POINT_AVAILABLE, error.to_string())
        }
        _ => ScenarioAbort::from_error(names::OPENED, EXPECTED_POINT_AVAILABLE, error),
    }
}

/// Returns the time up to which the segments of the newest recovery point have every change.
pub(super) fn complete_until(point: &FoundPoint) -> Option<DateTime<Utc>> {
    let (_, last) = point.segments.last().filter(|(_, last)| last.last == point.revision)?;
    last.until.max(Some(last.to))
}

/// Derives a provisional manifest for a point in time from its base snapshot, before its database
/// is built.
pub(super) fn provisional_manifest(base: Manifest, point: &FoundPoint) -> Manifest {
    Manifest {
        revision: point.revision,
        started_at: point.at.unwrap_or(base.started_at),
        db_size: base.db_size.saturating_add(point.changed_bytes()),
        db_size_in_use: None,
        ..base
    }
}

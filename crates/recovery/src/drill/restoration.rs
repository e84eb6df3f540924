//! Restores a snapshot into data directories in the sandbox, as `etcdr restore` does.
//!
//! The required resources are estimated first, and the result is compared with the backup.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{PointName, WrittenPoint};
use etcdr_backup::lookup::Stored;
use etcdr_backup::lookup::data_loss::{Backups, potential_data_loss};
use etcdr_backup::lookup::files::FetchedFile;
use etcdr_node::{Client, EtcdBinary};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::check::Records;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::semantic::kinds::HASH_NOT_COMPARED;
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::report::{DrillRpo, DrillStage, DrilledSnapshot, RestoreReceipt, VerifyReport};
use etcdr_schemas::{
    Diagnose, ExitCode, HasNotices as _, Notice, NoticeKind, NoticeLevel, SnapshotId, TargetVersion,
};
use etcdr_setup::Error as SetupError;
use etcdr_setup::trust::memory::Memory;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::abort::{AbortCause, ScenarioAbort};
use super::defects::{self, Defect, INJECTED_TIME_LIMIT};
use super::estimate::{HostResources, ResourceEstimate, inject_resource_defect};
use super::expected::KeyCounts;
use super::point_in_time::{complete_until, missing_recovery_point_abort, provisional_manifest};
use super::request::Choice;
use super::runner::{
    EXPECTED_INTACT_SNAPSHOT, EXPECTED_READABLE_DATABASE, ResolvedPoint, RestoredCluster,
    ScenarioRunner, database_path, failed_task_abort,
};
use super::{expected, names};
use crate::Error;
use crate::restore::{self, OpenedSource, Restorable};

/// The note on the hash check of a recovery point that has no recorded `HashKV`.
const NO_RECORDED_HASH_NOTE: &str = "the data was compared only with the archived changes, because \
    no HashKV was recorded before this recovery point";

impl ScenarioRunner<'_> {
    /// Restores the requested snapshot into the sandbox. If fallback is enabled, a corrupt snapshot
    /// is replaced by the previous one.
    pub(super) async fn restore_with_fallback(&mut self) -> Result<RestoredCluster, ScenarioAbort> {
        let mut fallback_id = None;
        loop {
            let abort = match self.restore_snapshot(fallback_id.take()).await {
                Err(abort) if self.request.fallback && abort.cause == AbortCause::Backup => abort,
                other => return other,
            };

            let Some(id) = self.observations.snapshot.as_ref().map(|snapshot| snapshot.id) else {
                return Err(abort);
            };
            let Some(previous) = self.previous_snapshot(&id).await? else { return Err(abort) };
            let found =
                format!("{id} is corrupt, so {previous} was restored instead: {}", abort.found);
            self.checks.record_warning(abort.check_name, &abort.expected, found);
            fallback_id = Some(previous);
        }
    }

    /// Returns the ID of the snapshot that precedes `id`, or `None` if there is none.
    pub(super) async fn previous_snapshot(
        &self,
        id: &SnapshotId,
    ) -> Result<Option<SnapshotId>, ScenarioAbort> {
        if let Some(files) = self.external_repository {
            return self.previous_external_snapshot(files, id).await;
        }

        let now = (self.caller.clock)();
        let cluster = &self.request.cluster;
        let previous = restore::previous_snapshot(&self.repository, cluster, id, now).await;
        previous.map_err(|error| {
            ScenarioAbort::from_error(names::OPENED, "an earlier snapshot to fall back to", &error)
        })
    }

    /// Restores the snapshot `id`, or the requested recovery point if `id` is `None`.
    pub(super) async fn restore_snapshot(
        &mut self,
        id: Option<SnapshotId>,
    ) -> Result<RestoredCluster, ScenarioAbort> {
        self.timer.enter_stage(DrillStage::List);
        if self.has_defect(Defect::ImageByte) {
            let (manifest, _) = self.open_snapshot(id).await?;
            self.repository = self.repository.clone().with_damaged_image(&manifest.image);
        }

        let (manifest, opened) = self.open_snapshot(id).await?;
        let etcd_binary = self.choose_etcd_binary(&manifest)?;
        let data_loss = self.measure_data_loss(&manifest).await;
        self.check_resources(&manifest)?;

        let point = self.point_in_time.take();
        let (manifest, opened, written) = match &point {
            Some(point) => self.build_point_in_time_database(point, manifest).await?,
            None => (manifest, opened, None),
        };
        let lacks_recorded_hash = written.as_ref().is_some_and(|written| written.proven.is_none());
        let leases_and_auth = self.read_saved_leases_and_auth(&manifest, written.as_ref()).await?;

        self.timer.enter_stage(DrillStage::Write);
        let options = match &point {
            Some(point) => self.point_in_time_restore_options(&manifest, point)?,
            None => self.restore_options(&manifest)?,
        };
        let form = opened.source().form;
        let planned = opened.plan(options).map_err(|error| self.failed_restore_abort(&error))?;
        let clock = Arc::clone(&self.caller.clock);
        let progress = self.timer.wrap_progress(self.progress());
        let receipt = planned.carry_out(clock, progress, &self.caller.stop).await;
        let receipt = receipt.map_err(|error| self.failed_restore_abort(&error))?;
        let warnings = receipt.plan.notices_at(NoticeLevel::Warning).into_iter();
        self.observations.warnings.extend(warnings.map(lower_untested_version));
        self.observations.rpo = data_loss;

        self.timer.enter_stage(DrillStage::Checks);
        let verified = match written {
            Some(_) => None,
            None => Some(Box::pin(self.check_snapshot(&manifest)).await?),
        };
        if self.fetched_file.take().is_some() {
            self.record_checksum_check(form);
        } else if written.is_none() {
            let is_same = manifest.image.plain_sha256.is_none_or(|it| it == receipt.source_sha256);
            // The report is stored unencrypted, so it has no hash.
            let found = if is_same { EXPECTED_INTACT_SNAPSHOT } else { "another SHA-256" };
            self.checks.record_comparison(names::CONTENT, EXPECTED_INTACT_SNAPSHOT, found);
        }

        self.warn_if_empty_or_v2_keys(&receipt);
        let (key_counts, undecodable_values) =
            self.scan_restored_database(receipt.live_keys).await?;
        let needed_files = Box::pin(self.find_needed_files(manifest.revision)).await?;

        let restored = RestoredCluster {
            manifest,
            receipt,
            leases_and_auth,
            key_counts,
            undecodable_values,
            needed_files,
            etcd_binary,
        };
        self.inject_file_defect(&restored).await?;
        self.check_saved_hash(&restored, verified.as_ref()).await?;
        if lacks_recorded_hash {
            self.checks.annotate_last_check(NO_RECORDED_HASH_NOTE);
        }
        self.check_member_ids(&restored).await?;
        Ok(restored)
    }

    /// Returns the key counts of the restored database and, if that check is enabled, the number of
    /// undecodable values.
    async fn scan_restored_database(
        &self,
        live_keys: u64,
    ) -> Result<(KeyCounts, Option<u64>), ScenarioAbort> {
        let first_member = self.member_names().first().copied().unwrap_or_default();
        let db = database_path(&self.data_dir(first_member));
        let (progress, is_kubernetes) = (Arc::clone(self.progress()), self.request.kubernetes);
        let scan = move || {
            let key_counts = expected::count_keys(&db, live_keys, &progress)?;
            let undecodable_values =
                if is_kubernetes { expected::count_undecodable_values(&db)? } else { None };
            Ok((key_counts, undecodable_values))
        };
        self.run_blocking(scan).await
    }

    /// Warns if the snapshot is empty or omits v2 keys. A restore can match its snapshot and still
    /// lack the cluster's data.
    fn warn_if_empty_or_v2_keys(&mut self, receipt: &RestoreReceipt) {
        for notice in receipt.plan.notices() {
            if notice.is(NoticeKind::EtcdV2Keys) {
                self.checks.record_warning(
                    names::KEYS,
                    "all of the cluster's keys",
                    notice.text.to_string(),
                );
            } else if notice.is(NoticeKind::SnapshotEmpty) {
                self.observations.warnings.push(notice);
            }
        }
    }

    /// Resolves the snapshot `id`, or else the requested one, and opens it. Only an external
    /// snapshot is downloaded at this point.
    pub(super) async fn open_snapshot(
        &mut self,
        id: Option<SnapshotId>,
    ) -> Result<(Manifest, OpenedSource), ScenarioAbort> {
        if let Some(files) = self.external_repository {
            self.fetched_file = None;
            return self.open_external_snapshot(files, id).await;
        }

        let now = (self.caller.clock)();
        self.point_in_time = None;
        let ResolvedPoint { name, stored, notices } = &*self.resolve_once(id, now).await?;
        let abort = |error: &dyn Diagnose| failed_open_abort(name, error);
        let id = match stored {
            Stored::Snapshot(snapshot) => snapshot.id,
            Stored::PointInTime(point) => self.point_in_time.insert(point.clone()).base,
        };

        let repository = &self.repository;
        let cluster = &self.request.cluster;
        let loaded = repository.manifest(cluster, &id).await.map_err(|error| abort(&error))?;
        let manifest = match &self.point_in_time {
            Some(point) => provisional_manifest(loaded.manifest, point),
            None => loaded.manifest,
        };

        // Record the snapshot first, so that the report names it even if its data is corrupt.
        self.observations.snapshot = Some(DrilledSnapshot {
            id,
            point: self.point_in_time.as_ref().map(|point| point.lasting_name().to_string()),
            file: None,
            revision: manifest.revision,
            taken_at: snapshot_taken_at(&manifest),
            cluster_id: manifest.cluster_id,
            db_size: manifest.db_size,
        });

        let finder =
            self.recovery_point_finder(now).with_memory(Memory::from_settings(self.settings));
        let snapshot = if self.point_in_time.is_some() { id.into() } else { name.clone() };
        let opened = match stored {
            Stored::Snapshot(snapshot) => restore::open_stored_snapshot(&finder, snapshot)
                .await
                .map(|opened| opened.with_leading_notices(notices.clone())),
            Stored::PointInTime(_) => {
                restore::open(&finder, Restorable::Snapshot(id)).await.map(|(base, _)| base)
            }
        };
        let opened = opened.map_err(|error| abort(&error))?;
        self.checks.record(
            names::OPENED,
            true,
            format!("access to snapshot {snapshot}"),
            id.to_string(),
        );
        Ok((manifest, opened))
    }

    /// Resolves the snapshot `id`, or else the requested recovery point unless that has been done.
    async fn resolve_once(
        &mut self,
        id: Option<SnapshotId>,
        now: DateTime<Utc>,
    ) -> Result<Arc<ResolvedPoint>, ScenarioAbort> {
        let name = match (id, &self.requested_point) {
            (Some(id), _) => id.into(),
            (None, Some(point)) => return Ok(Arc::clone(point)),
            (None, None) => self.requested_recovery_point(now).await?,
        };
        let point = match self.resolve_recovery_point(&name, now).await {
            Ok(point) => Arc::new(point),
            Err(error @ Error::Setup(SetupError::Repository(_))) => {
                return Err(failed_open_abort(&name, &error));
            }
            Err(error) => return Err(missing_recovery_point_abort(&error)),
        };
        if id.is_none() {
            self.requested_point = Some(Arc::clone(&point));
        }
        Ok(point)
    }

    /// Returns the name of the recovery point to restore, choosing one at random if requested.
    async fn requested_recovery_point(
        &self,
        now: DateTime<Utc>,
    ) -> Result<SnapshotName, ScenarioAbort> {
        let latest = SnapshotName::latest();
        if self.has_defect(Defect::NoSnapshot) {
            return Ok(defects::nonexistent_snapshot_name().unwrap_or(latest));
        }

        let Choice::Random = self.recovery_point_choice else {
            let Choice::Named(name) = &self.recovery_point_choice else { return Ok(latest) };
            return Ok(name.clone());
        };
        if let Some(time) = self
            .random_restorable_time(now)
            .await
            .map_err(|error| missing_recovery_point_abort(&error))?
        {
            return Ok(SnapshotName::at(time));
        }

        let listing = self.repository.list(&self.request.cluster).await;
        let listing = listing.map_err(|error| {
            ScenarioAbort::from_error(names::OPENED, "a list of snapshots", &error)
        })?;

        // Exclude snapshots dated in the future, which a restore would not choose.
        let ids: Vec<_> = listing.ids.iter().filter(|id| id.time() <= now).collect();
        let count = ids.len().max(1) as u64;
        let chosen =
            usize::try_from(self.caller.nonce % count).ok().and_then(|index| ids.get(index));
        Ok(chosen.map_or(latest, |id| (**id).into()))
    }

    /// Aborts if the estimated resources exceed the limits or the capacity of the host.
    fn check_resources(&self, manifest: &Manifest) -> Result<(), ScenarioAbort> {
        let estimate = ResourceEstimate::from_manifest(manifest, self.member_count);
        tracing::info!("{}", estimate.describe());
        let limits = self.request.limits;
        let host = HostResources::measure(&self.sandbox_dir);
        let (limits, host) = inject_resource_defect(self.request.defect, limits, host);
        estimate.check_within_limits(&limits, &host)
    }

    /// Selects the etcd binary for the backup, and records the choice as a check.
    fn choose_etcd_binary(&mut self, manifest: &Manifest) -> Result<EtcdBinary, ScenarioAbort> {
        let saved_minor =
            manifest.source.server_version.as_deref().and_then(|text| text.parse().ok());
        let saved_minor = saved_minor.map(|version: etcdr_schemas::EtcdVersion| version.minor);
        let requested_minor = self.target_version.map(TargetVersion::minor);
        // The data of an untested version is not converted for an older binary.
        let needed_minor = saved_minor.filter(|minor| *minor > TargetVersion::NEWEST.minor());
        let chosen = select_etcd_binary(&self.etcd_binaries, requested_minor, saved_minor)
            .filter(|binary| needed_minor.is_none_or(|minor| binary.version().minor >= minor));

        let expected = match (needed_minor.or(requested_minor), saved_minor) {
            (Some(minor), _) => format!("etcd 3.{minor}"),
            (None, Some(minor)) => {
                format!("an etcd binary, preferably 3.{minor} to match the backup")
            }
            (None, None) => "an etcd binary".to_owned(),
        };
        let Some(binary) = chosen else {
            let versions: Vec<_> =
                self.etcd_binaries.iter().map(|binary| binary.version().to_string()).collect();
            let advice =
                "Use --etcd-bin-dir DIR to specify a directory that contains that version of etcd.";
            let found = format!("only {}", versions.join(", "));
            return Err(ScenarioAbort::inconclusive(names::BINARY, expected, found, advice));
        };

        self.checks.record(names::BINARY, true, expected, binary.version().to_string());
        self.observations.etcd_version = Some(binary.version().to_string());
        Ok(binary.clone())
    }

    /// Reads the leases, users and roles from the backup. For a stored snapshot, this downloads
    /// only a few pages.
    async fn read_saved_leases_and_auth(
        &self,
        manifest: &Manifest,
        written: Option<&WrittenPoint>,
    ) -> Result<Records, ScenarioAbort> {
        self.timer.enter_stage(DrillStage::Checks);
        let fetched = self.fetched_file.as_ref().map(FetchedFile::path);
        if let Some(path) = written.map(WrittenPoint::path).or(fetched) {
            return self
                .run_blocking(move || expected::read_leases_and_auth(LocalFile::open(&path)?))
                .await;
        }

        let image = self.repository.open_image(&manifest.image, &self.identities).await;
        let image = image
            .map_err(|error| {
                ScenarioAbort::from_error(names::OPENED, EXPECTED_READABLE_DATABASE, &error)
            })?
            .random();
        let records = spawn_blocking(move || expected::read_leases_and_auth(image)).await;
        let records = records.map_err(|error| failed_task_abort(&error))?;
        records.map_err(|error| {
            ScenarioAbort::from_error(names::CONTENT, EXPECTED_READABLE_DATABASE, &error)
        })
    }

    fn failed_restore_abort(&self, error: &Error) -> ScenarioAbort {
        ScenarioAbort::from_error(names::CONTENT, EXPECTED_INTACT_SNAPSHOT, error)
    }

    /// Checks that the restored data has the HashKV that was recorded from the live members.
    /// The `verified` snapshot shows whether that hash can be computed from its records.
    async fn check_saved_hash(
        &mut self,
        restored: &RestoredCluster,
        verified: Option<&VerifyReport>,
    ) -> Result<(), ScenarioAbort> {
        let expected = "the HashKV recorded from the live members";
        let mut findings = verified.iter().flat_map(|report| &report.findings);
        if let Some(finding) = findings.find(|finding| finding.code == HASH_NOT_COMPARED.code) {
            self.checks.record_skipped(names::HASH_SAVED, expected, &finding.message);
            return Ok(());
        }
        let Some(saved) = restored.manifest.hash_kv.clone() else {
            let reason = match self.external_repository {
                Some(_) => "external snapshots have no manifest, so no HashKV was recorded",
                None => "the snapshot manifest contains no HashKV",
            };
            self.checks.record_skipped(names::HASH_SAVED, expected, reason);
            return Ok(());
        };

        let recorded = saved.clone();
        let first_member = self.member_names().first().copied().unwrap_or_default();
        let db = database_path(&self.data_dir(first_member));
        let computed = self.run_blocking(move || expected::compute_hash_kv(&db, &recorded)).await?;
        self.checks.record_hashes(names::HASH_SAVED, saved.revision, computed.hash == saved.hash);
        Ok(())
    }

    /// Measures the age of the recovery point that is being restored, and the number of revisions
    /// that the live cluster has written since. Later archived changes do not count, because the
    /// drill does not read them. Only status requests are sent to the live cluster.
    async fn measure_data_loss(&self, manifest: &Manifest) -> Option<DrillRpo> {
        // A random recovery point does not indicate the potential data loss.
        if self.recovery_point_choice == Choice::Random {
            return None;
        }

        let now = (self.caller.clock)();
        let revision = manifest.revision;
        let newest = self.point_in_time.as_ref().filter(|point| point.name == PointName::Now);

        let saved = State::from_manifest(manifest);
        let mut revisions_ahead: Option<i64> = None;
        let mut has_break = false;
        // Without a cluster ID, there is no way to confirm that an endpoint is the same cluster.
        let endpoints = manifest.cluster_id.and_then(|_| self.settings.endpoints().ok());
        for options in endpoints.unwrap_or_default() {
            let status = async { Client::connect(&options).await?.status().await };
            if let Ok(status) = status.await
                && Some(status.cluster_id) == manifest.cluster_id
            {
                let mut live =
                    State::new(manifest.cluster_id, status.revision, Some(status.raft_index));
                live.is_current = status.leader == Some(status.member_id);
                has_break |= relate(&saved, &live).is_break();
                revisions_ahead =
                    revisions_ahead.max(Some(status.revision.0.saturating_sub(revision.0)));
            }
        }
        // Across a break, the difference between two revisions is not a number of writes.
        let revisions_ahead = revisions_ahead.map(|count| count.max(0)).filter(|_| !has_break);

        let backups = Backups {
            secondary: None,
            snapshot_at: snapshot_taken_at(manifest),
            archived_until: newest.and_then(complete_until),
        };
        let is_up_to_date = newest.is_some() && revisions_ahead == Some(0);
        let loss = potential_data_loss([backups], now);
        let age = loss.map(|loss| if is_up_to_date { 0 } else { loss.period.as_secs() });
        Some(DrillRpo { age_seconds: age, revisions_behind: revisions_ahead })
    }

    /// Runs the basic scenario: the whole cluster is lost and is restored from a backup.
    pub(super) async fn run_basic_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let restored = self.restore_with_fallback().await?;
        self.boot_and_check_cluster(&restored).await
    }

    /// Starts the restored cluster, runs all checks, and stops the cluster.
    pub(super) async fn boot_and_check_cluster(
        &mut self,
        restored: &RestoredCluster,
    ) -> Result<(), ScenarioAbort> {
        if self.has_defect(Defect::TimeLimit) {
            let boot = timeout(INJECTED_TIME_LIMIT, self.boot_cluster(restored)).await;
            return boot.map_err(|_| time_limit_abort(INJECTED_TIME_LIMIT))?.map(drop);
        }

        let started_at = Instant::now();
        let cluster = self.boot_cluster(restored).await?;
        let live = self.run_checks(restored, cluster, started_at).await?;
        // Members that do not stop in time are killed.
        let _ = live.cluster.stop().await;
        Ok(())
    }
}

fn failed_open_abort(name: &SnapshotName, error: &dyn Diagnose) -> ScenarioAbort {
    match error.exit_code() {
        ExitCode::Damaged => {
            ScenarioAbort::from_error(names::CONTENT, EXPECTED_INTACT_SNAPSHOT, error)
        }
        _ => ScenarioAbort::from_error(names::OPENED, format!("access to snapshot {name}"), error),
    }
}

/// Returns the time at which the snapshot was taken, or `None` for an import with an unknown time.
fn snapshot_taken_at(manifest: &Manifest) -> Option<DateTime<Utc>> {
    match manifest.kind {
        ImageKind::Full => Some(manifest.started_at),
        ImageKind::Imported => manifest.taken_at,
    }
}

/// Turns the warning about an untested version into a note, because the drill is that test.
fn lower_untested_version(warning: Notice) -> Notice {
    if warning.is(NoticeKind::RestoreUntestedVersion) {
        NoticeKind::EtcdUntestedVersion.with(warning.text)
    } else {
        warning
    }
}

/// Selects the newest binary of `requested_minor`. If no version was requested, prefers
/// `saved_minor`, then the next newer minor version, and then the newest binary.
fn select_etcd_binary(
    binaries: &[EtcdBinary],
    requested_minor: Option<u16>,
    saved_minor: Option<u16>,
) -> Option<&EtcdBinary> {
    let version = |binary: &&EtcdBinary| binary.version();
    let with_minor =
        |minor: u16| binaries.iter().filter(move |binary| binary.version().minor == minor);
    if let Some(minor) = requested_minor {
        return with_minor(minor).max_by_key(version);
    }

    let next_newer_minor = || {
        let minors = binaries.iter().map(|binary| binary.version().minor);
        minors.filter(|minor| Some(*minor) > saved_minor).min()
    };
    let minor = saved_minor
        .filter(|minor| with_minor(*minor).next().is_some())
        .or_else(|| next_newer_minor().filter(|_| saved_minor.is_some()));
    minor
        .and_then(|minor| with_minor(minor).max_by_key(version))
        .or_else(|| binaries.iter().max_by_key(version))
}

/// Creates the abort for a scenario that exceeded its time limit.
pub(super) fn time_limit_abort(limit: std::time::Duration) -> ScenarioAbort {
    let expected = format!("completion within {} s", limit.as_secs());
    let advice = "Increase --max-time.";
    ScenarioAbort::inconclusive(names::TIME, expected, "time limit exceeded", advice)
}

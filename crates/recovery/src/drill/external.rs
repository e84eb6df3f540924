//! Downloads an external snapshot into the sandbox and opens it for a drill.
//!
//! An external snapshot has no manifest, so the equivalent metadata is read from the file.

use std::path::Path;

use etcdr_backup::Error as BackupError;
use etcdr_backup::lookup::files::{
    ClusterFiles, FetchedFile, Fetcher, FileFetchBudget, FileRepository, FoundFile, FreshnessCheck,
    MAX_COMPARISON_TOTAL_BYTES, MAX_FILES, MAX_RECENT_FILES, configured_target_age,
};
use etcdr_backup::save::import;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::buckets;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::stream::{FileFormat, RestoreSource};
use etcdr_schemas::manifest::{Codec, Image, Manifest};
use etcdr_schemas::report::{DrillScenario, DrillStage, DrilledSnapshot};
use etcdr_schemas::{Notice, NoticeKind, SnapshotId};

use super::abort::{AbortCause, ScenarioAbort};
use super::estimate::{HostResources, ResourceEstimate};
use super::names;
use super::request::{Choice, DrillRequest};
use super::runner::ScenarioRunner;
use crate::Error;
use crate::restore::{self, OpenedSource};

const EXPECTED_READABLE_FILE: &str = "a readable snapshot file";
const EXPECTED_FRESH_DATA: &str = "current cluster data in the latest file";
const EXPECTED_COMPLETE_FILE: &str = "a complete snapshot";

/// Rejects the options and scenarios that only work with etcdr's own repositories.
pub(super) fn reject_unsupported_options(request: &DrillRequest) -> Result<(), Error> {
    use DrillScenario::{CorruptLatest, LostConfig, LostKey, StoreLoss};
    if request.defect.is_some() {
        return Err(Error::Backup(BackupError::NeedsManifest("--break".to_owned())));
    }

    let unsupported = [CorruptLatest, LostConfig, LostKey, StoreLoss];
    match request.scenarios.iter().find(|scenario| unsupported.contains(scenario)) {
        Some(scenario) => Err(Error::Backup(BackupError::NeedsManifest(format!(
            "scenario {}",
            serde_json::json!(scenario)
        )))),
        None => Ok(()),
    }
}

impl ScenarioRunner<'_> {
    /// Downloads and opens the external snapshot `id`, or the requested one if `id` is `None`.
    pub(super) async fn open_external_snapshot(
        &mut self,
        repository: &FileRepository,
        id: Option<SnapshotId>,
    ) -> Result<(Manifest, OpenedSource), ScenarioAbort> {
        let is_latest =
            id.is_none() && self.recovery_point_choice == Choice::Named(SnapshotName::latest());
        let cluster_files = repository.examine_files(
            &self.request.cluster,
            if is_latest { MAX_RECENT_FILES } else { MAX_FILES },
        );
        let mut cluster_files = cluster_files.await.map_err(file_open_abort)?;
        let name = self.requested_file_name(&cluster_files, id);

        let facts = &cluster_files.find(&name).map_err(file_open_abort)?.facts;
        if facts.reason.is_none() {
            let size = facts.db_size.unwrap_or(facts.size);
            let estimate = ResourceEstimate::from_db_size(size, size, self.member_count);
            estimate.check_within_limits(
                &self.request.limits,
                &HostResources::measure(&self.sandbox_dir),
            )?;
        }

        self.timer.enter_stage(DrillStage::Fetch);
        let settings = self.settings;
        let scratch_dir = self.sandbox_dir.clone();
        let caller = self.caller;
        let fetcher =
            Fetcher { repository, settings, scratch: &scratch_dir, progress: &caller.progress };
        let fetched = fetcher.resolve_and_fetch(&mut cluster_files, &name).await;
        // Record the file even if it is corrupt, so that the report names it.
        self.observations.snapshot = cluster_files.find(&name).ok().map(to_drilled_snapshot);
        let fetched = fetched.map_err(file_open_abort)?;
        let opened = restore::open_fetched(&fetched, false).await;
        let opened = opened.map_err(|error| {
            ScenarioAbort::from_error(names::CONTENT, EXPECTED_COMPLETE_FILE, &error)
        })?;

        let mut manifest = self.build_manifest(&fetched.file, opened.source());
        let path = fetched.path();
        let version = tokio::task::spawn_blocking(move || read_cluster_version(&path)).await;
        manifest.source.server_version = version.ok().flatten();

        let Manifest { id, revision, db_size, .. } = manifest;
        let listed = to_drilled_snapshot(&fetched.file);
        self.observations.snapshot = Some(DrilledSnapshot { id, revision, db_size, ..listed });
        self.observations.warnings.extend(fetched.notices.clone());
        self.observations
            .warnings
            .extend(repository.notices.iter().cloned().map(Notice::into_warning));
        self.checks.record(names::OPENED, true, EXPECTED_READABLE_FILE, fetched.file.describe());
        self.check_file_freshness(fetcher, &cluster_files, &fetched, is_latest).await;
        self.fetched_file = Some(fetched);
        Ok((manifest, opened))
    }

    /// Warns if the choice of file is uncertain and, for `latest`, if the backups are stale.
    async fn check_file_freshness(
        &mut self,
        fetcher: Fetcher<'_>,
        cluster_files: &ClusterFiles,
        fetched: &FetchedFile,
        is_latest: bool,
    ) {
        self.timer.enter_stage(DrillStage::Checks);
        let mut notices = fetched.notices.clone();
        notices.retain(|notice| notice.is(NoticeKind::ExternalTimeConflict));

        if is_latest {
            let now = (self.caller.clock)();
            let max_age = configured_target_age(self.settings);
            let mut check = FreshnessCheck::new(fetcher, cluster_files);
            check.cache.insert(fetched).await;
            let mut staleness = check
                .run(cluster_files, max_age, &FileFetchBudget::new(1, MAX_COMPARISON_TOTAL_BYTES))
                .await;
            staleness.extend(cluster_files.outdated_snapshot_note(max_age, now));
            self.observations.warnings.extend(staleness.clone());
            notices.extend(staleness);
            // A file that is still being written is expected; a failed or unreadable one is not.
            notices
                .extend(cluster_files.skipped_notices(now).into_iter().filter(Notice::is_warning));
        }

        for notice in notices {
            if notice.is_warning() {
                self.checks.record_warning(
                    names::FRESH,
                    EXPECTED_FRESH_DATA,
                    notice.text.to_string(),
                );
            } else {
                self.checks.record_skipped(
                    names::FRESH,
                    EXPECTED_FRESH_DATA,
                    &notice.text.to_string(),
                );
            }
        }
    }

    /// Returns the name that selects `id` or else the requested file, choosing one at random if
    /// requested.
    fn requested_file_name(
        &self,
        cluster_files: &ClusterFiles,
        id: Option<SnapshotId>,
    ) -> SnapshotName {
        let id = match (&self.recovery_point_choice, id) {
            (Choice::Named(name), None) => return name.clone(),
            (Choice::Random, None) => {
                let index = self.caller.nonce % cluster_files.complete().count().max(1) as u64;
                cluster_files
                    .complete()
                    .nth(index.try_into().unwrap_or(0))
                    .map(|file| file.facts.id)
            }
            (_, id) => id,
        };
        id.map_or(SnapshotName::latest(), SnapshotName::from)
    }

    /// Builds the manifest that importing the file would write. The unpacked file serves as the
    /// snapshot data.
    fn build_manifest(&self, file: &FoundFile, source: &RestoreSource) -> Manifest {
        let file = &file.facts;
        let facts = &source.facts;
        let image = Image {
            key: file.name.clone(),
            plain_size: facts.db_size,
            plain_sha256: Some(source.sha256),
            stored_size: facts.db_size,
            stored_sha256: source.sha256,
            codec: Codec::default(),
            chunk_list: None,
        };
        let id = SnapshotId::new(file.id.time(), facts.revision, file.id.nonce());
        let cluster = self.request.cluster.clone();
        let manifest = import::build_manifest(id, cluster, file.name.clone(), facts, image);
        Manifest { taken_at: file.taken_at, ..manifest }
    }

    /// Records the content check, which is skipped for a raw database because it has no checksum.
    pub(super) fn record_checksum_check(&mut self, form: FileFormat) {
        const EXPECTED_CHECKSUM: &str = "data that matches etcd's checksum at the end of the file";
        match form {
            FileFormat::Snapshot => {
                self.checks.record_comparison(names::CONTENT, EXPECTED_CHECKSUM, EXPECTED_CHECKSUM);
            }
            FileFormat::RawDatabase => {
                let reason = "the file has no checksum, so a modified value would go undetected";
                self.checks.record_skipped(names::CONTENT, EXPECTED_CHECKSUM, reason);
            }
        }
    }

    /// Returns the ID of the external snapshot that precedes `id`.
    pub(super) async fn previous_external_snapshot(
        &self,
        repository: &FileRepository,
        id: &SnapshotId,
    ) -> Result<Option<SnapshotId>, ScenarioAbort> {
        let cluster_files = repository
            .examine_files(&self.request.cluster, MAX_FILES)
            .await
            .map_err(file_open_abort)?;
        Ok(cluster_files.before(id).map(|file| file.facts.id))
    }
}

/// Converts an error from opening a file into an abort. Corruption fails the content check.
fn file_open_abort(error: etcdr_backup::Error) -> ScenarioAbort {
    match ScenarioAbort::from_error(names::OPENED, EXPECTED_READABLE_FILE, &error) {
        abort if abort.cause == AbortCause::Backup => {
            ScenarioAbort::from_error(names::CONTENT, EXPECTED_COMPLETE_FILE, &error)
        }
        abort => abort,
    }
}

fn to_drilled_snapshot(FoundFile { facts, .. }: &FoundFile) -> DrilledSnapshot {
    DrilledSnapshot {
        id: facts.id,
        point: None,
        file: Some(facts.name.clone()),
        revision: facts.id.revision(),
        taken_at: facts.taken_at,
        cluster_id: None,
        db_size: facts.db_size.unwrap_or(facts.size),
    }
}

/// Reads the cluster version, such as `3.5.0`, from a database. Returns `None` for 3.0, the
/// placeholder that etcd uses until the members agree on a version.
fn read_cluster_version(path: &Path) -> Option<String> {
    let db = Db::open(LocalFile::open(path).ok()?).ok()?;
    let bucket = db.bucket(buckets::CLUSTER).ok()??;
    let version = db.get(&bucket, buckets::cluster::VERSION).ok()??;
    String::from_utf8(version).ok().filter(|version| !version.starts_with("3.0."))
}

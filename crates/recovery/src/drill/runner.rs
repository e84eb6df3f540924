//! Defines the state of a running scenario and the helpers that all scenarios share. The sibling
//! modules add the steps as methods.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_backup::archive::FoundPoint;
use etcdr_backup::lookup::Stored;
use etcdr_backup::lookup::files::{FetchedFile, FileRepository};
use etcdr_backup::save::host_files::needs::Need;
use etcdr_node::{EtcdBinary, socket_peer_url};
use etcdr_repository::{Identities, Repository, SnapshotName};
use etcdr_restore_engine::check::Records;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Target};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{DrillRpo, DrilledSnapshot, RestoreReceipt};
use etcdr_schemas::{Notice, Progress, TargetVersion};
use etcdr_setup::settings::Settings;
use tokio::task::spawn_blocking;

use super::abort::ScenarioAbort;
use super::checklist::DrillCheckResults;
use super::defects::Defect;
use super::expected::KeyCounts;
use super::names;
use super::request::{Caller, Choice, DrillRequest};
use super::steps::StageTimer;

/// A recovery point in the repository, with the notices about its choice.
pub(super) struct ResolvedPoint {
    pub(super) name: SnapshotName,
    pub(super) stored: Stored<FoundPoint>,
    pub(super) notices: Vec<Notice>,
}

/// The names of the restored members, in order.
pub(super) const MEMBER_NAMES: [&str; 3] = ["a", "b", "c"];

/// The inputs of a running scenario and the results that it has collected so far.
pub(super) struct ScenarioRunner<'a> {
    pub(super) settings: &'a Settings,
    pub(super) request: &'a DrillRequest,
    pub(super) caller: &'a Caller,
    pub(super) repository: Repository,
    /// The source of external snapshots, if the drill tests those. `repository` then has no
    /// snapshots.
    pub(super) external_repository: Option<&'a FileRepository>,
    /// The most recently opened external snapshot.
    pub(super) fetched_file: Option<FetchedFile>,
    pub(super) identities: Identities,
    /// The directory that holds the data directories and temporary files.
    pub(super) sandbox_dir: PathBuf,
    /// The recovery point to restore.
    pub(super) recovery_point_choice: Choice,
    /// What that choice has resolved to. A new snapshot must not change it during a scenario.
    pub(super) requested_point: Option<Arc<ResolvedPoint>>,
    /// The most recently opened point in time, or `None` if a snapshot was opened.
    pub(super) point_in_time: Option<FoundPoint>,
    /// The number of members in the restored cluster.
    pub(super) member_count: u32,
    /// The etcd minor version to restore for, or `None` to choose one based on the backup.
    pub(super) target_version: Option<TargetVersion>,
    /// All available etcd binaries.
    pub(super) etcd_binaries: Vec<EtcdBinary>,
    pub(super) timer: StageTimer,
    pub(super) checks: DrillCheckResults,
    pub(super) observations: ScenarioObservations,
}

/// The information that a scenario reports in addition to its check results.
#[derive(Debug, Clone, Default)]
pub(super) struct ScenarioObservations {
    pub(super) snapshot: Option<DrilledSnapshot>,
    pub(super) etcd_version: Option<String>,
    pub(super) rpo: Option<DrillRpo>,
    /// The commands that an operator would run to perform the same recovery.
    pub(super) recovery_commands: Vec<String>,
    /// The warnings that `restore` would print, and the notices of the drill itself.
    pub(super) warnings: Vec<Notice>,
}

/// The restored data directories before etcd starts, and their expected contents.
#[derive(Debug, Clone)]
pub(super) struct RestoredCluster {
    pub(super) manifest: Manifest,
    pub(super) receipt: RestoreReceipt,
    /// The leases, users and roles in the backup.
    pub(super) leases_and_auth: Records,
    pub(super) key_counts: KeyCounts,
    /// The number of undecodable Kubernetes values. `None` if the check is disabled or the backup
    /// has no Kubernetes objects.
    pub(super) undecodable_values: Option<u64>,
    pub(super) needed_files: NeededFiles,
    pub(super) etcd_binary: EtcdBinary,
}

/// The files that the restored data needs, and the result of the search for them.
#[derive(Debug, Clone, Default)]
pub(super) struct NeededFiles {
    pub(super) needs: Vec<Need>,
    pub(super) missing: Vec<Need>,
    /// The encryption keys that may be among the files, but that no value confirms.
    pub(super) unchecked: Vec<Need>,
    /// `false` if none of the searched snapshots has host files.
    pub(super) has_host_files: bool,
    /// The reason why the search is incomplete.
    pub(super) error: Option<String>,
}

impl ScenarioRunner<'_> {
    /// Returns `true` if the request injects `defect`.
    pub(super) fn has_defect(&self, defect: Defect) -> bool {
        self.request.defect == Some(defect)
    }

    pub(super) fn member_names(&self) -> &'static [&'static str] {
        MEMBER_NAMES.get(..self.member_count as usize).unwrap_or(&MEMBER_NAMES)
    }

    pub(super) fn progress(&self) -> &Arc<dyn Progress> {
        &self.caller.progress
    }

    pub(super) fn data_dir(&self, member: &str) -> PathBuf {
        self.sandbox_dir.join(member)
    }

    /// Runs `work` on a blocking thread, and reports its errors as a failure to read the database.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> etcdr_restore_engine::Result<T> + Send + 'static,
    ) -> Result<T, ScenarioAbort> {
        let result = spawn_blocking(work).await.map_err(|error| failed_task_abort(&error))?;
        result.map_err(|error| {
            ScenarioAbort::from_error(names::CONTENT, EXPECTED_READABLE_DATABASE, &error)
        })
    }

    /// Returns the options that `etcdr restore --all-members DIR` uses by default.
    pub(super) fn restore_options(
        &self,
        manifest: &Manifest,
    ) -> Result<RestoreOptions, ScenarioAbort> {
        let urls: Vec<_> = self
            .member_names()
            .iter()
            .map(|name| format!("{name}={}", socket_peer_url(name)))
            .collect();
        let cluster = InitialCluster::parse(&urls.join(","));

        let target = |name: &&str| Target {
            name: (*name).to_owned(),
            data_dir: self.data_dir(name),
            wal_dir: None,
            advertise: None,
        };
        let options = RestoreOptions::new(
            format!("etcdr restore {}", manifest.id),
            cluster.map_err(|error| {
                ScenarioAbort::from_error(names::CONTENT, EXPECTED_INTACT_SNAPSHOT, &error)
            })?,
            format!("etcdr-drill-{:016x}", self.caller.nonce),
            self.member_names().iter().map(target).collect(),
            (self.caller.clock)(),
        );

        let bump =
            if self.has_defect(Defect::RevisionNotRaised) { Bump::None } else { options.bump };
        Ok(RestoreOptions { target_version: self.target_version, bump, ..options })
    }
}

/// Returns the path of the database in a data directory.
pub(super) fn database_path(data_dir: &Path) -> PathBuf {
    data_dir.join(etcdr_platform::layout::DATABASE)
}

/// Creates the abort for a blocking task that panicked or was canceled.
pub(super) fn failed_task_abort(error: &tokio::task::JoinError) -> ScenarioAbort {
    let advice = "Run the drill again with ETCDR_LOG=debug for details.";
    ScenarioAbort::inconclusive(
        names::CONTENT,
        EXPECTED_READABLE_DATABASE,
        format!("a worker thread failed: {error}"),
        advice,
    )
}

/// The `expected` text of a check that fails on corrupt snapshot data.
pub(super) const EXPECTED_INTACT_SNAPSHOT: &str = "intact snapshot data";

/// The `expected` text of a check that fails on an unreadable database.
pub(super) const EXPECTED_READABLE_DATABASE: &str = "a readable database";

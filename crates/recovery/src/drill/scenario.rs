//! Runs one scenario, from creating its sandbox to tearing it down.

use std::path::Path;

use etcdr_backup::lookup::files::FileRepository;
use etcdr_node::EtcdBinary;
use etcdr_platform::detect::own_data_dir;
use etcdr_platform::observed::find_copyable_etcd;
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::report::DrillScenario;
use etcdr_schemas::{Message, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::download_cache::{DATABASES_PER_RESTORE, with_cache};
use tokio::time::timeout;

use super::abort::ScenarioAbort;
use super::checklist::DrillCheckResults;
use super::defects::Defect;
use super::names;
use super::outcome::RawScenarioResults;
use super::request::{Caller, Choice, DrillRequest};
use super::restoration::time_limit_abort;
use super::runner::{ScenarioObservations, ScenarioRunner};
use super::sandbox::Sandbox;
use super::steps::StageTimer;

/// The inputs that all scenarios of a drill share.
#[derive(Clone, Copy)]
pub(super) struct DrillContext<'a> {
    pub(super) settings: &'a Settings,
    pub(super) request: &'a DrillRequest,
    pub(super) caller: &'a Caller,
    pub(super) repository: &'a Repository,
    /// The source of external snapshots, if the drill tests those. `repository` then has no
    /// snapshots.
    pub(super) external_snapshots: Option<&'a FileRepository>,
}

/// Runs one scenario in a new sandbox called `name`. The members and the sandbox are cleaned up
/// when the future completes or is dropped.
pub(super) async fn run(
    context: DrillContext<'_>,
    scenario: DrillScenario,
    name: &str,
) -> RawScenarioResults {
    let mut record = RawScenarioResults::new(scenario, context.request.members);
    let mut sandbox = match create_sandbox(context.request, name) {
        Ok(sandbox) => sandbox,
        Err(abort) => return RawScenarioResults { abort: Some(abort), ..record },
    };
    let mut runner = match create_runner(context, &sandbox, &record.timer).await {
        Ok(runner) => runner,
        Err(abort) => return RawScenarioResults { abort: Some(abort), ..record },
    };

    let limit = context.request.limits.time;
    let outcome = timeout(limit, runner.run_scenario(scenario)).await;
    record.abort = outcome.unwrap_or_else(|_| Err(time_limit_abort(limit))).err();
    record.member_count = runner.member_count;
    record.checks = runner.checks;
    record.observations = runner.observations;

    if context.request.keep {
        sandbox.keep();
        record.kept_sandbox = Some(sandbox.path().to_owned());
    }
    record
}

fn create_sandbox(request: &DrillRequest, name: &str) -> Result<Sandbox, ScenarioAbort> {
    match request.defect {
        Some(Defect::NoSandbox) => Sandbox::create(Path::new("/proc/etcdr"), name),
        _ => Sandbox::create(&request.sandbox, name),
    }
}

async fn create_runner<'a>(
    DrillContext { settings, request, caller, repository, external_snapshots: files }: DrillContext<
        'a,
    >,
    sandbox: &Sandbox,
    timer: &StageTimer,
) -> Result<ScenarioRunner<'a>, ScenarioAbort> {
    let identities = settings.identities();
    let member_count =
        request.defect.and_then(Defect::required_member_count).unwrap_or(request.members);
    let databases = DATABASES_PER_RESTORE * (u64::from(member_count) + 1);
    let mut runner = ScenarioRunner {
        settings,
        request,
        caller,
        repository: with_cache(repository, sandbox.path(), databases),
        identities: identities.map_err(|error| {
            ScenarioAbort::from_error(names::OPENED, "a usable decryption key", &error)
        })?,
        sandbox_dir: sandbox.path().to_owned(),
        recovery_point_choice: request.snapshot.clone(),
        requested_point: None,
        point_in_time: None,
        external_repository: files,
        fetched_file: None,
        member_count,
        target_version: request.etcd.minor,
        etcd_binaries: match locate_etcd_binaries(request, sandbox.path()).await {
            Ok(binaries) => binaries,
            Err(abort) => return Err(name_saved_version(abort, repository, request).await),
        },
        timer: timer.clone(),
        checks: DrillCheckResults::default(),
        observations: ScenarioObservations::default(),
    };

    let sandbox_dir = sandbox.path().display().to_string();
    runner.checks.record(names::SANDBOX, true, "a private directory", sandbox_dir);
    Ok(runner)
}

/// Adds the version that saved the newest snapshot to the `abort` for a missing binary, and the
/// command that copies this host's own etcd, if a drill can run that.
async fn name_saved_version(
    abort: ScenarioAbort,
    repository: &Repository,
    request: &DrillRequest,
) -> ScenarioAbort {
    const COPY: &str = "/usr/local/bin/etcd";

    let read = async {
        let newest = repository.list(&request.cluster).await.ok()?.ids.into_iter().max()?;
        Some(repository.manifest(&request.cluster, &newest).await.ok()?.manifest)
    };
    let Some(snapshot) = read.await else { return abort };
    let Some(version) = &snapshot.source.server_version else { return abort };
    let expected = format!("etcd {version}, as in the newest snapshot");

    let is_wanted = request.etcd.dirs.is_empty()
        && request.defect.is_none()
        && Path::new(COPY).symlink_metadata().is_err();
    let data_dir = own_data_dir();
    let executable = Box::pin(find_copyable_etcd(&snapshot, data_dir.as_deref())).await;
    let Some(executable) = executable.filter(|_| is_wanted) else {
        return ScenarioAbort { expected, ..abort };
    };
    let command = Message::code(format!("install -m 755 {} {COPY}", executable.display()));
    let advice = message!["Copy the etcd of this host's member: ", command];
    ScenarioAbort { expected, advice, ..abort }
}

/// Finds the etcd binaries. [`Defect::NoEtcd`] searches `empty_dir` instead, so that the search
/// fails.
async fn locate_etcd_binaries(
    request: &DrillRequest,
    empty_dir: &Path,
) -> Result<Vec<EtcdBinary>, ScenarioAbort> {
    let abort = |error: etcdr_node::Error| {
        ScenarioAbort::from_error(names::BINARY, "an etcd binary", &error)
    };
    if request.defect == Some(Defect::NoEtcd) {
        return EtcdBinary::locate_all(empty_dir).await.map_err(abort);
    }
    request.etcd.locate_binaries().await.map_err(abort)
}

impl ScenarioRunner<'_> {
    async fn run_scenario(&mut self, scenario: DrillScenario) -> Result<(), ScenarioAbort> {
        // External snapshots have no archive, and a replay may not read the byte that is corrupted.
        let needs_snapshot =
            self.external_repository.is_some() || scenario == DrillScenario::CorruptLatest;
        if let Choice::Named(name) = &mut self.recovery_point_choice
            && needs_snapshot
            && name.is_now()
        {
            *name = name.cluster_id().map_or_else(SnapshotName::latest, SnapshotName::latest_of);
        }

        match scenario {
            DrillScenario::Latest => self.run_basic_scenario().await,
            DrillScenario::RandomSecond => {
                self.recovery_point_choice = Choice::Random;
                self.run_basic_scenario().await
            }
            DrillScenario::MemberLoss => self.run_member_loss_scenario().await,
            DrillScenario::QuorumLoss => self.run_quorum_loss_scenario().await,
            DrillScenario::OldVersion => self.run_old_version_scenario().await,
            DrillScenario::NewVersion => self.run_new_version_scenario().await,
            DrillScenario::CorruptLatest => self.run_corrupt_latest_scenario().await,
            DrillScenario::LostKey => self.run_lost_key_scenario().await,
            DrillScenario::LostConfig => self.run_lost_config_scenario().await,
            DrillScenario::StoreLoss => self.run_repository_loss_scenario().await,
        }
    }
}

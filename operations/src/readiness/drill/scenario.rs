//! One scenario from its sandbox to its end, whatever that is.

use std::path::Path;

use etcdr_node::EtcdBinary;
use etcdr_repository::Repository;
use etcdr_schemas::report::DrillScenario;
use tokio::time::timeout;

use super::abort::Abort;
use super::checklist::Checklist;
use super::defects::Defect;
use super::names;
use super::outcome::Ended;
use super::rehearsal::{Observations, Rehearsal};
use super::request::{Caller, Choice, DrillRequest};
use super::restored::too_late;
use super::sandbox::Sandbox;
use super::steps::Steps;
use crate::setup::settings::Settings;
use crate::snapshots::files::FileRepository;

/// What all scenarios of a drill work with.
#[derive(Clone, Copy)]
pub(super) struct Common<'a> {
    pub(super) settings: &'a Settings,
    pub(super) request: &'a DrillRequest,
    pub(super) caller: &'a Caller,
    pub(super) repository: &'a Repository,
    /// What is drilled, where that is other programs' files: then `repository` has no snapshots.
    pub(super) files: Option<&'a FileRepository>,
}

/// Carries out one scenario. `name` is that of its sandbox. Everything is torn down when it
/// returns, and when it is dropped.
pub(super) async fn carry_out(common: Common<'_>, scenario: DrillScenario, name: &str) -> Ended {
    let mut ended = Ended::new(scenario, common.request.members);
    let mut sandbox = match make_sandbox(common.request, name) {
        Ok(sandbox) => sandbox,
        Err(abort) => return Ended { abort: Some(abort), ..ended },
    };
    let mut rehearsal = match begin(common, &sandbox, &ended.steps).await {
        Ok(rehearsal) => rehearsal,
        Err(abort) => return Ended { abort: Some(abort), ..ended },
    };
    let limit = common.request.limits.time;
    let outcome = timeout(limit, rehearsal.play(scenario)).await;
    ended.abort = outcome.unwrap_or_else(|_| Err(too_late(limit))).err();
    ended.members = rehearsal.members;
    (ended.checks, ended.seen) = (rehearsal.checks, rehearsal.seen);
    if common.request.keep {
        sandbox.keep();
        ended.kept = Some(sandbox.path().to_owned());
    }
    ended
}

fn make_sandbox(request: &DrillRequest, name: &str) -> Result<Sandbox, Abort> {
    match request.defect {
        Some(Defect::NoSandbox) => Sandbox::make(Path::new("/proc/etcdr"), name),
        _ => Sandbox::make(&request.sandbox, name),
    }
}

async fn begin<'a>(
    Common { settings, request, caller, repository, files }: Common<'a>,
    sandbox: &Sandbox,
    steps: &Steps,
) -> Result<Rehearsal<'a>, Abort> {
    let identities = settings.identities();
    let mut rehearsal = Rehearsal {
        settings,
        request,
        caller,
        repository: repository.clone(),
        identities: identities
            .map_err(|e| Abort::of(names::OPENED, "a usable decryption key", &e))?,
        place: sandbox.path().to_owned(),
        choice: request.snapshot.clone(),
        moment: None,
        files,
        fetched: None,
        members: request.defect.and_then(Defect::members).unwrap_or(request.members),
        minor: request.etcd.minor,
        binaries: binaries(request, sandbox.path()).await?,
        steps: steps.clone(),
        checks: Checklist::default(),
        seen: Observations::default(),
    };
    let place = sandbox.path().display().to_string();
    rehearsal.checks.holds(names::SANDBOX, true, "a private directory", place);
    Ok(rehearsal)
}

async fn binaries(request: &DrillRequest, empty: &Path) -> Result<Vec<EtcdBinary>, Abort> {
    let abort = |error: etcdr_node::Error| Abort::of(names::BINARY, "an etcd binary", &error);
    if request.defect == Some(Defect::NoEtcd) {
        return EtcdBinary::locate_all(empty).await.map_err(abort);
    }
    request.etcd.locate().await.map_err(abort)
}

impl Rehearsal<'_> {
    async fn play(&mut self, scenario: DrillScenario) -> Result<(), Abort> {
        match scenario {
            DrillScenario::Latest => self.latest().await,
            DrillScenario::RandomSecond => {
                self.choice = Choice::Random;
                self.latest().await
            }
            DrillScenario::MemberLoss => self.member_loss().await,
            DrillScenario::QuorumLoss => self.quorum_loss().await,
            DrillScenario::OldVersion => self.old_version().await,
            DrillScenario::NewVersion => self.new_version().await,
            DrillScenario::CorruptLatest => self.corrupt_latest().await,
            DrillScenario::LostKey => self.lost_key().await,
            DrillScenario::LostConfig => self.lost_config().await,
            DrillScenario::StoreLoss => self.store_loss().await,
        }
    }
}

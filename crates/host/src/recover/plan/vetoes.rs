//! Finds the reasons to refuse a task that the facts already show, without side effects.

use etcdr_platform::health::MIN_FREE_BYTES;
use etcdr_platform::member::LocalMember;
use etcdr_platform::relocation::MoveObstacle;

use super::RecoveryTask;
use super::target::ExpectedCluster;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::assessment::faults::{Fault, find_blockers};
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::request::{JoinOptions, Request};

/// A reason to refuse a task.
#[derive(Debug)]
pub(crate) struct Veto {
    pub(crate) error: Error,
    /// The fault whose repair lifts the veto, if there is one.
    pub(crate) fault: Option<Fault>,
}

impl Veto {
    pub(crate) fn new(error: impl Into<Error>) -> Self {
        Self { error: error.into(), fault: None }
    }

    fn lifted_by(self, fault: Option<Fault>) -> Self {
        Self { fault, ..self }
    }
}

/// Returns every reason to refuse `task`, in the order to report them.
pub(crate) fn find_vetoes(
    request: &Request,
    facts: &RecoveryFacts,
    task: &RecoveryTask,
) -> Vec<Veto> {
    if matches!(task, RecoveryTask::Restore(sources) if sources.is_empty()) {
        return vec![Veto::new(no_source_error(facts))];
    }
    if let Some(obstacle) = find_breach_of_rehearsal(request, facts, task) {
        return vec![Veto::new(obstacle)];
    }
    let Some(host) = &facts.member else { return Vec::new() };
    let health = &facts.host_health;
    let starts_anew = task.would_replace_data(facts) || *task == RecoveryTask::MoveMember;
    let is_resumed = matches!(task, RecoveryTask::ResumeInterrupted(_));

    let mut vetoes = Vec::new();
    if let Some(copy) = health.duplicate_manifests.first()
        && (starts_anew || is_resumed || *task == RecoveryTask::StopPods)
    {
        let fault = health.rival_definition.clone().map(Fault::CannotStart);
        vetoes.push(Veto::new(RecoverError::DuplicateManifest(copy.clone())).lifted_by(fault));
    }
    if !starts_anew {
        if is_resumed && let Some(veto) = settings_veto(facts, host) {
            vetoes.push(veto);
        }
        return vetoes;
    }

    vetoes.extend(host_vetoes(facts, host));
    let needs_peers = task.join().is_some() || *task == RecoveryTask::MoveMember;
    for fault in find_blockers(facts, needs_peers) {
        vetoes.push(
            Veto::new(RecoverError::EtcdCannotServe(fault.describe())).lifted_by(Some(fault)),
        );
    }
    if let Some((url, options)) = task.join()
        && let Err(error) = check_join(request, facts, host, (url, options))
    {
        vetoes.push(Veto::new(error));
    }
    vetoes
}

/// Returns an obstacle if the task would mix a rehearsal with production.
fn find_breach_of_rehearsal(
    request: &Request,
    facts: &RecoveryFacts,
    task: &RecoveryTask,
) -> Option<MoveObstacle> {
    if request.rehearsal && !facts.is_rehearsal() {
        let advice = "Run the command without --restore, --dry-run and --yes to see why.";
        return Some(MoveObstacle::new("this machine is not ready for a rehearsal", advice));
    }
    let is_part_of_it = *task == RecoveryTask::UndoMove
        || facts.is_rehearsing()
            && matches!(task, RecoveryTask::Restore(_) | RecoveryTask::ResumeInterrupted(_));
    if facts.is_rehearsal() && !is_part_of_it {
        let advice = "Remove it first, with `etcdr recover --undo --yes`.";
        return Some(MoveObstacle::new("this machine has a rehearsal", advice));
    }
    None
}

/// Returns the vetoes for missing files, an impossible move, unusable settings and a full disk.
fn host_vetoes(facts: &RecoveryFacts, host: &LocalMember) -> Vec<Veto> {
    let health = &facts.host_health;
    let mut vetoes = Vec::new();
    if let Some(file) = health.missing_files.first() {
        vetoes.push(Veto::new(Error::MissingFile(file.clone())));
    }
    if let Some(obstacle) = &facts.move_obstacle {
        vetoes.push(Veto::new(obstacle.clone()));
    }
    if let Some(address) = health.lost_address {
        vetoes.push(Veto::new(RecoverError::AddressLost(address)));
    }
    if let Some(veto) = settings_veto(facts, host) {
        vetoes.push(veto);
    }
    if health.is_disk_full()
        && let Some(free) = health.free_disk_bytes
    {
        let error = Error::NoRoom { needed: MIN_FREE_BYTES, free };
        vetoes.push(Veto::new(error).lifted_by(Some(Fault::DiskFull)));
    }
    vetoes
}

/// Checks the cluster to join, as far as the member at its URL has answered already.
fn check_join(
    request: &Request,
    facts: &RecoveryFacts,
    host: &LocalMember,
    (url, options): (&str, JoinOptions),
) -> Result<(), Error> {
    let expectation = ExpectedCluster::new(facts, options, request.force);
    expectation.check_request(host, url)?;

    if !options.wait
        && let Some(peer) = facts.peers.iter().find(|peer| peer.client_url() == url)
        && let Some(status) = peer.state.status_if_serving()
        && let Err(rejection) = expectation.check_cluster(status, None)
    {
        return Err(expectation.rejection_error(rejection, url).into());
    }
    Ok(())
}

fn settings_veto(facts: &RecoveryFacts, host: &LocalMember) -> Option<Veto> {
    let health = &facts.host_health;
    let error = host.platform.check_settings(health, !facts.peers.is_empty()).err()?;
    Some(Veto::new(error).lifted_by(health.unmounted_disk.clone().map(Fault::NotMounted)))
}

fn no_source_error(facts: &RecoveryFacts) -> RecoverError {
    if facts.foreign_backups.is_some() {
        return RecoverError::OnlyForeignBackups;
    }
    match facts.backups.skipped.first() {
        Some(skipped) => RecoverError::NoReadableSource(Box::new(skipped.entry.clone())),
        None => RecoverError::NoSource,
    }
}

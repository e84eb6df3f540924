//! Finds the reasons to refuse a task that the facts already show, without side effects.

use super::RecoveryTask;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::platform::health::MIN_FREE_BYTES;
use crate::platform::member::LocalMember;
use crate::recovery::recover::assessment::faults::{Fault, find_blockers};
use crate::recovery::recover::probe::facts::RecoveryFacts;

/// A reason to refuse a task.
#[derive(Debug)]
pub(crate) enum Veto {
    /// etcd could not serve afterward.
    Fault(Fault),
    Other(Error),
}

impl From<Veto> for Error {
    fn from(veto: Veto) -> Self {
        match veto {
            Veto::Fault(fault) => RecoverError::EtcdCannotServe(fault.describe()).into(),
            Veto::Other(error) => error,
        }
    }
}

/// Returns every reason to refuse `task`, in the order to report them.
pub(crate) fn find_vetoes(facts: &RecoveryFacts, task: &RecoveryTask) -> Vec<Veto> {
    if matches!(task, RecoveryTask::Restore(sources) if sources.is_empty()) {
        return vec![Veto::Other(no_source_error(facts).into())];
    }
    let Some(host) = &facts.member else { return Vec::new() };
    let starts_anew = task.would_replace_data(facts) || *task == RecoveryTask::MoveMember;
    let is_resumed = matches!(task, RecoveryTask::ResumeInterrupted(_));

    let mut errors = Vec::new();
    if starts_anew || is_resumed || *task == RecoveryTask::StopPods {
        let copy = facts.host_health.duplicate_manifests.first().cloned();
        errors.extend(copy.map(|copy| RecoverError::DuplicateManifest(copy).into()));
    }
    if starts_anew {
        errors.extend(host_errors(facts, host));
    } else if is_resumed {
        errors.extend(settings_error(facts, host));
    }

    let mut vetoes: Vec<_> = errors.into_iter().map(Veto::Other).collect();
    if starts_anew {
        let needs_peers = task.join().is_some() || *task == RecoveryTask::MoveMember;
        vetoes.extend(find_blockers(facts, needs_peers).into_iter().map(Veto::Fault));
    }
    vetoes
}

/// Returns the errors for missing files, an impossible move, unusable settings and a full disk.
fn host_errors(facts: &RecoveryFacts, host: &LocalMember) -> impl Iterator<Item = Error> {
    let health = &facts.host_health;
    let free = health.free_disk_bytes.filter(|_| health.is_disk_full());
    let errors = [
        health.missing_files.first().cloned().map(Error::MissingFile),
        facts.move_obstacle.clone().map(Error::from),
        health.lost_address.map(|address| RecoverError::AddressLost(address).into()),
        settings_error(facts, host),
        free.map(|free| Error::NoRoom { needed: MIN_FREE_BYTES, free }),
    ];
    errors.into_iter().flatten()
}

fn settings_error(facts: &RecoveryFacts, host: &LocalMember) -> Option<Error> {
    host.platform.check_settings(&facts.host_health, !facts.peers.is_empty()).err()
}

fn no_source_error(facts: &RecoveryFacts) -> RecoverError {
    if facts.foreign_backups.is_some() {
        return RecoverError::OnlyForeignBackups;
    }
    let unreadable = facts.backups.skipped.first().map(|it| Box::new(it.entry.clone()));
    unreadable.map_or(RecoverError::NoSource, RecoverError::NoReadableSource)
}

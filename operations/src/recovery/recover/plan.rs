//! Decides what to do. This is a pure function of the request and the [`Facts`].

use std::cmp::Reverse;
use std::path::PathBuf;

use etcdr_repository::SnapshotName;
use etcdr_schemas::Revision;
use etcdr_schemas::report::RecoverSource;

use super::diagnosis::{Situation, diagnose};
use super::error::RecoverError;
use super::facts::Facts;
use super::journal::{Done, Journal, Origin};
use super::local::{LocalDatabase, WalReplay, WalState};
use super::members::Peer;
use super::request::{Action, JoinOptions, Mode, Request};
use super::target::is_restored_above;
use crate::Error;

/// What a run does with `--yes`.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) situation: Situation,
    pub(super) task: Task,
    /// The reason not to run the task.
    pub(super) objection: Option<Objection>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Task {
    /// Restore the first source that passes verification.
    Restore(Vec<Source>),
    Join(String, JoinOptions),
    /// Continue an interrupted recovery.
    Continue(Box<Journal>),
    /// The requested join has already happened.
    AlreadyJoined,
    RestoreFiles,
    Stop,
    /// Start a stopped host again, on the data that it has.
    Start,
    ReclaimSpace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Objection {
    /// The situation calls for something else.
    WrongRemedy,
    /// The newest data may be the problem, so the operator must name a source.
    ChoiceRequired(Doubt),
}

/// A reason not to restore the newest data automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubt {
    CorruptAlarm,
    MassDeletion,
    BackupsOfClone,
    /// The WAL has the most data, but only if it is replayed on an empty database.
    EmptyBase,
    /// The database is corrupt, and its WAL cannot be replayed while etcd is running.
    LockedWal,
}

/// Data to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) data: SourceData,
    pub(super) revision: Option<Revision>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SourceData {
    Backup(SnapshotName),
    Database { file: PathBuf, directory: PathBuf, replay: Option<WalReplay> },
}

impl Source {
    fn of_database(database: &LocalDatabase, revision: Option<Revision>) -> Self {
        let (file, directory) = (database.path.clone(), database.directory().to_owned());
        let replay = database.wal_replay();
        Self { data: SourceData::Database { file, directory, replay }, revision }
    }

    /// Returns the action that selects exactly this source.
    pub(super) fn action(&self) -> Action {
        match &self.data {
            SourceData::Backup(name) => Action::RestoreBackup(name.clone()),
            SourceData::Database { directory, .. } => Action::RestoreDirectory(directory.clone()),
        }
    }

    pub(super) fn name(&self) -> String {
        match &self.data {
            SourceData::Backup(name) => name.to_string(),
            SourceData::Database { directory, .. } => directory.display().to_string(),
        }
    }

    pub(super) fn is_data_dir(&self, facts: &Facts) -> bool {
        let own = facts.data.as_ref().map(|data| &data.path);
        matches!(&self.data, SourceData::Database { file, .. } if Some(file) == own)
    }

    /// Returns the number of known revisions that are newer than this source.
    pub(super) fn revisions_given_up(&self, facts: &Facts) -> u64 {
        let revisions = facts.known_revision().zip(self.revision);
        let difference = revisions.map_or(0, |(known, own)| known.0.saturating_sub(own.0));
        difference.try_into().unwrap_or(0)
    }

    pub(super) fn report(&self, facts: &Facts) -> RecoverSource {
        let revisions_given_up = self.revisions_given_up(facts);
        RecoverSource { name: self.name(), revision: self.revision, revisions_given_up }
    }
}

pub(super) fn plan(request: &Request, facts: &Facts) -> Result<Plan, Error> {
    let situation = diagnose(facts);
    let mut task = task(request, facts)?;

    let is_wrong_remedy = match &task {
        Task::Restore(_) => request.action != Action::Undo && !situation.needs_restore(),
        // A healthy member is not replaced by mistake.
        Task::Join(_, options) => {
            let is_expected = matches!(situation, Situation::Replaced | Situation::CorruptAlarm);
            facts.own_serving().is_some() && !is_expected && !options.wait
        }
        _ => false,
    };
    let objection = match &mut task {
        Task::Restore(sources) if is_wrong_remedy && !request.force => {
            // This is a rehearsal, and it should test the backups.
            if request.mode == Mode::DryRun && sources.len() > 1 {
                sources.retain(|source| matches!(source.data, SourceData::Backup(_)));
            }
            Some(Objection::WrongRemedy)
        }
        _ if is_wrong_remedy && !request.force => Some(Objection::WrongRemedy),
        Task::Restore(sources) if request.action == Action::Recover => {
            doubt(facts, sources.first()).map(Objection::ChoiceRequired)
        }
        _ => None,
    };
    Ok(Plan { situation, task, objection })
}

fn task(request: &Request, facts: &Facts) -> Result<Task, Error> {
    if let Some(journal) = journal_to_continue(request, facts) {
        return Ok(Task::Continue(Box::new(journal)));
    }

    let requested = facts.requested.as_ref();
    let restore_requested = |database: &LocalDatabase| match database.restorable_revision() {
        Some(revision) => Ok(Task::Restore(vec![Source::of_database(database, Some(revision))])),
        None => Err(RecoverError::NoDatabase(database.directory().to_owned()).into()),
    };
    match &request.action {
        Action::Recover => Ok(Task::Restore(ranked_sources(facts))),
        Action::RestoreBackup(name) => {
            let data = SourceData::Backup(name.clone());
            Ok(Task::Restore(vec![Source { data, revision: name.revision() }]))
        }
        Action::RestoreDirectory(directory) => {
            restore_requested(requested.ok_or(RecoverError::NoDatabase(directory.clone()))?)
        }
        Action::Undo if facts.is_only_stopped => Ok(Task::Start),
        Action::Undo => restore_requested(requested.ok_or(Error::NothingToUndo)?),
        Action::Join(url, options) => {
            let seed = options.seed_revision.filter(|_| !request.force);
            let own = facts.own_serving().zip(seed);
            if own.is_some_and(|(own, seed)| is_restored_above(own.revision, seed)) {
                return Ok(Task::AlreadyJoined);
            }
            Ok(Task::Join(url.clone(), *options))
        }
        Action::RestoreFiles => Ok(Task::RestoreFiles),
        Action::Stop => Ok(Task::Stop),
        Action::ReclaimSpace => Ok(Task::ReclaimSpace),
    }
}

fn journal_to_continue(request: &Request, facts: &Facts) -> Option<Journal> {
    let journal = facts.unfinished()?;
    let key = request.action.journal_key();
    let is_requested = request.action == Action::Recover || key.is_some() && key == journal.request;

    // Data that was restored and then lost again cannot be started.
    let awaits_data = journal.done == Done::Decided
        || journal.done == Done::Restored && matches!(journal.origin, Origin::Cluster(_));
    let has_data = facts.data.as_ref().is_some_and(|data| data.intact_revision().is_some());

    let join = if let Action::Join(_, options) = request.action { options } else { journal.join };
    (is_requested && (awaits_data || has_data)).then(|| Journal { join, ..journal.clone() })
}

/// Returns the sources that may be chosen automatically, highest revision first. Copies of a data
/// directory are not among them.
fn ranked_sources(facts: &Facts) -> Vec<Source> {
    let backups = facts.backups.points.first().and_then(|point| {
        let data = SourceData::Backup(point.name.parse().ok()?);
        Some(Source { data, revision: point.revision })
    });
    let local =
        facts.data.as_ref().filter(|data| !facts.serves_wrong_data() && !data.needs_empty_base());
    let local = local.zip(facts.restorable_revision());
    let local = local.map(|(data, revision)| Source::of_database(data, Some(revision)));

    // At equal revisions the backup stays first, because it has checksums.
    let mut sources: Vec<_> = backups.into_iter().chain(local).collect();
    sources.sort_by_key(|source| Reverse(source.revision));
    sources
}

fn doubt(facts: &Facts, best: Option<&Source>) -> Option<Doubt> {
    let data = facts.data.as_ref();
    let has_more_on_empty_base = data.is_some_and(LocalDatabase::needs_empty_base)
        && facts.restorable_revision() > best.and_then(|source| source.revision);
    let has_source = best.is_some();

    let doubts = [
        (
            data.is_some_and(|data| data.wal == WalState::Locked && data.corruption.is_some()),
            Doubt::LockedWal,
        ),
        (has_source && facts.has_corrupt_alarm(), Doubt::CorruptAlarm),
        (has_source && facts.backups.deletion.is_some(), Doubt::MassDeletion),
        (has_source && facts.are_backups_of_clone, Doubt::BackupsOfClone),
        (has_more_on_empty_base, Doubt::EmptyBase),
    ];
    doubts.into_iter().find_map(|(applies, doubt)| applies.then_some(doubt))
}

/// Returns the conditions under which the other hosts join a cluster restored from `source`.
pub(super) fn join_options(request: &Request, facts: &Facts, source: &Source) -> JoinOptions {
    let is_chosen = request.action != Action::Recover;
    // A cluster that is still serving takes more writes before it stops.
    let rollback = facts.own_serving().is_some()
        || facts.serving_peer().is_some()
        || is_chosen && source.revisions_given_up(facts) > 0;

    let seed_revision =
        if rollback { facts.known_revision().max(source.revision) } else { source.revision };
    JoinOptions { wait: true, seed_revision, rollback }
}

/// Returns whether a peer must still be declared stopped before this host restores.
pub(super) fn needs_declaration(request: &Request, facts: &Facts, peer: &Peer) -> bool {
    !peer.is_former
        && !request.declares_stopped(&peer.member.name)
        && !facts.declared.contains(&peer.member.id)
}

/// Fails if starting etcd on this host could create a second live cluster. Silence is not enough,
/// because a member may be behind a partition. No declaration counts for a member that responds.
pub(super) fn check_peers(request: &Request, facts: &Facts, task: &Task) -> Result<(), Error> {
    let known_stopped = match task {
        Task::Restore(_) => &[][..],
        // Once the restored etcd has been started, responding members may have joined it.
        Task::Continue(journal)
            if !matches!(journal.origin, Origin::Cluster(_))
                && (journal.done == Done::Decided || facts.is_parked) =>
        {
            &journal.stopped
        }
        Task::Start | Task::RestoreFiles => return check_not_replaced(facts, task),
        _ => return Ok(()),
    };
    let names = |applies: &dyn Fn(&Peer) -> bool| -> Vec<String> {
        let peers = facts.peers.iter().filter(|peer| applies(peer));
        peers.map(|peer| peer.member.name.clone()).collect()
    };

    let running = names(&|peer| peer.state.is_running());
    if !running.is_empty() {
        return Err(Error::OthersRun(running));
    }
    let undeclared = names(&|peer| {
        needs_declaration(request, facts, peer) && !known_stopped.contains(&peer.member.name)
    });
    if undeclared.is_empty() { Ok(()) } else { Err(Error::OthersUnconfirmed(undeclared)) }
}

fn check_not_replaced(facts: &Facts, task: &Task) -> Result<(), Error> {
    // Restoring files starts etcd only if the manifests are among them.
    let starts_etcd = *task == Task::Start || facts.health.needs_restorable || facts.is_parked;
    let replacement = facts.peers.iter().find(|peer| {
        peer.state.status().is_some_and(|status| {
            facts.own_cluster_id().is_some_and(|own| own != status.cluster_id)
                && Some(status.revision) > facts.local_revision()
        })
    });
    match replacement.filter(|_| starts_etcd && facts.local_revision().is_some()) {
        Some(peer) => Err(Error::RestoredAt(peer.url().to_owned())),
        None => Ok(()),
    }
}

//! Plans a recovery from the request and the [`RecoveryFacts`], without side effects.

pub(super) mod stages;
pub(super) mod target;
pub(super) mod vetoes;

use std::cmp::Reverse;
use std::path::PathBuf;

use etcdr_repository::SnapshotName;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::RecoverSource;
use etcdr_schemas::{Revision, SnapshotId};

use super::assessment::faults::Fault;
use super::assessment::start::check_data;
use super::assessment::{Assessment, Problem};
use super::host::journal::{Journal, Origin, RecoveryPhase};
use super::host::local::{LocalDatabase, WalReplay, WalReplayState};
use super::omissions::Omissions;
use super::probe::backups::LiveCluster;
use super::probe::facts::{JournalState, RecoveryFacts};
use super::probe::split::{Holder, Side, Split};
use super::request::{Action, JoinOptions, Mode, RecoveryRequest};
use crate::Error;
use crate::error::recover::RecoverError;
use crate::restore::members::Peer;
use crate::restore::revision::was_restored_after_revision;
use crate::support::skipped::SkippedData;

/// The task that a run with `--yes` would execute.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryPlan {
    pub(crate) task: RecoveryTask,
    /// The reason not to execute the task, or `None` if it may be executed.
    pub(crate) objection: Option<TaskObjection>,
    /// `true` if this run executes the task, provided that its checks pass.
    pub(crate) is_ordered: bool,
    /// `true` if the task restores other data over a member that continues the backups.
    pub(crate) replaces_newest_data: bool,
}

/// The work that a recovery performs on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RecoveryTask {
    /// Restore the first source that passes verification.
    Restore(Vec<RestoreSource>),
    /// Join the cluster at the given client URL as a new member.
    JoinCluster(String, JoinOptions),
    /// Give the member its new address, and keep its data.
    MoveMember,
    /// Reverse the last move, which has replaced no data.
    UndoMove,
    /// Continue an interrupted recovery.
    ResumeInterrupted(Box<Journal>),
    /// Only confirm that the host works, because the requested join has already happened.
    AlreadyJoined,
    /// Restore the missing host files.
    RestoreHostFiles,
    /// Stop etcd and the API server.
    StopPods,
    /// Start a stopped host again with its existing data.
    StartPods,
    /// Compact and defragment the cluster to clear a NOSPACE alarm.
    ReclaimSpace,
    /// Stop another installation, and rename its files. The request is then made again.
    SetAside,
    /// Start the installation that was set aside.
    PutBack,
}

/// A reason not to execute the planned task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskObjection {
    /// The task would not fix the diagnosed situation.
    WrongRemedy,
    /// The requested backup belongs to another cluster.
    ForeignBackup,
    /// The newest data may be part of the problem, so the operator must choose a source.
    SourceChoiceRequired(SourceChoiceReason),
}

/// The reason why the operator must choose a source, instead of restoring the newest data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceChoiceReason {
    /// A break separates the backups from other data, and each side has writes of its own.
    Split,
    /// Data was lost more than once, and no backup has all of it.
    SeveralLostEnds,
    /// The dates and the revisions disagree about which backup is newer.
    OrderUnknown,
    /// The public key beside the key files does not verify the backup.
    Unverified,
    /// Several live clusters share the cluster name, and any of them may be this host's.
    SeveralLiveClusters,
    /// etcd has raised a CORRUPT alarm, so the newest data may be corrupt.
    CorruptAlarm,
    /// Many objects were deleted recently, so they are missing from the newest data.
    MassDeletion,
    /// The newest backups come from a clone of the cluster at other addresses.
    BackupsFromClone,
    /// The WAL reaches the highest revision, but only if it is replayed on an empty database.
    WalNeedsEmptyBase,
    /// The database is corrupt, and its WAL cannot be replayed while etcd is running.
    LockedWal,
    /// etcd itself would apply WAL entries that no restore includes.
    EtcdReplaysMore,
}

/// A backup or a local database that can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RestoreSource {
    pub(crate) location: SourceLocation,
    /// The revision of the data, or `None` if it is not known yet.
    pub(crate) revision: Option<Revision>,
}

/// The location of the data to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceLocation {
    /// A snapshot or a point in time in the repository.
    Backup(SnapshotName),
    /// A database on this host, with the WAL to replay on it, if any.
    Database { file: PathBuf, directory: PathBuf, replay: Option<WalReplay> },
}

impl RecoveryPlan {
    /// Returns `true` if the operator may act on the result of the checks.
    pub(crate) fn needs_checks(&self, request: &RecoveryRequest) -> bool {
        self.objection.is_none() || request.mode == Mode::DryRun
    }
}

impl RecoveryTask {
    /// Returns the candidate sources if the task starts a restore, best first.
    pub(crate) fn sources(&self) -> &[RestoreSource] {
        if let Self::Restore(sources) = self { sources } else { &[] }
    }

    /// Returns `true` if the task has yet to replace this host's data.
    pub(crate) fn would_replace_data(&self, facts: &RecoveryFacts) -> bool {
        match self {
            Self::Restore(_) | Self::JoinCluster(..) => true,
            Self::ResumeInterrupted(_) => facts.journal_state == JournalState::Pending,
            Self::MoveMember
            | Self::UndoMove
            | Self::AlreadyJoined
            | Self::RestoreHostFiles
            | Self::StopPods
            | Self::StartPods
            | Self::SetAside
            | Self::PutBack
            | Self::ReclaimSpace => false,
        }
    }

    /// Returns `true` if etcdr can execute this task on this host.
    pub(crate) fn is_supported(&self, facts: &RecoveryFacts) -> bool {
        let awaits_stop = facts.manual_control().is_some()
            && (*self == Self::StopPods || self.needs_stop() && facts.is_member_active());
        facts.is_automated() && !awaits_stop
            || matches!(self, Self::RestoreHostFiles | Self::ReclaimSpace | Self::PutBack)
    }

    /// Returns `true` if etcd must be stopped for the next stage of the task.
    pub(crate) fn needs_stop(&self) -> bool {
        match self {
            Self::Restore(_)
            | Self::JoinCluster(..)
            | Self::MoveMember
            | Self::UndoMove
            | Self::StopPods => true,
            Self::ResumeInterrupted(journal) => journal.done == RecoveryPhase::Decided,
            Self::AlreadyJoined
            | Self::RestoreHostFiles
            | Self::StartPods
            | Self::ReclaimSpace
            | Self::SetAside
            | Self::PutBack => false,
        }
    }

    /// Returns the client URL and the options, if the task starts or continues a join.
    pub(crate) fn join(&self) -> Option<(&str, JoinOptions)> {
        if let Self::JoinCluster(url, options) = self {
            return Some((url, *options));
        }
        let Self::ResumeInterrupted(journal) = self else { return None };
        let Origin::Cluster(url) = &journal.origin else { return None };
        Some((url, journal.join))
    }

    /// Returns the data that the task omits. `in_source` is the data that its checks have skipped.
    pub(crate) fn omissions(
        &self,
        request: &RecoveryRequest,
        facts: &RecoveryFacts,
        in_source: &[SkippedData],
    ) -> Omissions {
        let in_source = &[in_source, &request.left_behind.skipped].concat();
        let of_join = |options| Omissions::of_join(facts, facts.database.as_ref(), options);
        let of_restore =
            |revision| Omissions::of_restore(&request.action, facts, revision, in_source);
        match self {
            Self::Restore(sources) => of_restore(sources.first().and_then(|it| it.revision)),
            Self::JoinCluster(_, options) => of_join(*options),
            Self::ResumeInterrupted(journal) if facts.journal_state == JournalState::Pending => {
                match journal.origin {
                    Origin::Cluster(_) => of_join(journal.join),
                    Origin::Moment(_) | Origin::Database { .. } => {
                        of_restore(journal.highest_revision)
                    }
                }
            }
            Self::ResumeInterrupted(_)
            | Self::MoveMember
            | Self::UndoMove
            | Self::AlreadyJoined
            | Self::RestoreHostFiles
            | Self::StopPods
            | Self::StartPods
            | Self::SetAside
            | Self::PutBack
            | Self::ReclaimSpace => Omissions::default(),
        }
    }
}

impl RestoreSource {
    fn from_database(database: &LocalDatabase, revision: Option<Revision>) -> Self {
        let file = database.path.clone();
        // Only the file selects a database without the parts that cannot be read.
        let directory =
            if database.has_unreadable_part() { &file } else { database.directory() }.to_owned();
        let replay = database.wal_replay_parameters();
        Self { location: SourceLocation::Database { file, directory, replay }, revision }
    }

    /// Returns the source of an interrupted restore, or `None` for a join.
    pub(crate) fn from_journal(journal: &Journal) -> Option<Self> {
        let location = match &journal.origin {
            Origin::Moment(name) => SourceLocation::Backup(name.parse().ok()?),
            Origin::Database { path, .. } => {
                let replay = journal.replay.clone();
                let directory = replay.as_ref().map_or(path, |it| &it.directory).clone();
                SourceLocation::Database { file: path.clone(), directory, replay }
            }
            Origin::Cluster(_) => return None,
        };
        Some(Self { location, revision: None })
    }

    /// Returns the source for a backup, with the revision that its name shows.
    pub(crate) fn from_name(name: SnapshotName) -> Self {
        let id = name.part().and_then(|id| id.parse::<SnapshotId>().ok());
        let revision = name.revision().or(id.map(|id| id.revision()));
        Self { location: SourceLocation::Backup(name), revision }
    }

    /// Returns the action that selects exactly this source.
    pub(crate) fn to_action(&self) -> Action {
        match &self.location {
            SourceLocation::Backup(name) => Action::RestoreBackup(name.clone()),
            SourceLocation::Database { directory, .. } => {
                Action::RestoreDirectory(directory.clone())
            }
        }
    }

    /// Returns the name of the backup or the path of the directory, for messages.
    pub(crate) fn name(&self) -> String {
        match &self.location {
            SourceLocation::Backup(name) => name.to_string(),
            SourceLocation::Database { directory, .. } => directory.display().to_string(),
        }
    }

    /// Returns `true` if this source is the database in this host's data directory.
    pub(crate) fn is_data_dir(&self, facts: &RecoveryFacts) -> bool {
        let own_path = facts.database.as_ref().map(|data| &data.path);
        matches!(&self.location, SourceLocation::Database { file, .. } if Some(file) == own_path)
    }

    /// Returns the other side of a break, if this source is one of its sides.
    pub(crate) fn discarded_side<'a>(&self, facts: &'a RecoveryFacts) -> Option<&'a Side> {
        let is_source = |side: &Side| match &side.holder {
            Holder::Backup(name, _) => *name == self.name(),
            Holder::ThisHost(_) => self.is_data_dir(facts),
            Holder::Peer(_) => false,
        };
        let others = facts.splits().filter_map(|Split { sides: [first, second], .. }| {
            is_source(first).then_some(second).or(is_source(second).then_some(first))
        });
        others.max_by_key(|side| side.changes.unwrap_or(u64::MAX))
    }

    /// Returns the number of changes that restoring this source is known to discard.
    pub(crate) fn discarded_revision_count(&self, facts: &RecoveryFacts) -> u64 {
        if facts.splits().next().is_some() {
            return self.discarded_side(facts).and_then(|side| side.changes).unwrap_or(0);
        }
        let Some((highest, source)) = facts.max_restorable_revision().zip(self.revision) else {
            return 0;
        };

        let snapshot = facts.backups.snapshot_manifest.as_ref().and_then(Manifest::lineage);
        let last_bump = snapshot.and_then(|record| record.fingerprint.last_bump);
        let [earlier, later] = [source.max(last_bump.unwrap_or(source)), highest]
            .map(|revision| State::new(None, revision, None));
        later.revisions_since(&earlier).unwrap_or(0)
    }

    /// Returns the description of this source for the report.
    pub(crate) fn to_report(&self, facts: &RecoveryFacts) -> RecoverSource {
        let revisions_given_up = self.discarded_revision_count(facts);
        RecoverSource { name: self.name(), revision: self.revision, revisions_given_up }
    }
}

/// Chooses the task for the request, and determines any objection to it.
pub(crate) fn plan_recovery(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    assessment: &Assessment,
) -> Result<RecoveryPlan, Error> {
    let mut task = choose_task(request, facts)?;
    let objection = find_objection(request, facts, assessment.after_move, &task);

    // A dry run against a cluster that needs no restore tests the backups.
    if let RecoveryTask::Restore(sources) = &mut task
        && objection == Some(TaskObjection::WrongRemedy)
        && request.mode == Mode::DryRun
        && sources.len() > 1
    {
        sources.retain(|source| matches!(source.location, SourceLocation::Backup(_)));
    }

    let is_ordered = request.mode == Mode::Execute
        && objection.is_none()
        && facts.proposal.is_none()
        && task.is_supported(facts)
        && task.omissions(request, facts, &[]).blockers().is_none();
    let replaces_newest_data = replaces_newest_data(facts, &task);
    Ok(RecoveryPlan { task, objection, is_ordered, replaces_newest_data })
}

fn find_objection(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    problem: Problem,
    task: &RecoveryTask,
) -> Option<TaskObjection> {
    let keeps_rehearsal = problem == Problem::Rehearsal && *task != RecoveryTask::UndoMove;
    if keeps_rehearsal || facts.proposal.is_some() && facts.move_obstacle.is_some() {
        return Some(TaskObjection::WrongRemedy);
    }
    let wrong_remedy_if =
        |applies| (applies && !request.force).then_some(TaskObjection::WrongRemedy);

    match task {
        RecoveryTask::Restore(sources) => {
            let is_foreign = facts.foreign_backups.is_some()
                && matches!(request.action, Action::RestoreBackup(_))
                && !request.force;
            let choice = source_choice_reason(facts, sources.first())
                .filter(|_| request.action == Action::Recover);
            let unverified = is_unverified(request, facts, sources);
            let choice = unverified.then_some(SourceChoiceReason::Unverified).or(choice);
            is_foreign
                .then_some(TaskObjection::ForeignBackup)
                .or(wrong_remedy_if(request.action != Action::Undo && !problem.needs_restore()))
                .or(choice.map(TaskObjection::SourceChoiceRequired))
        }
        RecoveryTask::MoveMember => wrong_remedy_if(matches!(
            problem,
            Problem::ArchiveAdvancing | Problem::FilesMissing | Problem::DiskFull
        )),
        // Guard against replacing a healthy member by mistake.
        RecoveryTask::JoinCluster(_, options) => {
            let is_expected = matches!(problem, Problem::Replaced | Problem::CorruptAlarm);
            wrong_remedy_if(
                facts.own_status_if_serving().is_some() && !is_expected && !options.wait,
            )
        }
        RecoveryTask::UndoMove
        | RecoveryTask::ResumeInterrupted(_)
        | RecoveryTask::AlreadyJoined
        | RecoveryTask::RestoreHostFiles
        | RecoveryTask::StopPods
        | RecoveryTask::StartPods
        | RecoveryTask::SetAside
        | RecoveryTask::PutBack
        | RecoveryTask::ReclaimSpace => None,
    }
}

/// Returns `true` if etcdr has chosen a backup that may be forged.
fn is_unverified(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    sources: &[RestoreSource],
) -> bool {
    let Some(unverified) = &facts.backups.unverified else { return false };
    match &request.action {
        Action::RestoreBackup(name) => unverified.prevents(name),
        Action::Recover => sources.first().is_some_and(|best| !best.is_data_dir(facts)),
        _ => false,
    }
}

fn replaces_newest_data(facts: &RecoveryFacts, task: &RecoveryTask) -> bool {
    let RecoveryTask::Restore(sources) = task else { return false };

    // Skip a member that is behind the backups, because its outdated data would become the newest
    // backup.
    facts.own_member_state.status().is_some()
        && !facts.is_rehearsal()
        && !facts.lacks_backed_up_data(&facts.own_member_state)
        && facts.local_revision().is_some()
        && facts.local_revision() >= facts.backup_revision()
        && !sources.iter().any(|source| source.is_data_dir(facts))
}

/// Returns the task that the request selects. Resuming a matching journal takes precedence.
fn choose_task(request: &RecoveryRequest, facts: &RecoveryFacts) -> Result<RecoveryTask, Error> {
    if let Some(journal) = journal_to_continue(request, facts) {
        return Ok(RecoveryTask::ResumeInterrupted(Box::new(journal)));
    }

    if request.force && sets_installation_aside(&request.action, facts) {
        return Ok(RecoveryTask::SetAside);
    }

    let requested = facts.requested_database.as_ref();
    let restore_requested = |database: &LocalDatabase| match database.restorable_revision() {
        Some(revision) => {
            Ok(RecoveryTask::Restore(vec![RestoreSource::from_database(database, Some(revision))]))
        }
        None => Err(RecoverError::NoDatabase(database.directory().to_owned()).into()),
    };

    match &request.action {
        Action::Recover if !request.force && can_keep_data(facts) => Ok(RecoveryTask::MoveMember),
        Action::Recover => Ok(RecoveryTask::Restore(ranked_restore_sources(facts))),
        Action::RestoreBackup(name) => {
            let location = SourceLocation::Backup(name.clone());
            Ok(RecoveryTask::Restore(vec![RestoreSource { location, revision: name.revision() }]))
        }
        Action::RestoreDirectory(directory) => {
            // The facts of a diagnosis have only this host's own database.
            let own = facts
                .database
                .as_ref()
                .filter(|it| *directory == it.path || directory == it.directory());
            restore_requested(requested.or(own).ok_or(RecoverError::NoDatabase(directory.clone()))?)
        }
        Action::Undo if facts.installation_to_put_back().is_some() => Ok(RecoveryTask::PutBack),
        Action::Undo if has_only_moved(facts) || facts.is_rehearsal() => Ok(RecoveryTask::UndoMove),
        Action::Undo if facts.is_stopped_with_original_data => Ok(RecoveryTask::StartPods),
        Action::Undo => restore_requested(requested.ok_or(Error::NothingToUndo)?),
        Action::Join(url, options) => {
            let seed_revision = options.seed_revision.filter(|_| !request.force);
            if let (Some(status), Some(seed_revision)) =
                (facts.own_status_if_serving(), seed_revision)
                && was_restored_after_revision(status.revision, seed_revision)
            {
                return Ok(RecoveryTask::AlreadyJoined);
            }
            Ok(RecoveryTask::JoinCluster(url.clone(), *options))
        }
        Action::RestoreFiles => Ok(RecoveryTask::RestoreHostFiles),
        Action::Stop => Ok(RecoveryTask::StopPods),
        Action::ReclaimSpace => Ok(RecoveryTask::ReclaimSpace),
    }
}

/// Returns `true` if another installation is in the way of `action`, and is not its source.
fn sets_installation_aside(action: &Action, facts: &RecoveryFacts) -> bool {
    facts.removable_installation().is_some_and(|other| match action {
        Action::Recover | Action::RestoreBackup(_) | Action::Join(..) => true,
        Action::RestoreDirectory(source) => !other.paths.iter().any(|it| source.starts_with(it)),
        Action::Undo | Action::RestoreFiles | Action::Stop | Action::ReclaimSpace => false,
    })
}

/// Returns `true` if a moving member has intact, current data, and a quorum to change its peer URL.
fn can_keep_data(facts: &RecoveryFacts) -> bool {
    let has_quorum = facts.current_peers().next().is_none() || facts.serving_peer().is_some();
    // Before etcd 3.5.31, the update of a learner's peer URLs promotes it.
    let mut listed = facts.serving_peer().into_iter().flat_map(|(_, status)| &status.members);
    let is_learner = listed.any(|member| member.name == facts.member_name && member.learner);
    facts.moving().is_some_and(|record| !record.is_new_machine && record.swap.is_none())
        && has_quorum
        && !is_learner
        && check_data(facts, &Fault::Stopped).allows_start()
}

/// Returns `true` if the last recovery includes a move, and has not touched the data.
fn has_only_moved(facts: &RecoveryFacts) -> bool {
    facts.journal.as_ref().is_some_and(|journal| {
        let is_untouched = facts.is_stopped_with_original_data
            || journal.done == RecoveryPhase::Decided && journal.inode.is_none();
        journal.keeps_data()
            || journal.moved.is_some() && facts.unfinished_journal().is_some() && is_untouched
    })
}

/// Returns the journal of an interrupted recovery, if the request resumes it and it can be resumed.
fn journal_to_continue(request: &RecoveryRequest, facts: &RecoveryFacts) -> Option<Journal> {
    let journal = facts.unfinished_journal()?;
    if journal.moved.as_ref() != facts.moving() {
        return None;
    }
    let key = request.action.journal_key();
    let is_requested = request.action == Action::Recover || key.is_some() && key == journal.request;

    // If the restored data has been lost again, there is nothing to start etcd on.
    let awaits_data = journal.done == RecoveryPhase::Decided
        || journal.done == RecoveryPhase::Restored && matches!(journal.origin, Origin::Cluster(_));
    let has_data = facts.database.as_ref().is_some_and(|data| data.intact_revision().is_some());

    let join = if let Action::Join(_, options) = request.action { options } else { journal.join };
    (is_requested && (awaits_data || has_data)).then(|| Journal { join, ..journal.clone() })
}

/// Returns the sources that may be chosen automatically, best first. Copies of a data directory are
/// never chosen automatically, nor is data without writes.
fn ranked_restore_sources(facts: &RecoveryFacts) -> Vec<RestoreSource> {
    // `now` can fall back to an earlier point if the newest is corrupt, but would also follow an
    // agent to the other side of a break.
    let points = match facts.splits().next() {
        Some(_) => facts.backups.pinned_recovery_points(),
        None => facts.backups.recovery_points.clone(),
    };
    // A serving cluster that never had a write can still rehearse a recovery.
    let is_unused = facts.own_status_if_serving().is_some_and(|it| it.revision == Revision::FIRST);
    let backup = points
        .first()
        .filter(|it| is_unused || it.revision != Some(Revision::FIRST))
        .and_then(|point| {
            let location = SourceLocation::Backup(point.name.parse().ok()?);
            Some(RestoreSource { location, revision: point.revision })
        });
    let local = facts
        .database
        .as_ref()
        .filter(|database| !facts.serves_wrong_data() && !database.wal_needs_empty_base())
        .zip(facts.local_restorable_revision().filter(|revision| *revision > Revision::FIRST))
        .map(|(database, revision)| RestoreSource::from_database(database, Some(revision)));

    // Revisions do not rank the sides of a break.
    if let Some(split) = facts.backup_splits.iter().find(|split| split.own_side().is_some()) {
        let [saved, own] = &split.sides;
        let keeps_more = own.has_client_writes && !saved.has_client_writes;
        return Vec::from_iter(local.filter(|_| keeps_more).or(backup));
    }

    let tie = if wins_tie_with_backup(facts) { [local, backup] } else { [backup, local] };
    let mut sources: Vec<_> = tie.into_iter().flatten().collect();
    sources.sort_by_key(|source| Reverse(source.revision));
    sources
}

/// Returns `true` if the data directory is better than a backup at the same revision. Changes to
/// users, roles and leases raise no revision and are not archived, so only a snapshot that is
/// further along the same Raft log can have more of them than an intact directory.
fn wins_tie_with_backup(facts: &RecoveryFacts) -> bool {
    let Some(data) = facts.database.as_ref().filter(|it| it.intact_revision().is_some()) else {
        return false;
    };
    let is_ahead = |snapshot: &Manifest| {
        snapshot.cluster_id == data.cluster_id
            && data.raft_position.is_some_and(|(_, index)| snapshot.raft_index > Some(index))
    };
    !facts.backups.snapshot_manifest.as_ref().is_some_and(is_ahead)
}

/// Returns the reason why `best` must not be restored automatically, or `None` if it may be.
fn source_choice_reason(
    facts: &RecoveryFacts,
    best: Option<&RestoreSource>,
) -> Option<SourceChoiceReason> {
    let database = facts.database.as_ref();
    let has_more_on_empty_base = database.is_some_and(LocalDatabase::wal_needs_empty_base)
        && facts.local_restorable_revision() > best.and_then(|source| source.revision);
    let has_source = best.is_some();
    let keeps_own_side = best.is_some_and(|source| source.is_data_dir(facts));
    let discards_client_writes = facts.backup_splits.iter().any(|split| {
        let [saved, other] = &split.sides;
        let is_kept = keeps_own_side && matches!(other.holder, Holder::ThisHost(_));
        if is_kept { saved.has_client_writes } else { other.has_client_writes }
    });

    let reasons = [
        (
            database.is_some_and(|database| {
                database.wal == WalReplayState::Locked && database.corruption.is_some()
            }),
            SourceChoiceReason::LockedWal,
        ),
        (has_source && discards_client_writes, SourceChoiceReason::Split),
        (!facts.backups.other_lost_ends.is_empty(), SourceChoiceReason::SeveralLostEnds),
        (
            LiveCluster::need_choice(&facts.backups.live_clusters),
            SourceChoiceReason::SeveralLiveClusters,
        ),
        (
            has_source && !keeps_own_side && !facts.backups.disputed.is_empty(),
            SourceChoiceReason::OrderUnknown,
        ),
        (has_source && facts.has_corrupt_alarm(), SourceChoiceReason::CorruptAlarm),
        (
            has_source && facts.backups.recent_mass_deletion.is_some(),
            SourceChoiceReason::MassDeletion,
        ),
        (has_source && facts.are_backups_from_clone, SourceChoiceReason::BackupsFromClone),
        (
            keeps_own_side && database.is_some_and(|database| database.etcd_replays_more),
            SourceChoiceReason::EtcdReplaysMore,
        ),
        (has_more_on_empty_base, SourceChoiceReason::WalNeedsEmptyBase),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Returns the options with which the other hosts join a cluster restored from `source`.
pub(crate) fn join_options(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    source: &RestoreSource,
) -> JoinOptions {
    let is_source_explicit = request.action != Action::Recover;
    let is_older = source.revision.is_some() && source.revision < facts.max_restorable_revision();
    // A cluster that is still serving accepts more writes before it stops.
    let rollback = facts.own_status_if_serving().is_some()
        || facts.serving_peer().is_some()
        || is_source_explicit && (is_older || facts.splits().next().is_some());

    // The hosts must not mistake a cluster of another lineage for the restored one.
    let seed_revision =
        if rollback { facts.highest_seen_revision().max(source.revision) } else { source.revision };
    JoinOptions { wait: true, seed_revision, rollback }
}

/// Returns the members that a join may remove if they block it.
pub(crate) fn removable_members(request: &RecoveryRequest, facts: &RecoveryFacts) -> Vec<String> {
    let mut names = request.give_up.clone();
    names.extend(facts.moving().filter(|it| !it.is_new_machine).map(|it| it.host.clone()));
    if let Some(journal) = journal_to_continue(request, facts) {
        names.extend(journal.stopped);
    }
    names
}

/// Returns `true` if a peer must still be declared stopped before this host may restore.
pub(crate) fn needs_stop_declaration(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    peer: &Peer,
) -> bool {
    !peer.is_former_member
        && !request.declares_member_stopped(&peer.member.name)
        && !facts.members_declared_stopped.contains(&peer.member.id)
}

/// Returns an error if starting etcd on this host could create a second live cluster.
///
/// A peer that does not respond must still be declared stopped, because it may be running behind a
/// network partition. A peer that responds is an error even if it has been declared stopped.
pub(crate) fn check_no_split_brain(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    task: &RecoveryTask,
) -> Result<(), Error> {
    let already_declared = match task {
        RecoveryTask::Restore(_) => &[][..],
        RecoveryTask::UndoMove => {
            return check_cluster_not_replaced(facts, &RecoveryTask::StartPods);
        }
        RecoveryTask::ResumeInterrupted(journal) if journal.keeps_data() => {
            return check_cluster_not_replaced(facts, &RecoveryTask::StartPods);
        }
        // Once the restored etcd has been started, responding members may have joined it.
        RecoveryTask::ResumeInterrupted(journal)
            if !matches!(journal.origin, Origin::Cluster(_))
                && (journal.done == RecoveryPhase::Decided || facts.is_held) =>
        {
            &journal.stopped
        }
        RecoveryTask::StartPods | RecoveryTask::RestoreHostFiles => {
            return check_cluster_not_replaced(facts, task);
        }
        RecoveryTask::ResumeInterrupted(_)
        | RecoveryTask::JoinCluster(..)
        | RecoveryTask::MoveMember
        | RecoveryTask::AlreadyJoined
        | RecoveryTask::StopPods
        | RecoveryTask::SetAside
        | RecoveryTask::PutBack
        | RecoveryTask::ReclaimSpace => return Ok(()),
    };

    let peer_names_where = |applies: &dyn Fn(&Peer) -> bool| -> Vec<String> {
        let peers = facts.peers.iter().filter(|peer| applies(peer));
        peers.map(|peer| peer.member.name.clone()).collect()
    };

    let running = peer_names_where(&|peer| peer.state.is_running());
    if !running.is_empty() {
        return Err(Error::OthersRun(running));
    }

    let undeclared = peer_names_where(&|peer| {
        needs_stop_declaration(request, facts, peer)
            && !already_declared.contains(&peer.member.name)
    });
    if undeclared.is_empty() { Ok(()) } else { Err(Error::OthersUnconfirmed(undeclared)) }
}

/// Returns an error if the task would start etcd on old data while a peer runs a restored cluster.
fn check_cluster_not_replaced(facts: &RecoveryFacts, task: &RecoveryTask) -> Result<(), Error> {
    // Restoring host files starts etcd only if its settings are among the files.
    let starts_etcd = *task == RecoveryTask::StartPods
        || facts.host_health.needs_restorable_files
        || facts.is_held;
    let replacement = facts.peers.iter().find(|peer| {
        peer.state.status().is_some_and(|status| {
            facts.own_cluster_id().is_some_and(|own_id| own_id != status.cluster_id)
                && Some(status.revision) > facts.local_revision()
        })
    });

    // etcd may serve from a database that etcdr finds corrupt, or cannot read.
    let has_data = *task == RecoveryTask::StartPods || facts.local_revision().is_some();
    match replacement.filter(|_| starts_etcd && has_data) {
        Some(peer) => Err(Error::RestoredAt(peer.client_url().to_owned())),
        None => Ok(()),
    }
}

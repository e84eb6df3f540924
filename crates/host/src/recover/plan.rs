//! Plans a recovery from the request and the [`RecoveryFacts`], without side effects.

pub(super) mod stages;
pub(super) mod target;
pub(super) mod vetoes;

use std::path::PathBuf;

use etcdr_recovery::restore::members::Peer;
use etcdr_recovery::restore::revision::was_restored_after_revision;
use etcdr_repository::SnapshotName;
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::RecoverSource;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::support::skipped::SkippedData;

use super::assessment::faults::Fault;
use super::assessment::start::check_data;
use super::assessment::{Assessment, Problem};
use super::host::journal::{Journal, Origin, RecoveryPhase};
use super::host::local::{LocalDatabase, WalReplay, WalReplayState};
use super::omissions::Omissions;
use super::probe::backups::LiveCluster;
use super::probe::facts::{JournalState, RecoveryFacts};
use super::probe::split::{Holder, Side, Split};
use super::request::{Action, JoinOptions, Mode, Request};
use crate::Error;
use crate::error::recover::RecoverError;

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
    pub(crate) fn needs_checks(&self, request: &Request) -> bool {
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
        if matches!(self, Self::RestoreHostFiles | Self::ReclaimSpace | Self::PutBack) {
            return true;
        }
        let must_stop_etcd =
            *self == Self::StopPods || self.needs_stop() && facts.is_member_active();
        let awaits_operator = must_stop_etcd && facts.manual_control().is_some();
        facts.is_automated() && !awaits_operator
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
        request: &Request,
        facts: &RecoveryFacts,
        in_source: &[SkippedData],
    ) -> Omissions {
        let mut in_source = in_source.to_vec();
        if let Some(choice) = &request.choice {
            in_source.extend_from_slice(&choice.left_behind.skipped);
        }
        let in_source = &in_source;
        let database = facts.database.as_ref();
        match self {
            Self::Restore(sources) => {
                let revision = sources.first().and_then(|best| best.revision);
                Omissions::of_restore(&request.action, facts, revision, in_source)
            }
            Self::JoinCluster(_, options) => Omissions::of_join(facts, database, *options),
            Self::ResumeInterrupted(journal) if facts.journal_state == JournalState::Pending => {
                match journal.origin {
                    Origin::Cluster(_) => Omissions::of_join(facts, database, journal.join),
                    Origin::Point(_) | Origin::Database { .. } => {
                        let revision = journal.highest_revision;
                        Omissions::of_restore(&request.action, facts, revision, in_source)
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
            Origin::Point(name) => SourceLocation::Backup(name.parse().ok()?),
            Origin::Database { path, .. } => {
                let replay = journal.replay.clone();
                let directory = match &replay {
                    Some(replay) => replay.directory.clone(),
                    None => path.clone(),
                };
                SourceLocation::Database { file: path.clone(), directory, replay }
            }
            Origin::Cluster(_) => return None,
        };
        Some(Self { location, revision: None })
    }

    /// Returns the source for a backup, with the revision that its name shows.
    pub(crate) fn from_name(name: SnapshotName) -> Self {
        let mut revision = name.revision();
        if revision.is_none()
            && let Some(part) = name.part()
            && let Ok(id) = part.parse::<SnapshotId>()
        {
            revision = Some(id.revision());
        }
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

    fn is_side(&self, facts: &RecoveryFacts, side: &Side) -> bool {
        match &side.holder {
            Holder::Backup(name, _) => *name == self.name(),
            Holder::ThisHost(_) => self.is_data_dir(facts),
            Holder::Peer(_) => false,
        }
    }

    /// Returns the other side of a break, if this source is one of its sides.
    pub(crate) fn discarded_side<'a>(&self, facts: &'a RecoveryFacts) -> Option<&'a Side> {
        let mut others = Vec::new();
        for Split { sides: [first, second], .. } in facts.splits() {
            if self.is_side(facts, first) {
                others.push(second);
            } else if self.is_side(facts, second) {
                others.push(first);
            }
        }
        others.into_iter().max_by_key(|side| side.changes.unwrap_or(u64::MAX))
    }

    /// Returns the number of changes that restoring this source is known to discard.
    pub(crate) fn discarded_revision_count(&self, facts: &RecoveryFacts) -> u64 {
        if facts.splits().next().is_some() {
            let Some(side) = self.discarded_side(facts) else { return 0 };
            return side.changes.unwrap_or(0);
        }
        let Some(highest) = facts.max_restorable_revision() else { return 0 };
        let Some(mut counted_from) = self.revision else { return 0 };

        if let Some(snapshot) = &facts.backups.snapshot_manifest
            && let Some(lineage) = snapshot.lineage()
            && let Some(last_bump) = lineage.fingerprint.last_bump
        {
            counted_from = counted_from.max(last_bump);
        }
        let earlier = State::new(None, counted_from, None);
        let later = State::new(None, highest, None);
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
    request: &Request,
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
    request: &Request,
    facts: &RecoveryFacts,
    problem: Problem,
    task: &RecoveryTask,
) -> Option<TaskObjection> {
    let keeps_rehearsal = problem == Problem::Rehearsal && *task != RecoveryTask::UndoMove;
    if keeps_rehearsal || facts.proposal.is_some() && facts.move_obstacle.is_some() {
        return Some(TaskObjection::WrongRemedy);
    }

    let is_wrong_remedy = match task {
        RecoveryTask::Restore(sources) => {
            return find_objection_to_restore(request, facts, problem, sources);
        }
        RecoveryTask::MoveMember => {
            matches!(problem, Problem::ArchiveAdvancing | Problem::FilesMissing | Problem::DiskFull)
        }
        // Guard against replacing a healthy member by mistake.
        RecoveryTask::JoinCluster(_, options) => {
            let is_expected = matches!(problem, Problem::Replaced | Problem::CorruptAlarm);
            facts.own_status_if_serving().is_some() && !is_expected && !options.wait
        }
        RecoveryTask::UndoMove
        | RecoveryTask::ResumeInterrupted(_)
        | RecoveryTask::AlreadyJoined
        | RecoveryTask::RestoreHostFiles
        | RecoveryTask::StopPods
        | RecoveryTask::StartPods
        | RecoveryTask::SetAside
        | RecoveryTask::PutBack
        | RecoveryTask::ReclaimSpace => false,
    };
    if is_wrong_remedy && !request.force { Some(TaskObjection::WrongRemedy) } else { None }
}

fn find_objection_to_restore(
    request: &Request,
    facts: &RecoveryFacts,
    problem: Problem,
    sources: &[RestoreSource],
) -> Option<TaskObjection> {
    if !request.force {
        if facts.foreign_backups.is_some() && matches!(request.action, Action::RestoreBackup(_)) {
            return Some(TaskObjection::ForeignBackup);
        }
        if request.action != Action::Undo && !problem.needs_restore() {
            return Some(TaskObjection::WrongRemedy);
        }
    }

    if is_unverified(request, facts, sources) {
        return Some(TaskObjection::SourceChoiceRequired(SourceChoiceReason::Unverified));
    }
    if request.action != Action::Recover {
        return None;
    }
    source_choice_reason(facts, sources.first()).map(TaskObjection::SourceChoiceRequired)
}

/// Returns `true` if etcdr has chosen a backup that may be forged.
fn is_unverified(request: &Request, facts: &RecoveryFacts, sources: &[RestoreSource]) -> bool {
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
fn choose_task(request: &Request, facts: &RecoveryFacts) -> Result<RecoveryTask, Error> {
    if let Some(journal) = journal_to_continue(request, facts) {
        return Ok(RecoveryTask::ResumeInterrupted(Box::new(journal)));
    }

    if request.force && sets_installation_aside(&request.action, facts) {
        return Ok(RecoveryTask::SetAside);
    }

    let requested = facts.requested_database.as_ref();

    match &request.action {
        Action::Recover if !request.force && can_keep_data(facts) => Ok(RecoveryTask::MoveMember),
        Action::Recover => Ok(RecoveryTask::Restore(ranked_restore_sources(facts))),
        Action::RestoreBackup(name) => {
            let location = SourceLocation::Backup(name.clone());
            Ok(RecoveryTask::Restore(vec![RestoreSource { location, revision: name.revision() }]))
        }
        Action::RestoreDirectory(directory) => {
            if let Some(requested) = requested {
                return restore_of_database(requested);
            }
            // The facts of a diagnosis have only this host's own database.
            if let Some(own) = &facts.database
                && (*directory == own.path || directory == own.directory())
            {
                return restore_of_database(own);
            }
            Err(RecoverError::NoDatabase(directory.clone()).into())
        }
        Action::Undo if facts.installation_to_put_back().is_some() => Ok(RecoveryTask::PutBack),
        Action::Undo if has_only_moved(facts) || facts.is_rehearsal() => Ok(RecoveryTask::UndoMove),
        Action::Undo if facts.is_stopped_with_original_data => Ok(RecoveryTask::StartPods),
        Action::Undo => restore_of_database(requested.ok_or(Error::NothingToUndo)?),
        Action::Join(url, options) => {
            if !request.force
                && let Some(seed_revision) = options.seed_revision
                && let Some(status) = facts.own_status_if_serving()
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

fn restore_of_database(database: &LocalDatabase) -> Result<RecoveryTask, Error> {
    let Some(revision) = database.restorable_revision() else {
        return Err(RecoverError::NoDatabase(database.directory().to_owned()).into());
    };
    Ok(RecoveryTask::Restore(vec![RestoreSource::from_database(database, Some(revision))]))
}

/// Returns `true` if another installation is in the way of `action`, and is not its source.
fn sets_installation_aside(action: &Action, facts: &RecoveryFacts) -> bool {
    let Some(other) = facts.removable_installation() else { return false };
    match action {
        Action::Recover | Action::RestoreBackup(_) | Action::Join(..) => true,
        Action::RestoreDirectory(source) => {
            !other.paths.iter().any(|path| source.starts_with(path))
        }
        Action::Undo | Action::RestoreFiles | Action::Stop | Action::ReclaimSpace => false,
    }
}

/// Returns `true` if a moving member has intact, current data, and a quorum to change its peer URL.
fn can_keep_data(facts: &RecoveryFacts) -> bool {
    let Some(record) = facts.moving() else { return false };
    if record.is_new_machine || record.swap.is_some() {
        return false;
    }

    if let Some((_, status)) = facts.serving_peer() {
        // Before etcd 3.5.31, the update of a learner's peer URLs promotes it.
        if status.members.iter().any(|member| member.name == facts.member_name && member.learner) {
            return false;
        }
    } else if facts.current_peers().next().is_some() {
        return false;
    }
    check_data(facts, &Fault::Stopped).allows_start()
}

/// Returns `true` if the last recovery includes a move, and has not touched the data.
fn has_only_moved(facts: &RecoveryFacts) -> bool {
    let Some(journal) = &facts.journal else { return false };
    if journal.keeps_data() {
        return true;
    }
    let is_untouched = facts.is_stopped_with_original_data
        || journal.done == RecoveryPhase::Decided && journal.inode.is_none();
    journal.moved.is_some() && facts.unfinished_journal().is_some() && is_untouched
}

/// Returns the journal of an interrupted recovery, if the request resumes it and it can be resumed.
fn journal_to_continue(request: &Request, facts: &RecoveryFacts) -> Option<Journal> {
    let journal = facts.unfinished_journal()?;
    if journal.moved.as_ref() != facts.moving() {
        return None;
    }
    let key = request.action.journal_key();
    let is_requested = request.action == Action::Recover || key.is_some() && key == journal.request;
    if !is_requested {
        return None;
    }

    // If the restored data has been lost again, there is nothing to start etcd on.
    let awaits_data = journal.done == RecoveryPhase::Decided
        || journal.done == RecoveryPhase::Restored && matches!(journal.origin, Origin::Cluster(_));
    let has_data = facts.database.as_ref().is_some_and(|data| data.intact_revision().is_some());
    if !awaits_data && !has_data {
        return None;
    }

    let join = if let Action::Join(_, options) = request.action { options } else { journal.join };
    Some(Journal { join, ..journal.clone() })
}

/// Returns the sources that may be chosen automatically, best first. Copies of a data directory are
/// never chosen automatically, nor is data without writes.
fn ranked_restore_sources(facts: &RecoveryFacts) -> Vec<RestoreSource> {
    let Some(local) = local_source(facts) else { return Vec::from_iter(backup_source(facts)) };

    // Revisions do not rank the sides of a break.
    if let Some(split) = facts.backup_splits.iter().find(|split| split.own_side().is_some()) {
        let [saved, own] = &split.sides;
        if own.has_client_writes && !saved.has_client_writes {
            return vec![local];
        }
        return Vec::from_iter(backup_source(facts));
    }

    let Some(backup) = backup_source(facts) else { return vec![local] };
    let is_local_better = if local.revision == backup.revision {
        wins_tie_with_backup(facts)
    } else {
        local.revision > backup.revision
    };
    if is_local_better { vec![local, backup] } else { vec![backup, local] }
}

/// Returns the backup that may be chosen automatically.
fn backup_source(facts: &RecoveryFacts) -> Option<RestoreSource> {
    // `now` can fall back to an earlier point if the newest is corrupt, but would also follow an
    // agent to the other side of a break.
    let points = match facts.splits().next() {
        Some(_) => facts.backups.pinned_recovery_points(),
        None => facts.backups.recovery_points.clone(),
    };
    let point = points.first()?;

    // A serving cluster that never had a write can still rehearse a recovery.
    let is_unused =
        facts.own_status_if_serving().is_some_and(|status| status.revision == Revision::FIRST);
    if point.revision == Some(Revision::FIRST) && !is_unused {
        return None;
    }
    let location = SourceLocation::Backup(point.name.parse().ok()?);
    Some(RestoreSource { location, revision: point.revision })
}

/// Returns this host's data directory, if it may be chosen automatically.
fn local_source(facts: &RecoveryFacts) -> Option<RestoreSource> {
    let database = facts.database.as_ref()?;
    let revision = facts.local_restorable_revision()?;
    if revision <= Revision::FIRST || facts.serves_wrong_data() || database.wal_needs_empty_base() {
        return None;
    }
    Some(RestoreSource::from_database(database, Some(revision)))
}

/// Returns `true` if the data directory is better than a backup at the same revision. Changes to
/// users, roles and leases raise no revision and are not archived, so only a snapshot that is
/// further along the same Raft log can have more of them than an intact directory.
fn wins_tie_with_backup(facts: &RecoveryFacts) -> bool {
    let Some(data) = &facts.database else { return false };
    if data.intact_revision().is_none() {
        return false;
    }
    let Some(snapshot) = &facts.backups.snapshot_manifest else { return true };
    let Some((_, index)) = data.raft_position else { return true };
    let is_snapshot_ahead =
        snapshot.cluster_id == data.cluster_id && snapshot.raft_index > Some(index);
    !is_snapshot_ahead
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

    let is_wal_locked = database.is_some_and(|database| {
        database.wal == WalReplayState::Locked && database.corruption.is_some()
    });

    if is_wal_locked {
        Some(SourceChoiceReason::LockedWal)
    } else if has_source && discards_client_writes {
        Some(SourceChoiceReason::Split)
    } else if !facts.backups.other_lost_ends.is_empty() {
        Some(SourceChoiceReason::SeveralLostEnds)
    } else if LiveCluster::need_choice(&facts.backups.live_clusters) {
        Some(SourceChoiceReason::SeveralLiveClusters)
    } else if has_source && !keeps_own_side && !facts.backups.disputed.is_empty() {
        Some(SourceChoiceReason::OrderUnknown)
    } else if has_source && facts.has_corrupt_alarm() {
        Some(SourceChoiceReason::CorruptAlarm)
    } else if has_source && facts.backups.recent_mass_deletion.is_some() {
        Some(SourceChoiceReason::MassDeletion)
    } else if has_source && facts.are_backups_from_clone {
        Some(SourceChoiceReason::BackupsFromClone)
    } else if keeps_own_side && database.is_some_and(|database| database.etcd_replays_more) {
        Some(SourceChoiceReason::EtcdReplaysMore)
    } else if has_more_on_empty_base {
        Some(SourceChoiceReason::WalNeedsEmptyBase)
    } else {
        None
    }
}

/// Returns the options with which the other hosts join a cluster restored from `source`.
pub(crate) fn join_options(
    request: &Request,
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
pub(crate) fn removable_members(request: &Request, facts: &RecoveryFacts) -> Vec<String> {
    let mut names = request.give_up.clone();
    if let Some(record) = facts.moving()
        && !record.is_new_machine
    {
        names.push(record.host.clone());
    }
    if let Some(journal) = journal_to_continue(request, facts) {
        names.extend(journal.stopped);
    }
    names
}

/// Returns `true` if a peer must still be declared stopped before this host may restore.
pub(crate) fn needs_stop_declaration(
    request: &Request,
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
    request: &Request,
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

    let mut running = Vec::new();
    let mut undeclared = Vec::new();
    for peer in &facts.peers {
        let name = &peer.member.name;
        if peer.state.is_running() {
            running.push(name.clone());
        } else if needs_stop_declaration(request, facts, peer) && !already_declared.contains(name) {
            undeclared.push(name.clone());
        }
    }

    if !running.is_empty() {
        return Err(Error::OthersRun(running));
    }
    if !undeclared.is_empty() {
        return Err(Error::OthersUnconfirmed(undeclared));
    }
    Ok(())
}

/// Returns an error if the task would start etcd on old data while a peer runs a restored cluster.
fn check_cluster_not_replaced(facts: &RecoveryFacts, task: &RecoveryTask) -> Result<(), Error> {
    // Restoring host files starts etcd only if its settings are among the files.
    let starts_etcd = *task == RecoveryTask::StartPods
        || facts.host_health.needs_restorable_files
        || facts.is_held;
    // etcd may serve from a database that etcdr finds corrupt, or cannot read.
    let has_data = *task == RecoveryTask::StartPods || facts.local_revision().is_some();
    if !starts_etcd || !has_data {
        return Ok(());
    }

    let Some(own_id) = facts.own_cluster_id() else { return Ok(()) };
    for peer in &facts.peers {
        if let Some(status) = peer.state.status()
            && status.cluster_id != own_id
            && Some(status.revision) > facts.local_revision()
        {
            return Err(Error::RestoredAt(peer.client_url().to_owned()));
        }
    }
    Ok(())
}

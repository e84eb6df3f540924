//! Lists the stages of a task. `--dry-run` describes this list, and `--yes` runs it.

use super::{RecoveryPlan, RecoveryTask, RestoreSource};
use crate::platform::member::LocalMember;
use crate::recover::host::journal::{Journal, Origin, RecoveryPhase};
use crate::recover::host::relocation::{MoveRecord, Relocation};
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::probe::split::Split;
use crate::recover::request::RecoveryRequest;

const RECLAIM_STEPS: [&str; 4] = [
    "Save a snapshot, if possible",
    "Compact the history, up to the last archived revision if continuous backup is running",
    "Defragment one member at a time",
    "Disarm the NOSPACE alarms if every member is under its quota",
];

/// A part of a recovery. Each is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Issue the certificates of a move, and store both versions of its files.
    PrepareMove,
    SaveCurrentData,
    ReclaimSpace,
    SetAside,
    PutBack,
    RestoreFiles,
    /// Start a host that had lost its files but not its data.
    StartOnRestoredFiles,
    /// Hold etcd down, and record that in the repository.
    Stop,
    /// Start a stopped host again on its own data.
    Start,
    /// Only confirm that a host works which has joined already.
    ConfirmJoined,
    /// Write the journal, and run the stages whose progress it records.
    Journaled(Vec<JournaledStage>),
}

/// A part of a restore, a join or a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JournaledStage {
    /// Change the member's peer URLs while a quorum exists, because the stop may end it.
    UpdatePeerUrls,
    /// Hold etcd down, and exchange the files of any move.
    Hold,
    ReplaceData,
    StartRestored,
    /// Identify the cluster to join, and remove the lost members that block the join.
    FindCluster,
    RetireMember,
    /// Add the learner, and write its IDs to the disk, where they override etcd's settings.
    PrepareLearner,
    /// End this run with the command that starts etcd. The next run continues.
    HandOver,
    Join,
    StartMoved,
    /// Start etcd at the address from before the move, and finish the journal.
    ReturnToOldAddress,
    /// Start an etcd that an interrupted run has already confirmed.
    Release,
    ConfirmPlatform,
    AnnounceMove,
    AwaitPeers,
    /// Save a snapshot, and finish the journal.
    Finish,
    /// Start any API server of a rehearsal, and finish the journal.
    FinishRehearsal,
}

/// Returns the stages of a plan, without those that do not apply to this host.
pub(crate) fn list_stages(facts: &RecoveryFacts, plan: &RecoveryPlan) -> Vec<Stage> {
    use RecoveryPhase::Decided;
    let has_move = facts.relocation.is_some();
    let is_renumbered = facts.relocation.as_ref().is_some_and(|it| it.record.from != it.record.to);
    let awaits_start =
        facts.manual_control().is_some() && (plan.task.needs_stop() || !facts.is_member_active());
    let journaled = |kind, done| {
        let mut stages = journaled_stages(kind, done, is_renumbered);
        if facts.is_rehearsing() && kind == Kind::Restore {
            stages.truncate(
                stages.iter().take_while(|it| **it != JournaledStage::ConfirmPlatform).count(),
            );
            stages.push(JournaledStage::FinishRehearsal);
        }
        Stage::Journaled(if awaits_start { until_start(stages) } else { stages })
    };
    let (starts_move, restores_files, last) = match &plan.task {
        RecoveryTask::ReclaimSpace => return vec![Stage::ReclaimSpace],
        RecoveryTask::SetAside => return vec![Stage::SetAside],
        RecoveryTask::PutBack => return vec![Stage::PutBack],
        RecoveryTask::Restore(_) => (true, true, journaled(Kind::Restore, Decided)),
        RecoveryTask::JoinCluster(..) => (true, true, journaled(Kind::Join, Decided)),
        RecoveryTask::MoveMember => (true, true, journaled(Kind::Move, Decided)),
        RecoveryTask::UndoMove => (false, false, journaled(Kind::UndoMove, Decided)),
        RecoveryTask::ResumeInterrupted(journal) => {
            (false, true, journaled(Kind::of(journal), journal.done))
        }
        RecoveryTask::AlreadyJoined => (false, false, Stage::ConfirmJoined),
        RecoveryTask::RestoreHostFiles => (false, true, Stage::StartOnRestoredFiles),
        RecoveryTask::StopPods => (false, false, Stage::Stop),
        RecoveryTask::StartPods => (false, true, Stage::Start),
    };

    let saves = plan.replaces_newest_data || ends_lineage(facts, &plan.task);
    let stages = [
        (starts_move && has_move, Stage::PrepareMove),
        (
            saves && facts.member.is_some() && !awaits_start && !facts.is_rehearsal(),
            Stage::SaveCurrentData,
        ),
        // A move writes the missing files together with those that it changes.
        (restores_files && !has_move && facts.backups.host_files.is_some(), Stage::RestoreFiles),
        (facts.member.is_some(), last),
    ];
    stages.into_iter().filter_map(|(applies, stage)| applies.then_some(stage)).collect()
}

/// The kind of recovery that a journal records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Restore,
    Join,
    Move,
    UndoMove,
}

impl Kind {
    pub(crate) fn of(journal: &Journal) -> Self {
        if journal.moved.as_ref().is_some_and(|record| record.is_reversed) {
            Self::UndoMove
        } else if journal.keeps_data() {
            Self::Move
        } else if matches!(journal.origin, Origin::Cluster(_)) {
            Self::Join
        } else {
            Self::Restore
        }
    }
}

/// Returns the stages that remain once the phase `done` has been completed.
fn journaled_stages(kind: Kind, done: RecoveryPhase, is_renumbered: bool) -> Vec<JournaledStage> {
    use JournaledStage as S;
    use RecoveryPhase::{Confirmed, Decided, Restored, Started};
    let mut stages = match (kind, done) {
        (Kind::UndoMove, _) => return vec![S::UpdatePeerUrls, S::Hold, S::ReturnToOldAddress],
        (_, Confirmed | Started) => vec![S::Release],
        (Kind::Restore, Decided) => vec![S::Hold, S::ReplaceData, S::StartRestored],
        (Kind::Restore, Restored) => vec![S::StartRestored],
        (Kind::Join, Decided) => vec![S::Hold, S::FindCluster, S::RetireMember, S::Join],
        (Kind::Join, Restored) => vec![S::Join],
        (Kind::Move, Decided) => vec![S::UpdatePeerUrls, S::Hold, S::StartMoved],
        (Kind::Move, Restored) => vec![S::UpdatePeerUrls, S::StartMoved],
    };
    stages.push(S::ConfirmPlatform);
    stages.extend(is_renumbered.then_some(S::AnnounceMove));
    stages.extend((kind == Kind::Restore).then_some(S::AwaitPeers));
    stages.push(S::Finish);
    stages
}

/// Returns the `stages` that precede the start of etcd, which is left to the operator.
fn until_start(mut stages: Vec<JournaledStage>) -> Vec<JournaledStage> {
    use JournaledStage as S;

    let is_join = stages.contains(&S::Join);
    let starts = [S::StartRestored, S::Join, S::StartMoved, S::ReturnToOldAddress, S::Release];
    stages.truncate(stages.iter().take_while(|stage| !starts.contains(stage)).count());
    stages.extend(is_join.then_some(S::PrepareLearner));
    stages.push(S::HandOver);
    stages
}

/// Returns `true` if the task discards a running member's side of a break, and with it the writes
/// of clients.
fn ends_lineage(facts: &RecoveryFacts, task: &RecoveryTask) -> bool {
    let own_sides = || facts.splits().filter_map(Split::own_side);
    let has_writes = own_sides().any(|side| side.has_client_writes);

    let is_discarded = if let RecoveryTask::Restore(sources) = task {
        has_writes && !sources.iter().any(|source| source.is_data_dir(facts))
    } else if let RecoveryTask::JoinCluster(_, options) = task {
        let is_unmeasured = own_sides().next().is_none() && facts.serves_wrong_data();
        options.rollback && (has_writes || is_unmeasured)
    } else {
        false
    };
    is_discarded && facts.own_member_state.status().is_some()
}

/// Describes the stages of a plan, for `--dry-run`.
pub(crate) fn describe_stages(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
) -> Vec<String> {
    let Some(member) = &facts.member else { return Vec::new() };
    let phrases = &member.profile.phrases;
    let describe = |stage| match stage {
        Stage::PrepareMove | Stage::RestoreFiles => describe_files(facts),
        Stage::SaveCurrentData => to_strings(&["Save a snapshot of the current data"]),
        Stage::ReclaimSpace => to_strings(&RECLAIM_STEPS),
        Stage::SetAside => to_strings(&[
            "Stop the other installation, and rename the files that are in the way",
            "Diagnose again, and continue if that needs no further decision",
        ]),
        Stage::PutBack => {
            to_strings(&["Put back the files that were set aside, and start their unit"])
        }
        Stage::StartOnRestoredFiles => Vec::new(),
        Stage::Stop => {
            to_strings(&[phrases.hold, "Record in the repository that this host has stopped"])
        }
        Stage::Start => to_strings(&[phrases.release]),
        Stage::ConfirmJoined => to_strings(&phrases.control_plane),
        Stage::Journaled(stages) => {
            let describe = |stage| describe_journaled(request, member, &plan.task, stage);
            stages.into_iter().flat_map(describe).collect()
        }
    };
    list_stages(facts, plan).into_iter().flat_map(describe).collect()
}

fn describe_journaled(
    request: &RecoveryRequest,
    member: &LocalMember,
    task: &RecoveryTask,
    stage: JournaledStage,
) -> Vec<String> {
    let phrases = &member.profile.phrases;
    let directory = member.data_dir.display();
    let text = match stage {
        JournaledStage::UpdatePeerUrls => "Update the peer URL, if the cluster is serving",
        JournaledStage::Hold if source_of(task).is_some() => {
            return to_strings(&["Check that no other member is running", phrases.hold]);
        }
        JournaledStage::Hold => phrases.hold,
        JournaledStage::ReplaceData => {
            let source = source_of(task).map(|source| source.name()).unwrap_or_default();
            &format!("Restore {source} with a revision bump, and move {directory} aside")
        }
        JournaledStage::StartRestored => {
            "Start etcd, and check its cluster ID, revision and HashKV"
        }
        JournaledStage::FindCluster => {
            return request.give_up.iter().map(|name| describe_removal(name)).collect();
        }
        JournaledStage::RetireMember => {
            let url = task.join().map_or("", |(url, _)| url);
            &format!("Remove this member from the cluster at {url}, and move {directory} aside")
        }
        JournaledStage::PrepareLearner => "Add a learner, and prepare its data directory",
        JournaledStage::HandOver => "Print the commands that start etcd and finish the recovery",
        JournaledStage::Join => "Join as a learner, catch up, and become a voting member",
        JournaledStage::StartMoved => "Start etcd on its data, with the new peer URL",
        JournaledStage::ReturnToOldAddress => "Put back the old files, and start etcd on its data",
        JournaledStage::Release => phrases.release,
        JournaledStage::ConfirmPlatform => return to_strings(&phrases.control_plane),
        JournaledStage::AnnounceMove => "Announce the new address, as far as this host can",
        JournaledStage::AwaitPeers => return Vec::new(),
        JournaledStage::Finish => "Save a snapshot",
        JournaledStage::FinishRehearsal => "Start any API server, but no controller and no pod",
    };
    vec![text.to_owned()]
}

fn source_of(task: &RecoveryTask) -> Option<RestoreSource> {
    if let RecoveryTask::ResumeInterrupted(journal) = task {
        return RestoreSource::from_journal(journal).filter(|_| !journal.keeps_data());
    }
    task.sources().first().cloned()
}

/// Returns one line for each file that is restored, or that a move changes.
fn describe_files(facts: &RecoveryFacts) -> Vec<String> {
    let restorable = facts.host_health.restorable_files.iter();
    let mut lines: Vec<_> = restorable.map(|file| format!("Restore {}", file.display())).collect();
    if let Some(Relocation { record: MoveRecord { host, to, .. }, changes, .. }) = &facts.relocation
    {
        let edited = changes.edited.iter().map(|file| file.path.display());
        lines.extend(edited.map(|path| format!("Adapt {path} to {host} at {to}")));
        let reissued = changes.reissued.iter().map(|path| path.display());
        lines.extend(reissued.map(|path| format!("Renew {path} and its key")));
    }
    lines
}

pub(crate) fn describe_removal(names: &str) -> String {
    format!("The join removes the lost {names} from the cluster, which --undo cannot reverse")
}

fn to_strings(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

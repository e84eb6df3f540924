//! Lists the stages of a task. `--dry-run` describes this list, and `--yes` runs it.

use etcdr_platform::member::LocalMember;

use super::{RecoveryPlan, RecoveryTask, RestoreSource};
use crate::recover::host::journal::{Journal, Origin, RecoveryPhase};
use crate::recover::host::relocation::{MoveRecord, Relocation};
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::probe::split::Split;
use crate::recover::request::Request;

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
    let task = &plan.task;
    let last = match task {
        RecoveryTask::ReclaimSpace => return vec![Stage::ReclaimSpace],
        RecoveryTask::SetAside => return vec![Stage::SetAside],
        RecoveryTask::PutBack => return vec![Stage::PutBack],
        RecoveryTask::Restore(_) => journaled_stage(facts, task, Kind::Restore, Decided),
        RecoveryTask::JoinCluster(..) => journaled_stage(facts, task, Kind::Join, Decided),
        RecoveryTask::MoveMember => journaled_stage(facts, task, Kind::Move, Decided),
        RecoveryTask::UndoMove => journaled_stage(facts, task, Kind::UndoMove, Decided),
        RecoveryTask::ResumeInterrupted(journal) => {
            journaled_stage(facts, task, Kind::of(journal), journal.done)
        }
        RecoveryTask::AlreadyJoined => Stage::ConfirmJoined,
        RecoveryTask::RestoreHostFiles => Stage::StartOnRestoredFiles,
        RecoveryTask::StopPods => Stage::Stop,
        RecoveryTask::StartPods => Stage::Start,
    };

    let mut stages = Vec::new();
    let has_move = facts.relocation.is_some();
    let starts_move = matches!(
        task,
        RecoveryTask::Restore(_) | RecoveryTask::JoinCluster(..) | RecoveryTask::MoveMember
    );
    if starts_move && has_move {
        stages.push(Stage::PrepareMove);
    }

    let saves = plan.replaces_newest_data || ends_lineage(facts, task);
    if saves && facts.member.is_some() && !awaits_start(facts, task) && !facts.is_rehearsal() {
        stages.push(Stage::SaveCurrentData);
    }

    let restores_files = !matches!(
        task,
        RecoveryTask::UndoMove | RecoveryTask::AlreadyJoined | RecoveryTask::StopPods
    );
    // A move writes the missing files together with those that it changes.
    if restores_files && !has_move && facts.backups.host_files.is_some() {
        stages.push(Stage::RestoreFiles);
    }

    if facts.member.is_some() {
        stages.push(last);
    }
    stages
}

/// Returns `true` if the operator must start etcd before the task can finish.
fn awaits_start(facts: &RecoveryFacts, task: &RecoveryTask) -> bool {
    facts.manual_control().is_some() && (task.needs_stop() || !facts.is_member_active())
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

/// Returns the part of a journaled recovery that this run executes.
fn journaled_stage(
    facts: &RecoveryFacts,
    task: &RecoveryTask,
    kind: Kind,
    done: RecoveryPhase,
) -> Stage {
    let stages = remaining_stages(facts, kind, done);
    if awaits_start(facts, task) {
        return Stage::Journaled(until_start(stages));
    }
    Stage::Journaled(stages)
}

/// Returns the stages that remain once the phase `done` has been completed.
fn remaining_stages(facts: &RecoveryFacts, kind: Kind, done: RecoveryPhase) -> Vec<JournaledStage> {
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
    if kind == Kind::Restore && facts.is_rehearsing() {
        stages.push(S::FinishRehearsal);
        return stages;
    }

    stages.push(S::ConfirmPlatform);
    if let Some(Relocation { record, .. }) = &facts.relocation
        && record.from != record.to
    {
        stages.push(S::AnnounceMove);
    }
    if kind == Kind::Restore {
        stages.push(S::AwaitPeers);
    }
    stages.push(S::Finish);
    stages
}

/// Returns the `stages` that precede the start of etcd, which is left to the operator.
fn until_start(mut stages: Vec<JournaledStage>) -> Vec<JournaledStage> {
    use JournaledStage as S;

    let is_join = stages.contains(&S::Join);
    let starts = [S::StartRestored, S::Join, S::StartMoved, S::ReturnToOldAddress, S::Release];
    if let Some(first_start) = stages.iter().position(|stage| starts.contains(stage)) {
        stages.truncate(first_start);
    }
    if is_join {
        stages.push(S::PrepareLearner);
    }
    stages.push(S::HandOver);
    stages
}

/// Returns `true` if the task discards a running member's side of a break, and with it the writes
/// of clients.
fn ends_lineage(facts: &RecoveryFacts, task: &RecoveryTask) -> bool {
    let own_sides: Vec<_> = facts.splits().filter_map(Split::own_side).collect();
    let has_writes = own_sides.iter().any(|side| side.has_client_writes);

    let is_discarded = if let RecoveryTask::Restore(sources) = task {
        has_writes && !sources.iter().any(|source| source.is_data_dir(facts))
    } else if let RecoveryTask::JoinCluster(_, options) = task {
        let is_unmeasured = own_sides.is_empty() && facts.serves_wrong_data();
        options.rollback && (has_writes || is_unmeasured)
    } else {
        false
    };
    is_discarded && facts.own_member_state.status().is_some()
}

/// Describes the stages of a plan, for `--dry-run`.
pub(crate) fn describe_stages(
    request: &Request,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
) -> Vec<String> {
    let Some(member) = &facts.member else { return Vec::new() };
    let phrases = &member.profile.phrases;

    let mut lines = Vec::new();
    for stage in list_stages(facts, plan) {
        match stage {
            Stage::PrepareMove | Stage::RestoreFiles => lines.extend(describe_files(facts)),
            Stage::SaveCurrentData => lines.push("Save a snapshot of the current data".to_owned()),
            Stage::ReclaimSpace => lines.extend(to_strings(&RECLAIM_STEPS)),
            Stage::SetAside => lines.extend(to_strings(&[
                "Stop the other installation, and rename the files that are in the way",
                "Diagnose again, and continue if that needs no further decision",
            ])),
            Stage::PutBack => {
                lines.push("Put back the files that were set aside, and start their unit".into());
            }
            Stage::StartOnRestoredFiles => {}
            Stage::Stop => {
                lines.push(phrases.hold.to_owned());
                lines.push("Record in the repository that this host has stopped".to_owned());
            }
            Stage::Start => lines.push(phrases.release.to_owned()),
            Stage::ConfirmJoined => lines.extend(to_strings(&phrases.control_plane)),
            Stage::Journaled(stages) => {
                for stage in stages {
                    lines.extend(describe_journaled(request, member, &plan.task, stage));
                }
            }
        }
    }
    lines
}

fn describe_journaled(
    request: &Request,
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
            let (url, _) = task.join().unwrap_or_default();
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
    match task {
        RecoveryTask::ResumeInterrupted(journal) if journal.keeps_data() => None,
        RecoveryTask::ResumeInterrupted(journal) => RestoreSource::from_journal(journal),
        _ => task.sources().first().cloned(),
    }
}

/// Returns one line for each file that is restored, or that a move changes.
fn describe_files(facts: &RecoveryFacts) -> Vec<String> {
    let restorable = facts.host_health.restorable_files.iter();
    let mut lines: Vec<_> = restorable.map(|file| format!("Restore {}", file.display())).collect();
    if let Some(Relocation { record: MoveRecord { host, to, .. }, changes, .. }) = &facts.relocation
    {
        for file in &changes.edited {
            lines.push(format!("Adapt {} to {host} at {to}", file.path.display()));
        }
        for path in &changes.reissued {
            lines.push(format!("Renew {} and its key", path.display()));
        }
    }
    lines
}

pub(crate) fn describe_removal(names: &str) -> String {
    format!("The join removes the lost {names} from the cluster, which --undo cannot reverse")
}

fn to_strings(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

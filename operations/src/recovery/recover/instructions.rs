//! Converts a plan into the commands to run on each host and into a list of steps, without side
//! effects.

use etcdr_schemas::Subcommand;
use etcdr_schemas::report::RecoverInstruction;

use super::advice::host_instruction;
use super::choice::choose_between_backups_and_others;
use super::facts::RecoveryFacts;
use super::journal::{Origin, RecoveryPhase};
use super::local::{LocalDatabase, WalReplay};
use super::members::{MemberState, Peer};
use super::plan::{
    RecoveryPlan, RecoveryTask, RestoreSource, SourceChoiceReason, SourceLocation, join_options,
    needs_stop_declaration,
};
use super::platform::{EtcdPlatform, ManualRestore, instruction_without_host};
use super::request::{Action, Request};

/// Returns the commands that execute a plan whose preflight checks have passed.
pub(super) fn plan_instructions(
    request: &Request,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
) -> Vec<RecoverInstruction> {
    let why = match &plan.task {
        RecoveryTask::Restore(sources) => {
            let Some(source) = sources.first() else { return Vec::new() };
            return restore_instructions(request, facts, plan, source);
        }
        RecoveryTask::AlreadyJoined => return Vec::new(),
        RecoveryTask::ResumeInterrupted(_) => "To continue the recovery:",
        _ => "To proceed:",
    };

    let command = render_with_peer_flags(request, &request.action, request.force, &[], false);
    vec![host_instruction(&facts.member_name, why, command)]
}

/// Renders the command for `action`, with the `--give-up` and `--others-stopped` flags from both
/// the request and the arguments.
fn render_with_peer_flags(
    request: &Request,
    action: &Action,
    force: bool,
    give_up: &[&Peer],
    others_stopped: bool,
) -> String {
    let mut command = action.command().args(force.then_some("--restore"));
    for name in request.give_up.iter().chain(give_up.iter().map(|peer| &peer.member.name)) {
        command = command.args(["--give-up"]).value(name);
    }

    let others_stopped = request.others_stopped || others_stopped;
    request
        .render_command(command.args(others_stopped.then_some("--others-stopped")).args(["--yes"]))
}

/// Returns one command per host for a restore. The command for this host names the source
/// explicitly, because running the other hosts' commands changes which source would be chosen.
fn restore_instructions(
    request: &Request,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
    source: &RestoreSource,
) -> Vec<RecoverInstruction> {
    let Some(host) = &facts.kubeadm_host else {
        return manual_restore_instructions(request, facts, source);
    };

    let is_joining = |peer: &&Peer| {
        let is_given_up = request.give_up.contains(&peer.member.name);
        peer.state.is_running()
            || peer.state == MemberState::ConnectionRefused
                && !peer.is_former_member
                && !is_given_up
    };
    let (joining, not_joining): (Vec<_>, Vec<_>) = facts.peers.iter().partition(is_joining);
    let is_undeclared = |peer: &&Peer| needs_stop_declaration(request, facts, peer);
    let give_up: Vec<_> = not_joining.into_iter().filter(is_undeclared).collect();

    let join = Action::Join(host.client_url(), join_options(request, facts, source));
    let join_why = "Stop this host, wait for the restored cluster, and join that cluster:";
    let mut instructions: Vec<_> = joining
        .iter()
        .map(|peer| {
            host_instruction(&peer.member.name, join_why, request.render_confirmed_command(&join))
        })
        .collect();

    let mut why = String::new();
    if !give_up.is_empty() {
        let names: Vec<_> = give_up.iter().map(|peer| peer.member.name.as_str()).collect();
        why += &format!(
            "An unreachable host may still be running behind a network partition. Make sure that \
             {} cannot be running etcd. ",
            names.join(" and ")
        );
    }
    why += if joining.is_empty() {
        "Restore:"
    } else {
        "Once the other hosts have stopped, restore this host:"
    };

    let action = if request.action == Action::Undo { Action::Undo } else { source.to_action() };
    let force = request.force || action != Action::Undo && !plan.situation.needs_restore();
    let command = render_with_peer_flags(request, &action, force, &give_up, !joining.is_empty());
    instructions.push(host_instruction(&facts.member_name, why, command));
    instructions
}

/// Returns the manual restore steps for a host without kubeadm's static pods.
fn manual_restore_instructions(
    request: &Request,
    facts: &RecoveryFacts,
    source: &RestoreSource,
) -> Vec<RecoverInstruction> {
    let is_uncorrupted = |database: &LocalDatabase| database.corruption.is_none();
    let is_intact =
        facts.requested_database.as_ref().or(facts.database.as_ref()).is_some_and(is_uncorrupted);
    let verify = Subcommand::Verify.command();
    let restore = Subcommand::Restore.command();

    let (verify, restore) = match &source.location {
        SourceLocation::Backup(name) => (Some(verify.value(name)), restore.value(name)),
        SourceLocation::Database {
            replay: Some(WalReplay { snapshot: Some(id), wal_dir, .. }),
            ..
        } => {
            (Some(verify.value(id)), restore.value(id).args(["--replay"]).value(wal_dir.display()))
        }
        SourceLocation::Database { file, directory, .. } => (
            is_intact.then(|| verify.args(["--file"]).value(file.display())),
            restore.args(["--file"]).value(directory.display()),
        ),
    };
    let has_lost_files = !facts.host_health.restorable_files.is_empty();

    let restore = ManualRestore {
        host_name: &facts.member_name,
        data_dir: &facts.data_dir,
        verify_command: verify,
        base_restore_command: restore,
        backup_name: if let SourceLocation::Backup(name) = &source.location {
            Some(name)
        } else {
            None
        },
        is_intact_data_dir: is_intact && source.is_data_dir(facts),
        is_kubernetes: facts.cluster_uid().is_some(),
        restore_files_command: has_lost_files
            .then(|| request.render_confirmed_command(&Action::RestoreFiles)),
        render_command: &|command| request.render_command(command),
    };
    restore.instructions(EtcdPlatform::detect(&facts.data_dir, facts.backups.host_files.as_ref()))
}

/// Returns the instructions for choosing a source: the reason for the choice, and one command per
/// source. Each command previews that restore and prints the commands that execute it.
pub(super) fn source_choice_instructions(
    request: &Request,
    facts: &RecoveryFacts,
    choice_reason: SourceChoiceReason,
) -> Vec<RecoverInstruction> {
    let reason = match choice_reason {
        SourceChoiceReason::Split => {
            return choose_between_backups_and_others(request, facts, request.force);
        }
        SourceChoiceReason::CorruptAlarm => {
            "etcd raised a CORRUPT alarm, so the newest data may be corrupt."
        }
        SourceChoiceReason::MassDeletion => {
            "Many objects were deleted recently, so they are missing from the newest data."
        }
        SourceChoiceReason::BackupsFromClone => {
            "The newest backups are from a clone at other addresses."
        }
        SourceChoiceReason::WalNeedsEmptyBase => {
            "The database is lost, but its WAL seems to contain the cluster's whole history. Use \
             the WAL only if no data was ever restored into this cluster."
        }
        SourceChoiceReason::LockedWal => {
            let why = "etcd is running on a corrupt database, and its WAL may contain writes that \
                       are not in any backup. Stop etcd so that the WAL can be examined:";
            let diagnose_again = request.render_command(Action::Recover.command());
            let stop = request.render_confirmed_command(&Action::Stop);
            return vec![host_instruction(
                &facts.member_name,
                why,
                format!("{stop} && {diagnose_again}"),
            )];
        }
    };

    let local = facts.database.iter().filter(|_| facts.local_restorable_revision().is_some());
    let backups = facts.backups.offered_recovery_points().into_iter();
    let actions = local
        .map(|data| Action::RestoreDirectory(data.directory().to_owned()))
        .chain(backups.filter_map(|point| point.name.parse().ok()).map(Action::RestoreBackup));
    let preview = |action: Action| {
        let command = action.command().args(request.force.then_some("--restore"));
        instruction_without_host("Or:", [request.render_command(command)])
    };

    let mut choices: Vec<_> = actions.map(preview).collect();
    if let Some(first) = choices.first_mut() {
        first.why = format!("{reason} Choose a source. These commands only show a preview:");
    }
    choices
}

/// Returns the descriptions of a task's steps, which `--dry-run` prints.
pub(super) fn dry_run_steps(facts: &RecoveryFacts, task: &RecoveryTask) -> Vec<String> {
    const STOP_STEP: &str =
        "Move the manifests away, restart the kubelet, and stop etcd and the API server";
    let directory = facts.data_dir.display();
    let restore_steps = |source: &str| {
        vec![
            "Check that no other member is running".to_owned(),
            STOP_STEP.to_owned(),
            format!("Restore {source} with a revision bump, and move {directory} aside"),
            "Start etcd, and check its cluster ID, revision and HashKV".to_owned(),
        ]
    };
    let join_steps = |url: &str| {
        vec![
            STOP_STEP.to_owned(),
            format!("Remove this member from the cluster at {url}, and move {directory} aside"),
            "Join as a learner, catch up, and become a voting member".to_owned(),
        ]
    };

    let files = facts.host_health.restorable_files.iter();
    let mut steps: Vec<_> = files.map(|file| format!("Restore {}", file.display())).collect();
    steps.extend(match task {
        RecoveryTask::RestoreHostFiles => return steps,
        RecoveryTask::AlreadyJoined => return Vec::new(),
        RecoveryTask::StopPods => {
            return vec![
                STOP_STEP.to_owned(),
                "Record in the repository that this host has stopped".to_owned(),
            ];
        }
        RecoveryTask::StartPods => return vec!["Move the manifests back unchanged".to_owned()],
        RecoveryTask::ReclaimSpace => {
            let steps = [
                "Save a snapshot, if possible",
                "Compact the history, up to the last archived revision if continuous backup is \
                 running",
                "Defragment one member at a time",
                "Disarm the NOSPACE alarms if every member is under its quota",
            ];
            return steps.map(str::to_owned).to_vec();
        }
        RecoveryTask::Restore(sources) => {
            restore_steps(&sources.first().map(RestoreSource::name).unwrap_or_default())
        }
        RecoveryTask::JoinCluster(url, _) => join_steps(url),
        RecoveryTask::ResumeInterrupted(journal) if journal.done == RecoveryPhase::Confirmed => {
            Vec::new()
        }
        RecoveryTask::ResumeInterrupted(journal) => {
            let mut all_steps = match &journal.origin {
                Origin::Moment(name) => restore_steps(name),
                Origin::Database { path, .. } => restore_steps(&path.to_string_lossy()),
                Origin::Cluster(url) => join_steps(url),
            };
            let completed =
                if journal.done == RecoveryPhase::Restored { all_steps.len() - 1 } else { 0 };
            all_steps.split_off(completed)
        }
    });

    let final_steps = [
        "Start the API server, check /readyz, and confirm that the API server can list Secrets",
        "Restart the controller manager, the scheduler and the kubelet",
        "Save a snapshot",
    ];
    steps.extend(final_steps.map(str::to_owned));
    steps
}

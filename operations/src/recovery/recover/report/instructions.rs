//! Converts a plan into the commands to run on each host and into a list of steps, without side
//! effects.

use etcdr_schemas::report::RecoverInstruction;
use etcdr_schemas::{Revision, Subcommand};

use super::advice::RecoveryAdviser;
use super::choice::choose_between_backups_and_others;
use super::relocation::{ask_for_peer_addresses, describe_removal, file_steps, join_of_peer};
use crate::platform::manual::ManualRestore;
use crate::platform::profile::Phrases;
use crate::recovery::recover::diagnosis::Diagnosis;
use crate::recovery::recover::host::journal::{Origin, RecoveryPhase};
use crate::recovery::recover::host::local::{LocalDatabase, WalReplay};
use crate::recovery::recover::plan::{
    RecoveryPlan, RecoveryTask, RestoreSource, SourceChoiceReason, SourceLocation, join_options,
    needs_stop_declaration,
};
use crate::recovery::recover::preflight::clients::ClientImpact;
use crate::recovery::recover::preflight::source::CheckedSource;
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::probe::members::{MemberState, Peer};
use crate::recovery::recover::request::{Action, JoinOptions, RecoveryRequest};
use crate::support::instructions::{host_instruction, instruction_without_host};

/// Returns the commands that execute a plan whose preflight checks have passed.
pub(crate) fn plan_instructions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
) -> Vec<RecoverInstruction> {
    let why = match &plan.task {
        RecoveryTask::Restore(sources) => {
            let Some(source) = sources.first() else { return Vec::new() };
            return restore_instructions(request, facts, plan, source);
        }
        RecoveryTask::AlreadyJoined => return Vec::new(),
        RecoveryTask::JoinCluster(url, _) if !facts.is_automated() => {
            return vec![RecoveryAdviser { request, facts }.manual_rejoin(&facts.member_name, url)];
        }
        RecoveryTask::StopPods if !facts.is_automated() => {
            let why = "Stop etcd manually. On the host that you restore, pass --others-stopped.";
            return vec![instruction_without_host(why, [])];
        }
        RecoveryTask::ResumeInterrupted(_) => "To continue the recovery:",
        RecoveryTask::MoveMember => "The data is intact. Move the member, and keep its data:",
        _ => "To proceed:",
    };

    let command = render_with_peer_flags(request, &request.action, request.force, &[], false);
    vec![host_instruction(&facts.member_name, why, command)]
}

/// Like [`plan_instructions`], with what a restore on a systemd host requires of its clients.
pub(crate) fn client_aware_instructions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
    impact: &ClientImpact,
) -> Vec<RecoverInstruction> {
    let mut instructions = plan_instructions(request, facts, plan);
    if let RecoveryTask::Restore(sources) = &plan.task
        && facts.has_remote_clients()
    {
        if let Some(source) = sources.first().filter(|_| impact.needs_lease_choice(request)) {
            return lease_choice_instructions(request, source, impact);
        }
        add_client_declarations(&mut instructions, request, impact);
    }
    instructions
}

/// Returns the commands that proceed without the `unreadable` data. They name their source, or
/// accept the loss of this host's writes.
pub(crate) fn instructions_without(
    unreadable: &str,
    (request, facts): (&RecoveryRequest, &RecoveryFacts),
    plan: &RecoveryPlan,
    checked: Option<&CheckedSource>,
) -> Vec<RecoverInstruction> {
    let join = |url: &String, options| {
        Action::Join(url.clone(), JoinOptions { rollback: true, ..options })
    };
    let mut plan = plan.clone();
    let (action, loss) = match (checked, &plan.task) {
        (Some(CheckedSource { source, .. }), _) => {
            plan.task = RecoveryTask::Restore(vec![source.clone()]);
            let limit = source.revision.map_or(source.name(), |it| format!("revision {it}"));
            (source.to_action(), format!("after {limit}"))
        }
        (None, RecoveryTask::JoinCluster(url, options)) => {
            (join(url, *options), "that only this host has".into())
        }
        (None, RecoveryTask::ResumeInterrupted(journal))
            if let Origin::Cluster(url) = &journal.origin =>
        {
            (join(url, journal.join), "that only this host has".into())
        }
        _ => return Vec::new(),
    };

    let why = format!(
        "Make {unreadable} usable, and run this command again. If that is impossible, the \
         following gives up any writes {loss}."
    );
    let request = &RecoveryRequest { action, ..request.clone() };
    let impact = checked.map(|checked| checked.impact.clone()).unwrap_or_default();
    let mut instructions = client_aware_instructions(request, facts, &plan, &impact);
    instructions.insert(0, instruction_without_host(&why, []));
    instructions
}

/// Returns the command that makes the changes in this host's spool restorable.
pub(crate) fn upload_instruction(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
) -> RecoverInstruction {
    let why = "The newest changes are only in this host's spool. Upload them, and then run \
               `etcdr recover` again:";
    let command = request.render_command(Subcommand::StreamUpload.command());
    host_instruction(&facts.member_name, why, command)
}

/// Returns the command that brings back the original data, if the request repeats a restore.
pub(crate) fn repetition_instruction(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
) -> Option<RecoverInstruction> {
    let original = LocalDatabase { path: facts.original_database.clone()?, ..Default::default() };
    let command = Action::RestoreDirectory(original.directory().to_owned()).command();
    let why = "This restore was done before, and --undo reverts only its last run. To bring back \
               the data from before the first run:";
    let command = request.render_command(command.args(["--restore"]));
    Some(host_instruction(&facts.member_name, why, command))
}

/// Returns the instructions for a request to restore a backup of another cluster.
pub(crate) fn foreign_backup_instructions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
) -> Vec<RecoverInstruction> {
    let mut instructions = RecoveryAdviser { request, facts }.advise(Diagnosis::OtherCluster);
    let why = "Or, to give this member the other cluster's data, start with this preview:";
    let preview = request.render_command(request.action.command().args(["--restore"]));
    instructions.push(host_instruction(&facts.member_name, why, preview));
    instructions
}

/// Returns the previews between which the operator chooses if the source has old leases.
fn lease_choice_instructions(
    request: &RecoveryRequest,
    source: &RestoreSource,
    impact: &ClientImpact,
) -> Vec<RecoverInstruction> {
    let action = if request.action == Action::Undo { Action::Undo } else { source.to_action() };
    let preview = |flag| {
        [request.render_with_move(
            action.command().args(request.force.then_some("--restore")).args([flag]),
        )]
    };
    let keep = format!(
        "The source may be older than the cluster's last state, and has leased keys: {}. A kept \
         lease gets its full TTL again, which can revive a lock that had expired. To keep the \
         keys, start with this preview:",
        impact.describe_leased_keys()
    );
    let drop = "Or drop the keys. This frees every lock, so their holders must be stopped:";
    vec![
        instruction_without_host(&keep, preview("--leases=keep")),
        instruction_without_host(drop, preview("--leases=drop")),
    ]
}

/// Adds the declarations that a restore needs to its command, which is the last instruction.
fn add_client_declarations(
    instructions: &mut Vec<RecoverInstruction>,
    request: &RecoveryRequest,
    impact: &ClientImpact,
) {
    let clients = impact.clients_to_stop(request);
    let declared = RecoveryRequest {
        clients_stopped: clients.is_some(),
        discard_v2_keys: impact.has_v2_keys,
        ..request.clone()
    };
    let Some(restore) = instructions.last_mut() else { return };
    for command in &mut restore.commands {
        command.extend(declared.restore_flags().flat_map(|flag| [" ", flag]));
    }

    if impact.has_v2_keys {
        restore.why.insert_str(0, "The cluster has v2 keys, which the restore loses. ");
    }
    if let Some(clients) = clients {
        let why = format!("First stop {clients}. --clients-stopped declares that you have.");
        instructions.insert(0, instruction_without_host(&why, []));
    }
}

/// Renders the command for `action`, with the `--give-up` and `--others-stopped` flags from both
/// the request and the arguments.
fn render_with_peer_flags(
    request: &RecoveryRequest,
    action: &Action,
    force: bool,
    give_up: &[&Peer],
    others_stopped: bool,
) -> String {
    let mut command = request.add_move_flags(action.command().args(force.then_some("--restore")));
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
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    plan: &RecoveryPlan,
    source: &RestoreSource,
) -> Vec<RecoverInstruction> {
    let (Some(host), true) = (&facts.member, facts.is_automated()) else {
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

    let join = Action::Join(host.client_url.clone(), join_options(request, facts, source));
    let mut instructions: Vec<_> = joining
        .iter()
        .map(|peer| {
            let name = &peer.member.name;
            let why = format!("Stop {name}, wait for the restored cluster, and join that cluster:");
            let command = join_of_peer(&join, name, facts.moving());
            host_instruction(name, why, request.render_command(command.args(["--yes"])))
        })
        .collect();

    instructions.splice(..0, ask_for_peer_addresses(request, facts));

    let mut why = host.profile.phrases.caveat.map_or(String::new(), |text| format!("{text} "));
    if !give_up.is_empty() {
        let names: Vec<_> = give_up.iter().map(|peer| peer.member.name.as_str()).collect();
        why += &format!(
            "An unreachable host may still be running behind a network partition. Make sure that \
             {} cannot be running etcd. ",
            names.join(" and ")
        );
    }
    why += &if joining.is_empty() {
        "Restore:".to_owned()
    } else {
        format!("Once the other hosts have stopped, restore {}:", facts.member_name)
    };

    let action = if request.action == Action::Undo { Action::Undo } else { source.to_action() };
    let force = request.force || action != Action::Undo && !plan.diagnosis.needs_restore();
    let command = render_with_peer_flags(request, &action, force, &give_up, !joining.is_empty());
    instructions.push(host_instruction(&facts.member_name, why, command));
    instructions
}

/// Returns the manual restore steps for a host without kubeadm's static pods.
fn manual_restore_instructions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    source: &RestoreSource,
) -> Vec<RecoverInstruction> {
    let server = facts.manual_commands();
    let is_guessed = facts.unit_problem.is_some() || facts.database.is_none();
    if server.is_none() && request.data_dir.is_none() && is_guessed {
        let why = "etcdr cannot determine etcd's data directory, and etcd would start empty after \
                   a restore into another one. To get the steps, pass etcd's --data-dir as DIR:";
        let command = request.action.command().args(request.force.then_some("--restore"));
        let command = request.render_command(command.args(["--data-dir", "DIR"]));
        return vec![instruction_without_host(why, [command])];
    }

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
        client_url: &RecoveryAdviser { request, facts }.own_client_url(),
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
    restore.instructions(server.as_ref())
}

/// Returns the instructions for choosing a source: the reason for the choice, and one command per
/// source. Each command previews that restore and prints the commands that execute it.
pub(crate) fn source_choice_instructions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    choice_reason: SourceChoiceReason,
) -> Vec<RecoverInstruction> {
    let reason = match choice_reason {
        SourceChoiceReason::Split => {
            return choose_between_backups_and_others(request, facts, request.force);
        }
        SourceChoiceReason::SeveralLostEnds => {
            "The cluster lost data more than once, and no backup has all of it."
        }
        SourceChoiceReason::SeveralLiveClusters => "Several live clusters share this cluster name.",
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
        SourceChoiceReason::EtcdReplaysMore => {
            "A restore cannot replay the last writes in the WAL. To keep them, copy the data \
             directory, and start etcd once with --force-new-cluster instead."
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

    let empty = Some(Revision::FIRST);
    let local = facts.database.iter().filter(|_| facts.local_restorable_revision() > empty);
    let backups = facts.backups.offered_recovery_points().into_iter();
    let backups = backups.filter(|point| point.revision != empty);
    let actions = local
        .map(|data| Action::RestoreDirectory(data.directory().to_owned()))
        .chain(backups.filter_map(|point| point.name.parse().ok()).map(Action::RestoreBackup));
    let preview = |action: Action| {
        let command = action.command().args(request.force.then_some("--restore"));
        instruction_without_host("Or:", [request.render_with_move(command)])
    };

    let mut choices: Vec<_> = actions.map(preview).collect();
    if let Some(first) = choices.first_mut() {
        first.why = format!("{reason} Choose a source. These commands only show a preview:");
    }
    choices
}

/// Returns the descriptions of a task's steps, which `--dry-run` prints.
pub(crate) fn dry_run_steps(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    task: &RecoveryTask,
) -> Vec<String> {
    let Some(member) = &facts.member else { return Vec::new() };
    let Phrases { hold: stop, release, control_plane, .. } = member.profile.phrases;
    let restore_steps = |source: &str| restore_steps(facts, stop, source);
    let join_steps = |url: &str| join_steps(request, facts, stop, url);
    let move_steps =
        || [stop, "Update the peer URL, and start etcd on its data"].map(str::to_owned).to_vec();

    let files = facts.host_health.restorable_files.iter();
    let mut steps: Vec<_> = files.map(|file| format!("Restore {}", file.display())).collect();
    steps.extend(file_steps(facts));
    steps.extend(match task {
        RecoveryTask::MoveMember => move_steps(),
        RecoveryTask::ResumeInterrupted(journal) if journal.keeps_data() => move_steps(),
        RecoveryTask::UndoMove => {
            return [stop, "Put back the old files and peer URL", release]
                .map(str::to_owned)
                .to_vec();
        }
        RecoveryTask::RestoreHostFiles => return steps,
        RecoveryTask::AlreadyJoined => return Vec::new(),
        RecoveryTask::StopPods => {
            return vec![
                stop.to_owned(),
                "Record in the repository that this host has stopped".to_owned(),
            ];
        }
        RecoveryTask::StartPods => return vec![release.to_owned()],
        RecoveryTask::ReclaimSpace => {
            return RECLAIM_STEPS.map(str::to_owned).to_vec();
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

    steps.extend(control_plane.iter().copied().map(str::to_owned));
    steps.push("Save a snapshot".to_owned());
    steps
}

fn restore_steps(facts: &RecoveryFacts, stop: &str, source: &str) -> Vec<String> {
    let directory = facts.data_dir.display();
    vec![
        "Check that no other member is running".to_owned(),
        stop.to_owned(),
        format!("Restore {source} with a revision bump, and move {directory} aside"),
        "Start etcd, and check its cluster ID, revision and HashKV".to_owned(),
    ]
}

fn join_steps(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    stop: &str,
    url: &str,
) -> Vec<String> {
    let directory = facts.data_dir.display();
    let mut steps = vec![stop.to_owned()];
    steps.extend(request.give_up.iter().map(|name| describe_removal(name)));
    steps.extend([
        format!("Remove this member from the cluster at {url}, and move {directory} aside"),
        "Join as a learner, catch up, and become a voting member".to_owned(),
    ]);
    steps
}

const RECLAIM_STEPS: [&str; 4] = [
    "Save a snapshot, if possible",
    "Compact the history, up to the last archived revision if continuous backup is running",
    "Defragment one member at a time",
    "Disarm the NOSPACE alarms if every member is under its quota",
];

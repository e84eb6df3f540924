//! Turns a plan into the commands that run it on every host, and into its list of steps (pure).

use etcdr_schemas::Subcommand;
use etcdr_schemas::report::RecoverInstruction;

use super::advice::on_host;
use super::facts::Facts;
use super::journal::{Done, Origin};
use super::local::{LocalDatabase, WalReplay};
use super::members::{MemberState, Peer};
use super::plan::{Doubt, Plan, Source, SourceData, Task, join_options, needs_declaration};
use super::platform::{ManualRestore, Platform, elsewhere};
use super::request::{Action, Request};

/// Returns the commands that run a plan whose preflight has passed.
pub(super) fn to_run(request: &Request, facts: &Facts, plan: &Plan) -> Vec<RecoverInstruction> {
    let why = match &plan.task {
        Task::Restore(sources) => {
            return sources.first().map_or_else(Vec::new, |s| restore(request, facts, plan, s));
        }
        Task::AlreadyJoined => return Vec::new(),
        Task::Continue(_) => "To continue the recovery:",
        _ => "To proceed:",
    };

    let command = with_declarations(request, &request.action, request.force, &[], false);
    vec![on_host(&facts.name, why, command)]
}

/// Renders the command for `action`, with the operator's declarations and the given further ones.
fn with_declarations(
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
    request.render(command.args(others_stopped.then_some("--others-stopped")).args(["--yes"]))
}

/// Returns one command per host. The source is pinned, because the other hosts' commands change
/// what this host would choose.
fn restore(
    request: &Request,
    facts: &Facts,
    plan: &Plan,
    source: &Source,
) -> Vec<RecoverInstruction> {
    let Some(host) = &facts.host else { return restore_manually(request, facts, source) };

    let is_joining = |peer: &&Peer| {
        let is_given_up = request.give_up.contains(&peer.member.name);
        peer.state.is_running()
            || peer.state == MemberState::Refused && !peer.is_former && !is_given_up
    };
    let (joining, silent): (Vec<_>, Vec<_>) = facts.peers.iter().partition(is_joining);
    let is_undeclared = |peer: &&Peer| needs_declaration(request, facts, peer);
    let give_up: Vec<_> = silent.into_iter().filter(is_undeclared).collect();

    let join = Action::Join(host.client_url(), join_options(request, facts, source));
    let join_why = "Stop this host, wait for the restored cluster, and join that cluster:";
    let mut instructions: Vec<_> = joining
        .iter()
        .map(|peer| on_host(&peer.member.name, join_why, request.render_confirmed(&join)))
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

    let action = if request.action == Action::Undo { Action::Undo } else { source.action() };
    let force = request.force || action != Action::Undo && !plan.situation.needs_restore();
    let command = with_declarations(request, &action, force, &give_up, !joining.is_empty());
    instructions.push(on_host(&facts.name, why, command));
    instructions
}

fn restore_manually(request: &Request, facts: &Facts, source: &Source) -> Vec<RecoverInstruction> {
    let checked = |database: &LocalDatabase| database.corruption.is_none();
    let is_intact = facts.requested.as_ref().or(facts.data.as_ref()).is_some_and(checked);
    let (verify, restore) = (Subcommand::Verify.command(), Subcommand::Restore.command());

    let (verify, restore) = match &source.data {
        SourceData::Backup(name) => (Some(verify.value(name)), restore.value(name)),
        SourceData::Database {
            replay: Some(WalReplay { snapshot: Some(id), wal_dir, .. }),
            ..
        } => {
            (Some(verify.value(id)), restore.value(id).args(["--replay"]).value(wal_dir.display()))
        }
        SourceData::Database { file, directory, .. } => (
            is_intact.then(|| verify.args(["--file"]).value(file.display())),
            restore.args(["--file"]).value(directory.display()),
        ),
    };
    let has_lost_files = !facts.health.restorable.is_empty();

    let restore = ManualRestore {
        host: &facts.name,
        data_dir: &facts.data_dir,
        verify,
        restore,
        backup: if let SourceData::Backup(name) = &source.data { Some(name) } else { None },
        is_intact_data_dir: is_intact && source.is_data_dir(facts),
        is_kubernetes: facts.cluster_uid().is_some(),
        restore_files: has_lost_files.then(|| request.render_confirmed(&Action::RestoreFiles)),
        render: &|command| request.render(command),
    };
    restore.instructions(Platform::detect(&facts.data_dir, facts.backups.files.as_ref()))
}

/// Returns the explanation of a doubt, and one command per source. Each command previews that
/// restore and prints the commands that run it.
pub(super) fn to_choose(request: &Request, facts: &Facts, doubt: Doubt) -> Vec<RecoverInstruction> {
    let reason = match doubt {
        Doubt::CorruptAlarm => "etcd raised a CORRUPT alarm, so the newest data may be corrupt.",
        Doubt::MassDeletion => {
            "Many objects were deleted recently, so they are missing from the newest data."
        }
        Doubt::BackupsOfClone => "The newest backups are from a clone at other addresses.",
        Doubt::EmptyBase => {
            "The database is lost, but its WAL seems to contain the cluster's whole history. Use \
             the WAL only if no data was ever restored into this cluster."
        }
        Doubt::LockedWal => {
            let why = "etcd is running on a corrupt database, and its WAL may contain writes that \
                       are not in any backup. Stop etcd so that the WAL can be examined:";
            let look_again = request.render(Action::Recover.command());
            let stop = request.render_confirmed(&Action::Stop);
            return vec![on_host(&facts.name, why, format!("{stop} && {look_again}"))];
        }
    };

    let local = facts.data.iter().filter(|_| facts.restorable_revision().is_some());
    let backups = facts.backups.offered().into_iter();
    let actions = local
        .map(|data| Action::RestoreDirectory(data.directory().to_owned()))
        .chain(backups.filter_map(|point| point.name.parse().ok()).map(Action::RestoreBackup));
    let preview = |action: Action| {
        let command = action.command().args(request.force.then_some("--restore"));
        elsewhere("Or:", [request.render(command)])
    };

    let mut choices: Vec<_> = actions.map(preview).collect();
    if let Some(first) = choices.first_mut() {
        first.why = format!("{reason} Choose a source. These commands only show a preview:");
    }
    choices
}

/// Returns the steps of a task, for `--dry-run`.
pub(super) fn steps(facts: &Facts, task: &Task) -> Vec<String> {
    const STOP: &str =
        "Move the manifests away, restart the kubelet, and stop etcd and the API server";
    let directory = facts.data_dir.display();
    let restore = |source: &str| {
        vec![
            "Check that no other member is running".to_owned(),
            STOP.to_owned(),
            format!("Restore {source} with a revision bump, and move {directory} aside"),
            "Start etcd, and check its cluster ID, revision and HashKV".to_owned(),
        ]
    };
    let join = |url: &str| {
        vec![
            STOP.to_owned(),
            format!("Remove this member from the cluster at {url}, and move {directory} aside"),
            "Join as a learner, catch up, and become a voting member".to_owned(),
        ]
    };

    let files = facts.health.restorable.iter();
    let mut steps: Vec<_> = files.map(|file| format!("Restore {}", file.display())).collect();
    steps.extend(match task {
        Task::RestoreFiles => return steps,
        Task::AlreadyJoined => return Vec::new(),
        Task::Stop => {
            return vec![
                STOP.to_owned(),
                "Record in the repository that this host has stopped".to_owned(),
            ];
        }
        Task::Start => return vec!["Move the manifests back unchanged".to_owned()],
        Task::ReclaimSpace => {
            let steps = [
                "Save a snapshot, if possible",
                "Compact the history, up to the last archived revision if continuous backup is \
                 running",
                "Defragment one member at a time",
                "Disarm the NOSPACE alarms if every member is under its quota",
            ];
            return steps.map(str::to_owned).to_vec();
        }
        Task::Restore(sources) => restore(&sources.first().map(Source::name).unwrap_or_default()),
        Task::Join(url, _) => join(url),
        Task::Continue(journal) if journal.done == Done::Confirmed => Vec::new(),
        Task::Continue(journal) => {
            let mut all = match &journal.origin {
                Origin::Moment(name) => restore(name),
                Origin::Database { path, .. } => restore(&path.to_string_lossy()),
                Origin::Cluster(url) => join(url),
            };
            all.split_off(if journal.done == Done::Restored { all.len() - 1 } else { 0 })
        }
    });

    let last = [
        "Start the API server, check /readyz, and confirm that the API server can list Secrets",
        "Restart the controller manager, the scheduler and the kubelet",
        "Save a snapshot",
    ];
    steps.extend(last.map(str::to_owned));
    steps
}

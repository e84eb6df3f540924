//! The commands that carry out a task, on this host and on the others.

use etcdr_platform::manual::ManualRestore;
use etcdr_recovery::restore::members::{MemberState, Peer};
use etcdr_schemas::Subcommand;

use super::Case;
use super::relocation::{OLD_CLUSTER_RUNS, join_of_peer};
use crate::recover::assessment::Problem;
use crate::recover::assessment::start::check_data_of_unknown_member;
use crate::recover::host::local::WalReplay;
use crate::recover::plan::{
    RecoveryTask, RestoreSource, SourceLocation, join_options, needs_stop_declaration,
};
use crate::recover::preflight::Checks;
use crate::recover::preflight::clients::ClientImpact;
use crate::recover::request::{Action, JoinOptions, Request};
use crate::recover::step::{Place, Step};

impl Case<'_> {
    /// Returns the steps that carry out a task whose checks have passed. If data cannot be
    /// evaluated, they name their source, or accept the loss of this host's writes.
    pub(super) fn requested_steps(self, task: &RecoveryTask, checks: &Checks) -> Vec<Step> {
        let Some(unreadable) = checks.omissions.blockers() else {
            return self.task_steps(task, &checks.impact_of(task));
        };

        let (task, action, loss) = if let Some(checked) = &checks.source {
            let source = &checked.source;
            let loss = match source.revision {
                Some(revision) => format!("after revision {revision}"),
                None => format!("after {}", source.name()),
            };
            (&RecoveryTask::Restore(vec![source.clone()]), source.to_action(), loss)
        } else if let Some((url, options)) = task.join() {
            let join = Action::Join(url.to_owned(), JoinOptions { rollback: true, ..options });
            (task, join, "that only this host has".to_owned())
        } else {
            return Vec::new();
        };

        let request = &Request { action, ..self.request.clone() };
        let mut steps = Case { request, ..self }.task_steps(task, &checks.impact_of(task));
        let why = format!(
            "Make {unreadable} usable, and run this command again. If that is impossible, the \
             following gives up any writes {loss}."
        );
        steps.insert(0, Step::text(why));
        steps
    }

    fn task_steps(self, task: &RecoveryTask, impact: &ClientImpact) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let why = match task {
            RecoveryTask::Restore(sources) => {
                let mut steps = Vec::new();
                if facts.is_archive_advancing {
                    let condition = format!("{OLD_CLUSTER_RUNS} Only a replacement stops it.");
                    steps.push(Step::text(condition));
                }
                if let Some(source) = sources.first() {
                    steps.extend(self.restore_steps(source, impact));
                }
                return steps;
            }
            RecoveryTask::AlreadyJoined => return Vec::new(),
            RecoveryTask::JoinCluster(url, _) if !facts.is_automated() => {
                return vec![self.manual_rejoin(&facts.member_name, url)];
            }
            RecoveryTask::StopPods if !facts.is_automated() => {
                let why =
                    "Stop etcd manually. On the host that you restore, pass --others-stopped.";
                return vec![Step::text(why)];
            }
            RecoveryTask::ResumeInterrupted(_)
                if !task.needs_stop() && request.manual_stop.is_some() =>
            {
                return self.continue_after_start();
            }
            RecoveryTask::ResumeInterrupted(_) => "To continue the recovery:",
            RecoveryTask::MoveMember => "The data is intact. Move the member, and keep its data:",
            RecoveryTask::JoinCluster(..)
            | RecoveryTask::UndoMove
            | RecoveryTask::RestoreHostFiles
            | RecoveryTask::StopPods
            | RecoveryTask::StartPods
            | RecoveryTask::SetAside
            | RecoveryTask::PutBack
            | RecoveryTask::ReclaimSpace => "To proceed:",
        };
        vec![Step::recover(Place::ThisHost, why, self.confirmed_request(request.action.clone()))]
    }

    /// Returns the step that finishes a recovery whose etcd the operator starts.
    fn continue_after_start(self) -> Vec<Step> {
        let next = self.diagnosis().confirmed();
        if !self.facts.is_member_active()
            && let Some(control) = self.facts.manual_control()
        {
            return vec![Step::start_manually(control, &next)];
        }
        vec![Step::here("To continue the recovery:", next.render())]
    }

    /// Returns the request that executes `action`, with this run's move and its declarations about
    /// the other hosts.
    fn confirmed_request(self, action: Action) -> Request {
        let request = self.request;
        Request {
            give_up: request.give_up.clone(),
            others_stopped: request.others_stopped,
            ..request.follow_up_with_move(action).forced(request.force).confirmed()
        }
    }

    /// Returns the step that makes the changes in this host's spool restorable.
    pub(super) fn upload_step(self) -> Step {
        let why = "The newest changes are only in this host's spool. Upload them, and then run \
                   `etcdr recover` again:";
        Step::here(why, self.request.render_command(Subcommand::StreamUpload.command()))
    }

    /// Returns the steps for a request to restore a backup of another cluster.
    pub(super) fn foreign_backup_steps(self) -> Vec<Step> {
        let mut steps = self.advise(Problem::OtherCluster);
        let why = "Or, to give this member the other cluster's data, start with this preview:";
        let preview = self.request.follow_up(self.request.action.clone()).forced(true);
        steps.push(Step::recover(Place::ThisHost, why, preview));
        steps
    }

    /// Returns one command per host for a restore. The command for this host names the source
    /// explicitly, because running the other hosts' commands changes which source would be chosen.
    fn restore_steps(self, source: &RestoreSource, impact: &ClientImpact) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let action = if request.action == Action::Undo { Action::Undo } else { source.to_action() };
        if impact.needs_lease_choice(request) {
            return self.lease_choices(&action, impact);
        }
        let host = match &facts.member {
            Some(host) if facts.is_automated() => host,
            _ => {
                let mut steps = self.manual_restore_steps(source);
                if let Some(start) = self.suggest_start() {
                    steps.insert(0, start);
                }
                return steps;
            }
        };

        let mut joining = Vec::new();
        let mut give_up = Vec::new();
        for peer in &facts.peers {
            let is_host_available = peer.state == MemberState::ConnectionRefused
                && !peer.is_former_member
                && !request.give_up.contains(&peer.member.name);
            if peer.state.is_running() || is_host_available {
                joining.push(peer);
            } else if needs_stop_declaration(request, facts, peer) {
                give_up.push(peer);
            }
        }

        let mut steps = Vec::new();
        let clients = impact.clients_to_stop(request);
        if let Some(clients) = clients {
            let why = format!("First stop {clients}. --clients-stopped declares that you have.");
            steps.push(Step::text(why));
        }
        if let Some(step) = self.ask_for_peer_addresses() {
            steps.push(step);
        }

        let join = Action::Join(host.client_url.clone(), join_options(request, facts, source));
        for name in joining.iter().map(|peer| &peer.member.name) {
            let label = facts.label_of(name);
            let why =
                format!("Stop {label}, wait for the restored cluster, and join that cluster:");
            steps.push(join_of_peer(request, &join, name, facts.moving(), why));
        }

        let mut restore = self.confirmed_request(action);
        restore.force |=
            restore.action != Action::Undo && !self.assessment.after_move.needs_restore();
        restore.give_up.extend(give_up.iter().map(|peer| peer.member.name.clone()));
        restore.others_stopped |= !joining.is_empty();
        restore.clients_stopped = clients.is_some();
        restore.discard_v2_keys = impact.has_v2_keys;
        restore.leases = if facts.has_remote_clients() { request.leases } else { None };
        let why = self.explain_restore(impact, &give_up, !joining.is_empty());
        steps.push(Step::recover(Place::ThisHost, why, restore));
        steps
    }

    fn explain_restore(self, impact: &ClientImpact, give_up: &[&Peer], has_joins: bool) -> String {
        let facts = self.facts;
        let mut sentences = Vec::new();
        if impact.has_v2_keys {
            sentences.push("The cluster has v2 keys, which the restore loses.".to_owned());
        }
        if let Some(member) = &facts.member
            && let Some(caveat) = member.profile.phrases.caveat
        {
            sentences.push(caveat.to_owned());
        }
        if !give_up.is_empty() {
            let names: Vec<_> =
                give_up.iter().map(|peer| facts.label_of(&peer.member.name)).collect();
            sentences.push(format!(
                "An unreachable host may still be running behind a network partition. Make sure \
                 that {} cannot be running etcd.",
                names.join(" and ")
            ));
        }

        if has_joins {
            let label = facts.own_label();
            sentences.push(format!("Once the other hosts have stopped, restore {label}:"));
        } else {
            sentences.push("Restore:".to_owned());
        }
        sentences.join(" ")
    }

    /// Returns the advice to try a start first, if the data is intact but its member is unknown, so
    /// that etcdr cannot look for a cause.
    fn suggest_start(self) -> Option<Step> {
        let Self { request, facts, .. } = self;
        if request.action != Action::Recover || request.force || facts.member.is_some() {
            return None;
        }
        if facts.serves_wrong_data() || !check_data_of_unknown_member(facts).allows_start() {
            return None;
        }

        let why = "The data is intact. Unless the cluster has been restored elsewhere, first try \
                   to start etcd on a majority of its hosts. Continue only if that fails.";
        Some(Step::text(why))
    }

    /// Returns the restore steps for a host whose etcd only the operator can control.
    fn manual_restore_steps(self, source: &RestoreSource) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let server = facts.manual_commands();
        let is_guessed = facts.unit_problem.is_some() || facts.database.is_none();
        if server.is_none() && request.data_dir.is_none() && is_guessed {
            let why = "etcdr cannot determine etcd's data directory, and etcd would start empty \
                       after a restore into another one. To get the steps, pass etcd's --data-dir \
                       as DIR. For a container, pass the path on this host instead, within its \
                       volume:";
            let preview = request.follow_up(request.action.clone()).forced(request.force);
            let command = request.render_command(preview.to_command().args(["--data-dir", "DIR"]));
            return vec![Step::new(Place::Option, why, [command])];
        }

        let database = facts.requested_database.as_ref().or(facts.database.as_ref());
        let is_intact = database.is_some_and(|database| database.corruption.is_none());
        let verify = Subcommand::Verify.command();
        let restore = Subcommand::Restore.command();

        let (verify, restore) = match &source.location {
            SourceLocation::Backup(name) => (Some(verify.value(name)), restore.value(name)),
            SourceLocation::Database {
                replay: Some(WalReplay { snapshot: Some(id), wal_dir, .. }),
                ..
            } => (
                Some(verify.value(id)),
                restore.value(id).args(["--replay"]).value(wal_dir.display()),
            ),
            SourceLocation::Database { file, directory, .. } => (
                if is_intact { Some(verify.args(["--file"]).value(file.display())) } else { None },
                restore.args(["--file"]).value(directory.display()),
            ),
        };
        let restore_files_command = if facts.host_health.restorable_files.is_empty() {
            None
        } else {
            Some(request.follow_up(Action::RestoreFiles).confirmed().render())
        };

        let restore = ManualRestore {
            host_name: &facts.member_name,
            data_dir: &facts.data_dir,
            unit: request.unit.as_deref(),
            client_url: &self.own_client_url(),
            verify_command: verify,
            base_restore_command: restore,
            backup_name: if let SourceLocation::Backup(name) = &source.location {
                Some(name)
            } else {
                None
            },
            is_intact_data_dir: is_intact && source.is_data_dir(facts),
            is_kubernetes: facts.cluster_uid().is_some(),
            restore_files_command,
            render_command: &|command| request.render_command(command),
        };
        let instructions = restore.instructions(server.as_ref()).into_iter();
        instructions
            .map(|instruction| Step::from_instruction(instruction, &facts.member_name))
            .collect()
    }
}

//! Suggests commands for the situations that a restore would not fix, without side effects.

use etcdr_schemas::Subcommand;
use etcdr_schemas::message::{SuggestedCommand, quote};
use etcdr_schemas::report::RecoverInstruction;

use super::choice::{choose_between_backups_and_others, choose_between_clusters};
use super::relocation::{fence_instruction, own_join_instruction};
use super::remedy::Remedy;
use crate::platform::manual::{kubeadm_join_steps, rejoin_steps};
use crate::recovery::recover::cause::{Cause, check_start};
use crate::recovery::recover::diagnosis::{
    Diagnosis, diagnose_members, failed_peers, peer_with_newer_data, running_former_peers,
};
use crate::recovery::recover::probe::backups::describe_deleted_objects;
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::probe::members::{MemberState, Peer};
use crate::recovery::recover::probe::split::Split;
use crate::recovery::recover::request::{Action, JoinOptions, RecoveryRequest};
use crate::support::instructions::{host_instruction, instruction_without_host};

const API_SERVER_ADVICE: &str =
    "etcd needs no restore. Check kube-apiserver.yaml, and read the API server's log:";

/// A builder of the instructions that fix a diagnosed situation.
pub(crate) struct RecoveryAdviser<'a> {
    pub(crate) request: &'a RecoveryRequest,
    pub(crate) facts: &'a RecoveryFacts,
}

impl RecoveryAdviser<'_> {
    /// Returns the instructions to follow instead of a restore. The first instruction always has a
    /// command.
    pub(crate) fn advise(&self, situation: Diagnosis) -> Vec<RecoverInstruction> {
        let Self { request, facts } = self;
        let instructions = self.fix(situation);
        let Some(Split { sides: [own, peer], .. }) = &facts.peer_split else { return instructions };

        let (discarded, kept) = match situation {
            Diagnosis::MemberLost | Diagnosis::Replaced => (own, peer),
            Diagnosis::PeerDown | Diagnosis::StalePeers => (peer, own),
            _ => return instructions,
        };
        if discarded.has_client_writes {
            choose_between_clusters(request, facts, (discarded, kept), instructions)
        } else {
            instructions
        }
    }

    /// Returns the instructions that fix a situation, even if they discard writes.
    fn fix(&self, situation: Diagnosis) -> Vec<RecoverInstruction> {
        let facts = self.facts;
        let serving = facts.serving_peer().or(facts.serving_peer_after_loss());
        let serving_url = serving.map_or("", |(peer, _)| peer.client_url());
        let [own_has_writes, peer_has_writes] = facts
            .peer_split
            .as_ref()
            .map_or([false; 2], |split| split.sides.each_ref().map(|side| side.has_client_writes));

        match situation {
            Diagnosis::QuorumLost | Diagnosis::EmptyCluster => Vec::new(),
            Diagnosis::Healthy | Diagnosis::ObjectsDeleted => vec![self.undelete_instruction()],
            Diagnosis::PeerDown => {
                let why = "If the host does not come back on its own, replace its member. The \
                           cluster continues to serve requests in the meantime:";
                let rollback = |peer| peer_has_writes && facts.is_rival(peer);
                // The loss of the leader briefly leaves the other members without a quorum.
                let is_any_down = failed_peers(facts).any(|peer| !peer.state.is_running());
                let may_be_electing = |state: &MemberState| {
                    is_any_down && matches!(state, MemberState::NoQuorum(_) | MemberState::NotReady)
                };
                failed_peers(facts)
                    .filter(|peer| !may_be_electing(&peer.state))
                    .map(|peer| self.rejoin_peer_instruction(peer, why, rollback(peer)))
                    .collect()
            }
            Diagnosis::StalePeers => self.advise_on_stale_peers(),
            Diagnosis::NoSpace => self.instructions_for_this_host(
                "etcd has reached its quota and refuses writes. No data is lost. Compact the \
                 history, defragment the members and disarm the alarm:",
                self.request.render_confirmed_command(&Action::ReclaimSpace),
            ),
            Diagnosis::CorruptAlarm => self.advise_on_corrupt_alarm(),
            Diagnosis::MemberLost => {
                let why = "The cluster is serving requests without this member. Leave the other \
                           hosts running, and rejoin the cluster with a copy of their data:";
                vec![self.rejoin_instruction(&facts.member_name, serving_url, why, own_has_writes)]
            }
            Diagnosis::Replaced => {
                let why = "Another host serves a restored copy of this cluster. If that is a \
                           rehearsal, see docs/how-to/rehearse.md. If it replaces this cluster, \
                           this host may be serving stale data, so join it now. Any writes that \
                           exist only on this host remain in its old data directory:";
                vec![self.rejoin_instruction(&facts.member_name, serving_url, why, true)]
            }
            Diagnosis::Stopped => self.instructions_for_this_host(
                "This host was stopped for a recovery, but the cluster is serving requests. Start \
                 this host again:",
                self.request.render_confirmed_command(&Action::Undo),
            ),
            Diagnosis::NoSavedFiles => self.kubeadm_rebuild_steps(),
            Diagnosis::AddressChanged => self.instructions_for_this_host(
                "This host has another address. To see how to move its member:",
                self.request.render_command(Subcommand::Recover.command()),
            ),
            Diagnosis::SettingsDiffer => vec![self.saved_settings_instruction()],
            _ => self
                .advise_on_risky_restore(situation)
                .unwrap_or_else(|| self.advise_on_host_problem(situation)),
        }
    }

    /// Returns the instructions that join the running former members to this host's cluster.
    fn advise_on_stale_peers(&self) -> Vec<RecoverInstruction> {
        let peers = || running_former_peers(self.facts);
        let stale = "This member still belongs to the cluster from before the recovery, and may be \
                     serving stale data.";
        if self.facts.peer_split.is_some() {
            let why = format!("{stale} Join it to the restored cluster now:");
            return peers().map(|peer| self.rejoin_peer_instruction(peer, &why, true)).collect();
        }

        let why =
            format!("{stale} It may also have writes of its own. Compare the two sides there:");
        let diagnose = || self.request.render_command(Subcommand::Recover.command());
        peers().map(|peer| host_instruction(&peer.member.name, &why, diagnose())).collect()
    }

    /// Returns a single instruction to run `command` on this host.
    fn instructions_for_this_host(
        &self,
        why: impl Into<String>,
        command: String,
    ) -> Vec<RecoverInstruction> {
        vec![host_instruction(&self.facts.member_name, why, command)]
    }

    /// Returns the client URL of this host's member, or the placeholder `URL` if it is unknown.
    pub(crate) fn own_client_url(&self) -> String {
        let listed = self
            .facts
            .stop_declarations
            .own_member
            .as_ref()
            .and_then(|own| own.client_urls.first());
        let configured = self.facts.member.as_ref().map(|member| member.client_url.clone());
        configured.or(listed.cloned()).unwrap_or_else(|| "URL".to_owned())
    }

    /// Returns the instruction that makes `peer` rejoin the cluster through this host's member.
    fn rejoin_peer_instruction(
        &self,
        peer: &Peer,
        why: &str,
        rollback: bool,
    ) -> RecoverInstruction {
        let why = format!("{} {}. {why}", peer.member.name, peer.state.describe());
        self.rejoin_instruction(&peer.member.name, &self.own_client_url(), &why, rollback)
    }

    /// Returns the instruction that replaces the member on `host` with a new member of the cluster
    /// at `url`.
    fn rejoin_instruction(
        &self,
        host: &str,
        url: &str,
        why: &str,
        rollback: bool,
    ) -> RecoverInstruction {
        let facts = self.facts;
        if facts.is_automated() {
            let options = JoinOptions { rollback, ..JoinOptions::default() };
            let join = Action::Join(url.to_owned(), options);
            if host == facts.member_name {
                return own_join_instruction(self.request, facts, &join, why);
            }
            return host_instruction(host, why, self.request.render_confirmed_command(&join));
        }
        self.manual_rejoin(host, url)
    }

    /// Returns the steps that replace the member on `host`, if etcdr cannot run them.
    pub(crate) fn manual_rejoin(&self, host: &str, url: &str) -> RecoverInstruction {
        rejoin_steps(host, url, self.facts.manual_commands().as_ref())
    }

    /// Returns the instruction that undeletes a recent mass deletion, or that searches for deleted
    /// objects if there was none.
    fn undelete_instruction(&self) -> RecoverInstruction {
        let (why, command) = match &self.facts.backups.recent_mass_deletion {
            Some(deletion) => {
                let point = self.facts.backups.name_before(deletion);
                let undelete = Subcommand::Undelete.command().value(point);
                let why = format!(
                    "{} were deleted at {}. Undelete them without rolling back the cluster:",
                    describe_deleted_objects(deletion),
                    deletion.at.format("%F %T UTC")
                );
                (why, deletion.undelete_arguments().iter().fold(undelete, SuggestedCommand::value))
            }
            None => (
                "You can restore deleted objects without rolling back the cluster. To find them:"
                    .to_owned(),
                Subcommand::StreamHistory.args(["/", "--prefix", "--within", "1h"]),
            ),
        };
        host_instruction(&self.facts.member_name, why, self.request.render_command(command))
    }

    /// Returns the instructions for a CORRUPT alarm, which names the member whose hash differs.
    /// That member is replaced only if an intact majority remains to copy the data from.
    fn advise_on_corrupt_alarm(&self) -> Vec<RecoverInstruction> {
        let facts = self.facts;
        let Some(own) = facts.own_member_state.status() else { return Vec::new() };
        let is_corrupt =
            |id| own.alarms.iter().any(|alarm| alarm.kind == "CORRUPT" && alarm.member_id == id);
        let (corrupt, intact): (Vec<_>, Vec<_>) =
            own.members.iter().partition(|member| is_corrupt(member.id));

        let url = intact.iter().find_map(|member| member.client_urls.first());
        match url.filter(|_| !corrupt.is_empty() && intact.len() > corrupt.len()) {
            Some(url) => {
                let why = "This member's data differs from that of the majority, so etcd refuses \
                           writes. Replacing the member also disarms its alarm. To replace it:";
                corrupt
                    .iter()
                    .map(|member| self.rejoin_instruction(&member.name, url, why, false))
                    .collect()
            }
            None => self.instructions_for_this_host(
                "etcd has raised a CORRUPT alarm, and etcdr cannot confirm that a majority of the \
                 members is intact. List the sources that you can restore from:",
                self.request.render_command(Subcommand::Recover.args(["--restore"])),
            ),
        }
    }

    /// Returns the instructions for a situation in which a restore on this host could do harm, or
    /// `None` for any other situation.
    fn advise_on_risky_restore(&self, situation: Diagnosis) -> Option<Vec<RecoverInstruction>> {
        let render = |command| self.request.render_command(command);
        let diagnose_again = render(Subcommand::Recover.command());
        let can_restore_files = !self.facts.host_health.restorable_files.is_empty();

        Some(match situation {
            Diagnosis::MemberStarting => self.instructions_for_this_host(
                "etcd started moments ago, and its data is intact. Check again in a minute:",
                diagnose_again,
            ),
            Diagnosis::Behind if !self.facts.backup_splits.is_empty() => {
                choose_between_backups_and_others(self.request, self.facts, true)
            }
            Diagnosis::Behind => self.instructions_for_this_host(
                "A member is serving an older revision than this cluster had already reached, \
                 probably because of a manual restore. Restoring again would discard all writes \
                 made since that restore. Compare the two timelines:",
                render(Subcommand::Timeline.command()),
            ),
            Diagnosis::OtherCluster => self.instructions_for_this_host(
                "The backups are from a different cluster than the one on this host. Check \
                 --repository and --cluster:",
                render(Subcommand::Status.args(["--all-clusters"])),
            ),
            Diagnosis::PeerIsNewer => {
                let (peer, status) = peer_with_newer_data(self.facts)?;
                let why = format!(
                    "{0} has newer data than {1} and the backups, up to revision {2}. Start the \
                     recovery on {0}:",
                    peer.member.name, self.facts.member_name, status.revision
                );
                vec![host_instruction(&peer.member.name, why, diagnose_again)]
            }
            Diagnosis::PeersUnqueryable if can_restore_files => self.instructions_for_this_host(
                "etcd is running but cannot be queried, so the cluster may be healthy. Restore \
                 this host's certificates first:",
                self.request.render_confirmed_command(&Action::RestoreFiles),
            ),
            Diagnosis::PeersUnqueryable => self.instructions_for_this_host(
                "etcd is running but cannot be queried, so the cluster may be healthy. Restore \
                 this host's etcd client certificate first, or run this command on another host:",
                diagnose_again,
            ),
            Diagnosis::ArchiveAdvancing if self.facts.moving().is_some() => {
                vec![fence_instruction(self.request)]
            }
            Diagnosis::ArchiveAdvancing => vec![instruction_without_host(
                "The change archive is still advancing, so the cluster is running somewhere that \
                 this host cannot reach. Check the network, and run this command on another host:",
                [diagnose_again],
            )],
            _ => return None,
        })
    }

    /// Returns the instructions for a problem of the host itself, such as missing files or a full
    /// disk.
    fn advise_on_host_problem(&self, situation: Diagnosis) -> Vec<RecoverInstruction> {
        let health = &self.facts.host_health;
        let service = Remedy { request: self.request, facts: self.facts }.service_commands();
        let kubernetes_dir = self.request.manifests.parent().unwrap_or(&self.request.manifests);
        let kubernetes_dir = quote(&kubernetes_dir.to_string_lossy());

        match situation {
            Diagnosis::ApiServerDown if service.show_api_server_log.is_none() => {
                let why = "etcd needs no restore. Read the server's log, and start it again:";
                self.instructions_for_this_host(
                    why,
                    format!("{} && {}", service.show_log, service.start),
                )
            }
            Diagnosis::ApiServerDown if !health.is_kubelet_stopped => self
                .instructions_for_this_host(
                    API_SERVER_ADVICE,
                    service.show_api_server_log.unwrap_or_default(),
                ),
            Diagnosis::FilesLost => self.instructions_for_this_host(
                "Restore the missing host files first:",
                self.request.render_confirmed_command(&Action::RestoreFiles),
            ),
            Diagnosis::FilesMissing if health.lacks_shared_file() => self
                .instructions_for_this_host(
                    "etcd and the API server cannot start without the missing files, and newly \
                     generated files would not match the cluster. Copy the missing files from \
                     another control-plane host or from a backup. To see which files remain:",
                    format!("ls -lR {kubernetes_dir}/pki"),
                ),
            Diagnosis::FilesMissing => self.instructions_for_this_host(
                "Certificates are missing, but their CAs are present. Regenerate the \
                 certificates. Add --config if this cluster has a kubeadm configuration file:",
                service.create_certificates.map_or(service.show_log, str::to_owned),
            ),
            Diagnosis::OtherAuthorities => {
                let token = health.mismatched_token();
                let (why, path) = match token {
                    Some(token) => (
                        "This host's server token differs from the saved token, so it cannot \
                         decrypt the restored bootstrap data. Move this host's token aside so \
                         that the saved token can be restored:",
                        quote(&token.to_string_lossy()),
                    ),
                    None => (
                        "This host's CAs would reject the nodes and tokens of the restored \
                         cluster. Unless you replaced the CAs on purpose, move the whole \
                         Kubernetes directory aside, including the static pod manifests, so that \
                         the saved CAs can be restored:",
                        kubernetes_dir,
                    ),
                };
                let diagnose_again = self.request.render_command(Subcommand::Recover.command());
                self.instructions_for_this_host(
                    why,
                    format!("mv -T {path} {path}.new && {diagnose_again}"),
                )
            }
            Diagnosis::KubeletStopped => self.advise_on_stopped_kubelet(),
            Diagnosis::ApiServerDown => self.first_step(&Cause::KubeletStopped),
            Diagnosis::CertificatesExpired => {
                self.guarded_step(&Cause::CertificatesExpired(health.expired_certificates.clone()))
            }
            _ => self.guarded_step(&Cause::DiskFull),
        }
    }

    /// Returns the first step that fixes a cause.
    fn first_step(&self, cause: &Cause) -> Vec<RecoverInstruction> {
        let Self { request, facts } = *self;
        Remedy { request, facts }.fix(cause).into_iter().take(1).collect()
    }

    /// Like [`Self::first_step`], for a repair that every way forward needs.
    fn guarded_step(&self, cause: &Cause) -> Vec<RecoverInstruction> {
        let Self { request, facts } = *self;
        Remedy { request, facts }.guard(cause, self.first_step(cause))
    }

    /// Returns the step that starts the kubelet, unless that would start etcd on the wrong data. A
    /// restore or a join starts the kubelet itself.
    fn advise_on_stopped_kubelet(&self) -> Vec<RecoverInstruction> {
        let Self { request, facts } = *self;
        let runtime = facts.service.as_ref().and_then(|service| service.stopped_runtime);
        let cause = runtime.map_or(Cause::KubeletStopped, Cause::RuntimeStopped);
        let starts_etcd = !facts.is_held && !facts.own_member_state.is_running();
        if facts.service.is_none() || !starts_etcd {
            return self.first_step(&cause);
        }
        if check_start(facts, &cause).allows_start() {
            return Remedy { request, facts }.report(&cause).steps.into_iter().take(1).collect();
        }

        match diagnose_members(facts) {
            situation if situation.needs_restore() => self.instructions_for_this_host(
                "Do not start the kubelet, because etcd would start without the cluster's current \
                 data. To see what a restore would do:",
                request.render_command(Subcommand::Recover.args(["--restore"])),
            ),
            situation => self.fix(situation),
        }
    }

    /// Returns the instruction that lets the saved settings take the place of a package's defaults.
    fn saved_settings_instruction(&self) -> RecoverInstruction {
        let facts = self.facts;
        let unit = facts.member.as_ref().and_then(|member| member.profile.runner.unit.as_ref());
        let stop = unit.map(|unit| format!("systemctl stop {}", quote(unit)));
        let moves = facts.host_health.default_settings.iter().map(|file| {
            let file = file.to_string_lossy();
            let aside = quote(&format!("{file}.etcdr-before"));
            // The stop can delete a file, as SQLite does with its WAL.
            format!("{{ [ ! -e {0} ] || mv -T --backup=numbered {0} {aside}; }}", quote(&file))
        });
        let diagnose_again = self.request.render_command(Subcommand::Recover.command());
        let why = if facts.host_health.has_sqlite_data {
            "This server has started a cluster of its own on SQLite, but the backups are of etcd. \
             If it is to get their data, set its state, token and credentials aside:"
        } else {
            "etcd's settings here do not describe a cluster member, but the saved ones do. etcdr \
             overwrites no file, so move these aside. The recovery then restores the saved ones:"
        };
        RecoverInstruction {
            host: Some(facts.member_name.clone()),
            why: why.to_owned(),
            commands: stop.into_iter().chain(moves).chain([diagnose_again]).collect(),
        }
    }

    /// Returns the steps that rebuild a kubeadm host whose own files are not in any snapshot.
    fn kubeadm_rebuild_steps(&self) -> Vec<RecoverInstruction> {
        let facts = self.facts;
        let restore_files = self.request.render_confirmed_command(&Action::RestoreFiles);
        let mut steps = self.instructions_for_this_host(
            "No snapshot contains the files that are specific to this host. Restore the CAs and \
             keys that all hosts share:",
            restore_files,
        );

        let serving = facts.serving_peer();
        if serving.is_none() {
            steps.push(instruction_without_host(
                "Recover the cluster on another control-plane host first, or take over a lost \
                 host with --move-from. Never create a cluster with these CAs, because the workers \
                 would stop all of their pods.",
                [],
            ));
        }
        steps.extend(self.kubeadm_join_steps(serving.map(|(peer, _)| peer)));
        steps
    }

    /// Returns the steps that remove this host's old member and Node, and add the host again with
    /// `kubeadm join`.
    fn kubeadm_join_steps(&self, serving: Option<&Peer>) -> [RecoverInstruction; 2] {
        let name = &self.facts.member_name;
        let members = serving.and_then(|peer| peer.state.status()).map(|status| &status.members);
        let old_member = members.into_iter().flatten().find(|member| member.name == *name);

        kubeadm_join_steps(name, serving.map(|peer| &peer.member), old_member)
    }
}

//! The steps for each problem that a restore would not fix.

use etcdr_platform::file_repairs;
use etcdr_platform::instructions::format_abbreviated_list;
use etcdr_platform::manual::{rebuild_steps, rejoin_steps};
use etcdr_recovery::restore::members::Peer;
use etcdr_schemas::Subcommand;

use super::Case;
use crate::recover::assessment::faults::Fault;
use crate::recover::assessment::{
    Cause, Problem, failed_peers, peer_with_newer_data, running_former_peers,
};
use crate::recover::probe::backups::describe_deleted_objects;
use crate::recover::probe::split::Split;
use crate::recover::request::{Action, JoinOptions};
use crate::recover::step::{Place, Step};

const NO_SPACE_ADVICE: &str = "etcd has reached its quota and refuses writes. No data is lost. \
    Compact the history, defragment the members and disarm the alarm:";
const MEMBER_LOST_ADVICE: &str = "The cluster is serving requests without this member. Leave the \
    other hosts running, and rejoin the cluster with a copy of their data:";
const REPLACED_ADVICE: &str = "Another host serves a restored copy of this cluster. If that is a \
    rehearsal, see docs/how-to/rehearse.md. If it replaces this cluster, this host may be serving \
    stale data, so join it now. Any writes that exist only on this host remain in its old data \
    directory:";
const STOPPED_ADVICE: &str = "This host was stopped for a recovery, but the cluster is serving \
    requests. Start this host again:";
const OTHER_CLUSTER_ADVICE: &str = "The backups are from a different cluster than the one on this \
    host. Check --repository and --cluster:";
const STARTING_ADVICE: &str =
    "etcd started moments ago, and its data is intact. Check again in a minute:";
const REHEARSAL_ADVICE: &str = "A rehearsal never becomes production. Before another one, or a \
    takeover with --move-from, stop it and remove its files. Its data is moved aside:";
const ADDRESS_ADVICE: &str = "This host has another address. To see how to move its member:";

impl Case<'_> {
    /// Returns the steps to follow instead of a restore.
    pub(crate) fn advise(self, problem: Problem) -> Vec<Step> {
        let steps = self.fix(problem);
        let Some(Split { sides: [own, peer], .. }) = &self.facts.peer_split else { return steps };

        let joins_peer = matches!(problem, Problem::MemberLost | Problem::Replaced);
        let peer_joins = matches!(problem, Problem::PeerDown | Problem::StalePeers);
        if joins_peer && own.has_client_writes {
            self.choose_between_clusters((own, peer), steps)
        } else if peer_joins && peer.has_client_writes {
            self.choose_between_clusters((peer, own), steps)
        } else {
            steps
        }
    }

    /// Returns the steps that fix a problem, even if they discard writes.
    fn fix(self, problem: Problem) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let health = &facts.host_health;
        match problem {
            Problem::QuorumLost | Problem::EmptyCluster => Vec::new(),
            Problem::Healthy if facts.are_backups_from_clone => self.choose_between_copies(),
            Problem::Healthy | Problem::ObjectsDeleted => vec![self.undelete_step()],
            Problem::PeerDown => self.replace_failed_peers(),
            Problem::StalePeers => self.join_stale_peers(),
            Problem::NoSpace => self.make_room(),
            Problem::CorruptAlarm => self.replace_corrupt_members(),
            Problem::MemberLost => {
                let own = facts.peer_split.as_ref().and_then(Split::own_side);
                let rollback = own.is_some_and(|side| side.has_client_writes);
                vec![self.join_serving_peer(MEMBER_LOST_ADVICE, rollback)]
            }
            Problem::Replaced => vec![self.join_serving_peer(REPLACED_ADVICE, true)],
            Problem::Stopped => vec![self.order(STOPPED_ADVICE, Action::Undo)],
            Problem::Behind => self.compare_with_backups(),
            Problem::OtherCluster => {
                let status = request.render_command(Subcommand::Status.args(["--all-clusters"]));
                vec![Step::here(OTHER_CLUSTER_ADVICE, status)]
            }
            Problem::PeerIsNewer => Vec::from_iter(self.recover_on_newer_peer()),
            Problem::PeersUnqueryable => vec![self.regain_access()],
            Problem::ArchiveAdvancing => vec![self.find_running_cluster()],
            Problem::EtcdElsewhere => self.go_to_etcd_hosts(),
            Problem::Rehearsal => vec![self.order(REHEARSAL_ADVICE, Action::Undo)],
            Problem::NoSavedFiles => self.rebuild_host(),
            Problem::FilesLost => {
                vec![self.order("Restore the missing host files first:", Action::RestoreFiles)]
            }
            Problem::FilesMissing => {
                let (why, command) =
                    file_repairs::missing_files(health, self.service(), &request.manifests);
                vec![Step::here(why, command)]
            }
            Problem::OtherAuthorities => {
                let (why, command) = file_repairs::other_authorities(health, &request.manifests);
                vec![Step::here(why, command).and_then(&self.diagnosis().render())]
            }
            Problem::ManagerStopped => self.start_manager(),
            Problem::CertificatesExpired => {
                self.guarded_repair(Fault::CertificatesExpired(health.expired_certificates.clone()))
            }
            Problem::DiskFull => self.guarded_repair(Fault::DiskFull),
            Problem::ApiServerDown => self.repair_api_server(),
            Problem::MemberStarting => vec![self.check_again(STARTING_ADVICE)],
            Problem::AddressChanged => vec![self.check_again(ADDRESS_ADVICE)],
            Problem::SettingsDiffer if facts.removable_installation().is_some() => {
                vec![self.replace_installation()]
            }
            Problem::SettingsDiffer => {
                let (why, mut commands) =
                    file_repairs::default_settings(health, facts.member.as_ref());
                commands.push(self.diagnosis().render());
                vec![Step::new(Place::ThisHost, why, commands)]
            }
        }
    }

    /// Returns the step that sets another installation aside, and then joins or restores.
    fn replace_installation(self) -> Step {
        let why = "etcdr cannot tell whether this installation is in use. If this machine is to \
                   get the cluster in the backups, set it aside, which --undo reverses:";
        let action = match self.facts.serving_peer() {
            Some((peer, _)) => Action::Join(peer.client_url().to_owned(), JoinOptions::default()),
            None => self.request.action.clone(),
        };
        let order = self.request.follow_up_with_move(action).forced(true).confirmed();
        Step::recover(Place::ThisHost, why, order)
    }

    fn go_to_etcd_hosts(self) -> Vec<Step> {
        let facts = self.facts;
        let mut steps = Vec::new();
        if !facts.host_health.restorable_files.is_empty() {
            let why = "Restore the files of this host's control plane:";
            steps.push(self.order(why, Action::RestoreFiles));
        }

        let endpoints = match &facts.external_etcd {
            Some(etcd) => etcd.endpoints.as_slice(),
            None => &[],
        };
        let why = format!(
            "etcd runs at {}. If it does not serve, run this on one of those hosts:",
            format_abbreviated_list(endpoints)
        );
        steps.push(Step::new(Place::Described, why, [self.diagnosis().render()]));
        steps
    }

    fn replace_failed_peers(self) -> Vec<Step> {
        let facts = self.facts;
        let why = "If the host does not come back on its own, replace its member. The cluster \
                   continues to serve requests in the meantime:";
        let peer_has_writes = facts
            .peer_split
            .as_ref()
            .is_some_and(|Split { sides: [_, peer], .. }| peer.has_client_writes);

        // The loss of the leader briefly leaves the other members without a quorum.
        let is_any_down = failed_peers(facts).any(|peer| !peer.state.is_running());
        let mut steps = Vec::new();
        for peer in failed_peers(facts) {
            let may_be_electing = is_any_down && peer.state.may_be_electing();
            if !may_be_electing {
                steps.push(self.rejoin_peer(peer, why, peer_has_writes && facts.is_rival(peer)));
            }
        }
        steps
    }

    /// Returns the steps that join the running former members to this host's cluster.
    fn join_stale_peers(self) -> Vec<Step> {
        let peers = running_former_peers(self.facts);
        let stale = "This member still belongs to the cluster from before the recovery, and may be \
                     serving stale data.";
        if self.facts.peer_split.is_some() {
            let why = format!("{stale} Join it to the restored cluster now:");
            return peers.map(|peer| self.rejoin_peer(peer, &why, true)).collect();
        }

        let why =
            format!("{stale} It may also have writes of its own. Compare the two sides there:");
        let places = peers.map(|peer| Place::Member(peer.member.name.clone()));
        places.map(|place| Step::recover(place, &why, self.diagnosis())).collect()
    }

    /// Returns the client URL of this host's member, or the placeholder `URL` if it is unknown.
    pub(super) fn own_client_url(self) -> String {
        if let Some(member) = &self.facts.member {
            return member.client_url.clone();
        }
        if let Some(listed) = &self.facts.stop_declarations.own_member
            && let Some(url) = listed.client_urls.first()
        {
            return url.clone();
        }
        "URL".to_owned()
    }

    fn join_serving_peer(self, why: &str, rollback: bool) -> Step {
        let url = match self.facts.serving_peer().or(self.facts.serving_peer_after_loss()) {
            Some((peer, _)) => peer.client_url(),
            None => "",
        };
        self.rejoin(None, url, why, rollback)
    }

    /// Returns the step that makes `peer` rejoin the cluster through this host's member.
    fn rejoin_peer(self, peer: &Peer, why: &str, rollback: bool) -> Step {
        let why =
            format!("{} {}. {why}", self.facts.label_of(&peer.member.name), peer.state.describe());
        self.rejoin(Some(&peer.member.name), &self.own_client_url(), &why, rollback)
    }

    /// Returns the step that replaces the member `peer`, or else this host's, with a new member of
    /// the cluster at `url`.
    fn rejoin(self, peer: Option<&str>, url: &str, why: &str, rollback: bool) -> Step {
        if !self.facts.is_automated() {
            return self.manual_rejoin(peer.unwrap_or(&self.facts.member_name), url);
        }
        let join = Action::Join(url.to_owned(), JoinOptions { rollback, ..JoinOptions::default() });
        let Some(name) = peer else { return self.own_join(join, why) };
        Step::recover(Place::Member(name.to_owned()), why, self.request.follow_up(join).confirmed())
    }

    /// Returns the steps that replace the member on `host`, if etcdr cannot run them.
    pub(super) fn manual_rejoin(self, host: &str, url: &str) -> Step {
        let instruction = rejoin_steps(host, url, self.facts.manual_commands().as_ref());
        Step::from_instruction(instruction, &self.facts.member_name)
    }

    /// Returns the steps for a NOSPACE alarm. etcd accepts deletions while it is active.
    fn make_room(self) -> Vec<Step> {
        let mut steps = vec![self.order(NO_SPACE_ADVICE, Action::ReclaimSpace)];
        if let Some(finding) = &self.facts.filling_kind {
            let why = format!(
                "{finding} Compaction does not free live objects. To see their writer, and the \
                 command that deletes them, run this where the decryption key is:"
            );
            let diff = self.request.render_command(Subcommand::Diff.command());
            steps.push(Step::new(Place::Described, why, [diff]));
        }
        steps
    }

    /// Returns the step that undeletes a recent mass deletion, or that searches for deleted objects
    /// if there was none.
    fn undelete_step(self) -> Step {
        let Self { request, facts, .. } = self;
        let Some(deletion) = &facts.backups.recent_mass_deletion else {
            let why =
                "You can restore deleted objects without rolling back the cluster. To find them:";
            let search = Subcommand::StreamHistory.args(["/", "--prefix", "--within", "1h"]);
            return Step::here(why, request.render_command(search));
        };

        let mut undelete =
            Subcommand::Undelete.command().value(facts.backups.name_before(deletion));
        for argument in deletion.undelete_arguments() {
            undelete = undelete.value(argument);
        }
        let why = format!(
            "{} were deleted at {}. Undelete them without rolling back the cluster:",
            describe_deleted_objects(deletion),
            deletion.at.format("%F %T UTC")
        );
        Step::here(why, request.render_command(undelete))
    }

    /// Returns the steps for a CORRUPT alarm, which names the member whose hash differs. That
    /// member is replaced only if an intact majority remains to copy the data from.
    fn replace_corrupt_members(self) -> Vec<Step> {
        let facts = self.facts;
        let Some(own) = facts.own_member_state.status() else { return Vec::new() };
        let (corrupt, intact): (Vec<_>, Vec<_>) = own.members.iter().partition(|member| {
            own.alarms.iter().any(|alarm| alarm.kind == "CORRUPT" && alarm.member_id == member.id)
        });

        if !corrupt.is_empty()
            && intact.len() > corrupt.len()
            && let Some(url) = intact.iter().find_map(|member| member.client_urls.first())
        {
            let why = "This member's data differs from that of the majority, so etcd refuses \
                       writes. Replacing the member also disarms its alarm. To replace it:";
            let mut steps = Vec::new();
            for member in corrupt {
                let peer = if member.name == facts.member_name {
                    None
                } else {
                    Some(member.name.as_str())
                };
                steps.push(self.rejoin(peer, url, why, false));
            }
            return steps;
        }

        let why = "etcd has raised a CORRUPT alarm, and etcdr cannot confirm that a majority of \
                   the members is intact. List the sources that you can restore from:";
        vec![Step::recover(Place::ThisHost, why, self.diagnosis().forced(true))]
    }

    fn compare_with_backups(self) -> Vec<Step> {
        if !self.facts.backup_splits.is_empty() {
            return self.choose_between_backups_and_others(true);
        }
        let why = "A member is serving an older revision than this cluster had already reached, \
                   probably because of a manual restore. Restoring again would discard all writes \
                   made since that restore. Compare the two timelines:";
        vec![Step::here(why, self.request.render_command(Subcommand::Timeline.command()))]
    }

    fn recover_on_newer_peer(self) -> Option<Step> {
        let (peer, revision) = peer_with_newer_data(self.facts)?;
        let why = format!(
            "{0} has newer data than {1} and the backups, up to revision {2}. Start the recovery \
             on {0}:",
            self.facts.label_of(&peer.member.name),
            self.facts.own_label(),
            revision
        );
        Some(Step::recover(Place::Member(peer.member.name.clone()), why, self.diagnosis()))
    }

    fn regain_access(self) -> Step {
        let step = if self.facts.host_health.restorable_files.is_empty() {
            self.check_again(
                "If etcd has a login, add --user and --password-file. Otherwise, restore this \
                 host's etcd client certificate first, or run this command on another host:",
            )
        } else {
            self.order("Restore this host's certificates first:", Action::RestoreFiles)
        };
        step.prefaced("etcd is running but cannot be queried, so the cluster may be healthy. ")
    }

    fn find_running_cluster(self) -> Step {
        if self.facts.moving().is_some() {
            return self.fence_old_cluster();
        }
        let why = "The change archive is still advancing, so the cluster is running somewhere that \
                   this host cannot reach. Check the network, and run this command on another \
                   host:";
        Step::recover(Place::Described, why, self.diagnosis())
    }

    fn repair_api_server(self) -> Vec<Step> {
        let service = self.service();
        let Some(show_log) = service.show_api_server_log else {
            let why = "etcd needs no restore. Read the server's log, and start it again:";
            return vec![Step::here(why, service.show_log).and_then(&service.start)];
        };
        if let Some(obstacle) = self.facts.host_health.stopped_manager.clone() {
            return self.first_repair(&Fault::CannotStart(obstacle));
        }
        let why =
            "etcd needs no restore. Check kube-apiserver.yaml, and read the API server's log:";
        vec![Step::here(why, show_log)]
    }

    /// Returns the step that starts the program that runs etcd, unless that would start etcd on the
    /// wrong data. A restore or a join starts that program itself.
    fn start_manager(self) -> Vec<Step> {
        let Self { facts, assessment, .. } = self;
        let in_service = facts.service().and_then(|service| service.obstacles.first());
        let Some(obstacle) = in_service.or(facts.host_health.stopped_manager.as_ref()) else {
            return Vec::new();
        };

        let cause = Cause::new(facts, Fault::CannotStart(obstacle.clone()));
        let starts_etcd = !facts.is_held && !facts.own_member_state.is_running();
        if facts.service().is_none() || !starts_etcd {
            return self.first_repair(&cause.fault);
        }
        if cause.start.allows_start() {
            return self.fix_cause(&cause).into_iter().take(1).collect();
        }
        if !assessment.members.needs_restore() {
            return self.fix(assessment.members);
        }

        let manager = match &facts.member {
            Some(member) => member.profile.phrases.manager,
            None => "it",
        };
        let why = format!(
            "Do not start {manager}, because etcd would start without the cluster's current data. \
             To see what a restore would do:"
        );
        vec![Step::recover(Place::ThisHost, why, self.diagnosis().forced(true))]
    }

    /// Returns the steps that rebuild a control-plane host whose own files are in no snapshot.
    fn rebuild_host(self) -> Vec<Step> {
        let facts = self.facts;
        let name = &facts.member_name;
        let why = "No snapshot contains the files that are specific to this host. Restore the CAs \
                   and keys that all hosts share:";
        let mut steps = vec![self.order(why, Action::RestoreFiles)];

        let rebuild = if let Some((peer, status)) = facts.serving_peer() {
            let old_member = status.members.iter().find(|member| member.name == *name);
            rebuild_steps(name, Some(&peer.member), old_member)
        } else {
            steps.push(Step::text(
                "Recover the cluster on another control-plane host first, or take over a lost \
                 host with --move-from. Never create a cluster with these CAs, because the workers \
                 would stop all of their pods.",
            ));
            rebuild_steps(name, None, None)
        };
        steps.extend(rebuild.map(|instruction| Step::from_instruction(instruction, name)));
        steps
    }
}

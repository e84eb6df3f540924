//! The steps that a move needs.

use etcdr_platform::instructions::format_abbreviated_list;
use etcdr_platform::peer_urls::has_any_peer_url;
use etcdr_platform::relocation::MoveObstacle;
use etcdr_recovery::restore::members::MemberState;

use super::Case;
use crate::recover::host::relocation::{MoveRecord, Proposal};
use crate::recover::plan::stages::describe_removal;
use crate::recover::probe::rehearsal::{can_rehearse, has_production_address};
use crate::recover::request::{Action, Request};
use crate::recover::step::{Place, Step};

/// The finding and the choice that precede any step that stops a running cluster.
pub(crate) const OLD_CLUSTER_RUNS: &str = "The change archive is still advancing, so the old \
    cluster is running where this machine cannot reach it. For a rehearsal, leave it running, and \
    use --rehearsal, as in docs/how-to/rehearse.md.";

impl Case<'_> {
    /// Offers `steps`, which include a move that was not asked for, as one of two options.
    pub(super) fn propose_move(self, proposal: &Proposal, mut steps: Vec<Step>) -> Vec<Step> {
        if let Some(obstacle) = &self.facts.move_obstacle {
            steps = vec![self.overcome(obstacle.clone())];
        }

        // The name and the address of a machine that runs are not available.
        let is_alive =
            self.facts.is_archive_advancing || self.facts.running_old_machine().is_some();
        if !is_alive && steps.iter().any(|step| !step.commands.is_empty()) {
            steps.insert(0, introduce(proposal));
        }
        steps
    }

    fn overcome(self, MoveObstacle { reason, advice, mut commands }: MoveObstacle) -> Step {
        let again = if commands.is_empty() { " Then run:" } else { "" };
        commands.push(self.request.follow_up_with_move(self.request.action.clone()).render());
        let why = format!("That is not possible yet: {reason}. {advice}{again}");
        Step::new(Place::ThisHost, why, commands)
    }

    /// Returns the request for the new addresses of the peers that are silent at their old ones, if
    /// this host has been renumbered and a restore would give them up.
    pub(super) fn ask_for_peer_addresses(self) -> Option<Step> {
        let Self { request, facts, .. } = self;
        let record = facts.moving()?;
        if record.is_new_machine || record.from == record.to {
            return None;
        }

        let silent = facts.current_peers().filter(|peer| peer.state == MemberState::Unreachable);
        let mut names: Vec<_> = silent.map(|peer| peer.member.name.as_str()).collect();
        names.retain(|name| {
            !record.peers.contains_key(*name) && !request.declares_member_stopped(name)
        });
        if names.is_empty() {
            return None;
        }

        let mut command = request.follow_up_with_move(request.action.clone()).to_command();
        for name in &names {
            command = command.args(["--peer-address"]).value(format!("{name}=IP"));
        }
        let why = format!(
            "If the addresses of {} have changed too, do not give them up. Run this with their new \
             addresses instead of the steps after it:",
            names.join(" and ")
        );
        Some(Step::new(Place::Option, why, [request.render_command(command)]))
    }

    /// Returns this host's `join`. At an address that the cluster does not list, it must give up
    /// the members that are down.
    pub(super) fn own_join(self, join: Action, why: &str) -> Step {
        let Self { request, facts, .. } = self;
        let own_urls = match &facts.member {
            Some(member) => member.peer_urls.as_str(),
            None => "",
        };

        let mut give_up = Vec::new();
        if let Some((_, status)) = facts.serving_peer()
            && !status.members.iter().any(|member| has_any_peer_url(member, own_urls))
        {
            for peer in facts.current_peers() {
                let is_listed = status.members.iter().any(|member| member.name == peer.member.name);
                if is_listed && !peer.state.is_running() {
                    give_up.push(peer.member.name.clone());
                }
            }
        }

        let why = if give_up.is_empty() {
            why.to_owned()
        } else {
            let labels: Vec<_> = give_up.iter().map(|name| facts.label_of(name)).collect();
            format!("{}. {why}", describe_removal(&labels.join(" and ")))
        };
        let join = Request { give_up, ..request.follow_up_with_move(join).confirmed() };
        Step::recover(Place::ThisHost, why, join)
    }

    /// Returns the options of a host that serves, while a copy of its cluster stores the backups.
    pub(super) fn choose_between_copies(self) -> Vec<Step> {
        let members = self.facts.backups.members.iter();
        let urls: Vec<_> =
            members.filter_map(|member| member.client_urls.first().cloned()).collect();
        let why = format!(
            "The newest backups are from a restored copy of this cluster, at {}. If that copy has \
             replaced this machine, this one serves stale data. Stop it now:",
            format_abbreviated_list(&urls)
        );
        let stop = self.request.follow_up(Action::Stop).confirmed();
        let rehearsal = "If the copy is a rehearsal, no recovery is needed. To remove its backups, \
                         see docs/how-to/rehearse.md.";
        vec![Step::recover(Place::Option, why, stop), Step::text(rehearsal)]
    }

    /// Adds the offer of a rehearsal, on a machine without a member while production is alive.
    pub(super) fn offer_rehearsal(self, mut steps: Vec<Step>) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let is_alive =
            facts.is_archive_advancing || facts.peers.iter().any(|peer| peer.state.is_running());
        let is_blank = match facts.moving() {
            Some(record) => record.is_new_machine,
            None => facts.member.as_ref().is_none_or(|member| !member.profile.is_configured),
        };
        let is_possible = facts.backups.saved_hosts.iter().any(|host| can_rehearse(&host.member))
            && facts.external_etcd.is_none()
            && facts.journal.is_none()
            && !has_production_address(facts);
        if request.rehearsal || !is_alive || !is_blank || !is_possible {
            return steps;
        }

        let rehearsal = Request { rehearsal: true, ..self.diagnosis() };
        let why =
            "To rehearse a restore on this machine, without any effect on the running cluster";
        // The replacement of a lost member remains the only command, and the last step.
        let replaces_lost_member = facts.moving().is_some()
            && !facts.is_archive_advancing
            && facts.running_old_machine().is_none();
        if replaces_lost_member {
            let texts = steps.iter().take_while(|step| step.commands.is_empty()).count();
            steps.insert(texts, Step::text(format!("{why}, pass --rehearsal instead.")));
        } else {
            steps.push(Step::recover(Place::Option, format!("{why}:"), rehearsal));
        }
        steps
    }

    /// Returns the advice for a move while only the change archive shows that the old site runs.
    pub(super) fn fence_old_cluster(self) -> Step {
        let why = format!(
            "{OLD_CLUSTER_RUNS} If this machine replaces it, power its hosts off, or cut them off \
             from their clients and revoke their storage credentials. Then check again. To move \
             although it is running, and lose its further writes, start with this preview:"
        );
        self.option(&why, Action::Recover, true)
    }
}

/// Returns the advice that precedes the commands of a move that was not asked for.
fn introduce(proposal: &Proposal) -> Step {
    let Proposal { host, old_address, is_bare, alternatives } = proposal;
    let old = match old_address {
        Some(address) => format!("the address {address}"),
        None => "the old address".to_owned(),
    };
    let name = if *is_bare { format!("the name {host} and ") } else { String::new() };
    let mut why = format!(
        "If this machine can get {name}{old}, do that and check again, because nothing else must \
         change then. Otherwise, move {host} as follows."
    );
    if !alternatives.is_empty() {
        why += &format!(" To take over {} instead, pass --move-from.", alternatives.join(" or "));
    }
    Step::text(why)
}

/// Returns the step in which the peer `name` makes a `join`. After a move, that peer may be
/// elsewhere too, and the flag for that has no effect if it is not.
pub(crate) fn join_of_peer(
    request: &Request,
    join: &Action,
    name: &str,
    moved: Option<&MoveRecord>,
    why: impl Into<String>,
) -> Step {
    let mut join = request.follow_up(join.clone()).confirmed();
    if let Some(record) = moved {
        if let Some((_, new_address)) = record.peers.get(name) {
            join.move_from = Some(name.to_owned());
            join.address = Some(*new_address);
        } else if record.from != record.to {
            join.move_from = Some(name.to_owned());
        }
    }
    Step::recover(Place::Member(name.to_owned()), why, join)
}

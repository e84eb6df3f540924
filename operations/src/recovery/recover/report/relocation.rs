//! Describes a move, and builds the commands that it needs, without side effects.

use etcdr_schemas::Subcommand;
use etcdr_schemas::message::SuggestedCommand;
use etcdr_schemas::report::RecoverInstruction;

use crate::platform::peer_urls::has_any_peer_url;
use crate::platform::relocation::MoveObstacle;
use crate::recovery::recover::host::relocation::{MoveRecord, Proposal, Relocation};
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::probe::members::MemberState;
use crate::recovery::recover::request::{Action, RecoveryRequest};
use crate::support::instructions::{format_paths, host_instruction, instruction_without_host};

pub(crate) fn describe_move(facts: &RecoveryFacts) -> Vec<String> {
    let Some(Relocation { record, changes, .. }) = &facts.relocation else { return Vec::new() };
    let MoveRecord { host, from, to, .. } = record;
    let mut findings = Vec::new();
    if from != to {
        findings.push(format!("The address of {host} was {from}, and this machine has {to}"));
    }
    for (name, (old, new)) in &record.peers {
        findings.push(format!("The member list has {name} at {old}, but its address is now {new}"));
    }
    if !changes.expired.is_empty() {
        findings.push(format!(
            "Expired certificates, which the recovery renews: {}",
            format_paths(&changes.expired)
        ));
    }
    findings
}

/// Returns one step of the plan for each file that the move changes.
pub(crate) fn file_steps(facts: &RecoveryFacts) -> Vec<String> {
    let Some(Relocation { record, changes, .. }) = &facts.relocation else { return Vec::new() };
    let MoveRecord { host, to, .. } = record;
    let edits = changes
        .edited
        .iter()
        .map(|file| format!("Adapt {} to {host} at {to}", file.path.display()));
    let issues =
        changes.reissued.iter().map(|path| format!("Renew {} and its key", path.display()));
    edits.chain(issues).collect()
}

/// Returns the advice that precedes the commands of a move that was not asked for.
pub(crate) fn introduce(proposal: &Proposal) -> RecoverInstruction {
    let Proposal { host, old_address, is_bare, alternatives } = proposal;
    let old = old_address.map_or("the old address".to_owned(), |it| format!("the address {it}"));
    let name = if *is_bare { format!("the name {host} and ") } else { String::new() };
    let mut why = format!(
        "If this machine can get {name}{old}, do that and check again, because nothing else must \
         change then. Otherwise, move {host} as follows."
    );
    if !alternatives.is_empty() {
        why += &format!(" To take over {} instead, pass --move-from.", alternatives.join(" or "));
    }
    instruction_without_host(&why, [])
}

pub(crate) fn obstacle_instruction(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    obstacle: &MoveObstacle,
) -> RecoverInstruction {
    let MoveObstacle { reason, advice, mut commands } = obstacle.clone();
    let again = if commands.is_empty() { " Then run:" } else { "" };
    commands.push(request.render_with_move(request.action.command()));
    let why = format!("That is not possible yet: {reason}. {advice}{again}");
    RecoverInstruction { host: Some(facts.member_name.clone()), why, commands }
}

/// Returns the request for the new addresses of the peers that are silent at their old ones, if
/// this host has been renumbered and a restore would give them up.
pub(crate) fn ask_for_peer_addresses(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
) -> Option<RecoverInstruction> {
    let record = facts.moving().filter(|it| !it.is_new_machine && it.from != it.to)?;
    let silent = facts.current_peers().filter(|peer| peer.state == MemberState::Unreachable);
    let mut names: Vec<_> = silent.map(|peer| peer.member.name.as_str()).collect();
    names.retain(|it| !record.peers.contains_key(*it) && !request.declares_member_stopped(it));
    if names.is_empty() {
        return None;
    }

    let mut command = request.add_move_flags(request.action.command());
    for name in &names {
        command = command.args(["--peer-address"]).value(format!("{name}=IP"));
    }
    let why = format!(
        "If the addresses of {} have changed too, do not give them up. Run this with their new \
         addresses instead of the steps after it:",
        names.join(" and ")
    );
    Some(instruction_without_host(&why, [request.render_command(command)]))
}

/// Returns the `join` of the peer `name`. After a move, that peer may be elsewhere too, and the
/// flag has no effect if it is not.
pub(crate) fn join_of_peer(
    join: &Action,
    name: &str,
    moved: Option<&MoveRecord>,
) -> SuggestedCommand {
    let Some(record) = moved.filter(|it| it.from != it.to || it.peers.contains_key(name)) else {
        return join.command();
    };
    let command = join.command().args(["--move-from"]).value(name);
    match record.peers.get(name) {
        Some((_, address)) => command.args(["--address"]).value(address),
        None => command,
    }
}

/// Returns this host's `join`. At an address that the cluster does not list, it must give up the
/// members that are down.
pub(crate) fn own_join_instruction(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    join: &Action,
    why: &str,
) -> RecoverInstruction {
    let own_urls = facts.member.as_ref().map_or("", |member| &member.peer_urls);
    let listed = facts.serving_peer().map_or(&[][..], |(_, status)| &status.members);
    let is_unlisted = !listed.iter().any(|member| has_any_peer_url(member, own_urls));
    let lost = facts.peers.iter().filter(|peer| {
        let is_member = listed.iter().any(|member| member.name == peer.member.name);
        is_unlisted && is_member && !peer.is_former_member && !peer.state.is_running()
    });
    let lost: Vec<_> = lost.map(|peer| peer.member.name.as_str()).collect();

    let mut command = request.add_move_flags(join.command());
    for name in &lost {
        command = command.args(["--give-up"]).value(name);
    }
    let mut why = why.to_owned();
    if !lost.is_empty() {
        why.insert_str(0, &format!("{}. ", describe_removal(&lost.join(" and "))));
    }
    host_instruction(&facts.member_name, why, request.render_command(command.args(["--yes"])))
}

pub(crate) fn describe_removal(names: &str) -> String {
    format!("The join removes the lost {names} from the cluster, which --undo cannot reverse")
}

/// Returns the advice for a move while only the change archive shows that the old site is running.
pub(crate) fn fence_instruction(request: &RecoveryRequest) -> RecoverInstruction {
    let why = "The change archive is still advancing, so the old cluster is running where this \
        machine cannot reach it. Power its hosts off, or cut them off from their clients and \
        revoke their storage credentials. Then check again. To move although it is running, and \
        lose its further writes, start with this preview:";
    instruction_without_host(
        why,
        [request.render_with_move(Subcommand::Recover.args(["--restore"]))],
    )
}

//! Finds the members of the cluster, and tells the current ones from the former ones.

use etcdr_node::ConnectOptions;
use etcdr_platform::this_host;
use etcdr_recovery::restore::members::{self, MemberState, MemberStatus, Peer, is_same_host};
use etcdr_schemas::address::port_of;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::file_stamp::changed_file_error;
use etcdr_setup::support::peer_addresses::PeerAddresses;
use etcdr_setup::support::skipped::SkippedData;

use super::declarations::StopDeclarations;
use super::facts::{ClusterFacts, HostFacts};
use super::identity;
use crate::recover::context::Context;
use crate::recover::host::local::LocalDatabase;
use crate::recover::host::relocation::MoveRecord;
use crate::recover::request::Request;

/// Queries this host's member, and every member listed in the backups, on disk, in the journal or
/// by another member. This host's member list is not enough, because a member that has lost its
/// data may have started a new cluster. Also returns the members that are listed anywhere but in
/// the journal.
pub(super) async fn read_members(
    request: &Request,
    context: &Context<'_>,
    connect: &ConnectOptions,
    mut host: HostFacts,
) -> (ClusterFacts, Vec<Member>) {
    let facts = &host;
    let mut recorded = facts.backups.members.clone();
    if let Some(data) = &facts.database {
        recorded.extend_from_slice(&data.members);
    }
    let mut listed = members::merge_member_lists(readdress(facts, recorded));
    if listed.is_empty()
        && let Some(host) = &facts.member
    {
        listed = host.initial_members();
    }

    let mut others = listed.clone();
    if let Some(journal) = &facts.journal {
        others.extend(readdress(facts, journal.peers.clone()));
    }
    let mut others = members::merge_member_lists(others);
    let known = PeerAddresses::of(&others).with_urls(facts.own_peer_urls());
    others.retain(|member| is_peer(context, connect, facts, member));

    let (mut own_state, mut peers) = tokio::join!(
        query_own_member(request, connect, facts),
        members::query_peers(connect, others, &known, &request.give_up)
    );
    let port_holder = Box::pin(identity::find_impostor(facts, connect, &own_state)).await;
    if port_holder.is_some() {
        own_state = MemberState::ConnectionRefused;
    }
    if identity::may_meet_strangers(facts) {
        identity::dismiss_strangers(facts, connect, &own_state, &mut peers).await;
    }

    // Running members also list the members that were added after the last snapshot.
    let states = std::iter::once(&own_state).chain(peers.iter().map(|peer| &peer.state));
    for status in states.filter_map(MemberState::status) {
        listed.extend(readdress(facts, status.members.clone()));
    }
    let listed = members::merge_member_lists(listed);

    let mut added = Vec::new();
    for member in &listed {
        if is_peer(context, connect, facts, member)
            && !peers.iter().any(|peer| is_same_host(&peer.member, member))
        {
            added.push(member.clone());
        }
    }
    let listed_urls = listed.iter().flat_map(|member| &member.peer_urls);
    let known = known.with_urls(listed_urls.map(String::as_str));
    peers.extend(members::query_peers(connect, added, &known, &request.give_up).await);

    // On a host whose member is unknown, the peers may include this host's member under
    // another address.
    if let Some(own) = own_state.status() {
        peers.retain(|peer| !answers_as(peer, own));
    }
    // A member whose data has moved here has left nothing at its old address to give up.
    if let Some(record) = facts.moving()
        && !record.is_new_machine
    {
        peers.retain(|peer| peer.member.name != record.host || is_clone_of_moved(peer, record));
    }
    peers.sort_by(|first, second| first.member.name.cmp(&second.member.name));

    let saved_id = facts.backups.snapshot_manifest.as_ref().and_then(|saved| saved.cluster_id);
    let running_id = own_state.status().map(|status| status.cluster_id);
    let stop_declarations = StopDeclarations {
        cluster_id: saved_id.or(running_id),
        own_member: listed.iter().find(|member| is_own(context, connect, facts, member)).cloned(),
        other_members: peers.iter().map(|peer| peer.member.clone()).collect(),
    };

    host.database = host.database.map(|data| complete_if_changing(data, &own_state));
    let facts = ClusterFacts {
        host,
        own_member_state: own_state,
        port_holder,
        peers,
        stop_declarations,
        is_own_member_starting: false,
        api_server_problems: None,
        database_copies: Vec::new(),
        are_backups_from_clone: false,
    };
    (facts, listed)
}

/// Returns the `members` with the addresses that they have after this run's move, if there is one.
fn readdress(facts: &HostFacts, members: Vec<Member>) -> Vec<Member> {
    let Some(record) = facts.moving() else { return members };
    members.into_iter().map(|member| record.readdress(member)).collect()
}

fn is_own(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &HostFacts,
    member: &Member,
) -> bool {
    match &facts.member {
        Some(host) => identity::is_own_member(facts, host, member),
        None => is_on_this_host(&context.host_name, connect, member),
    }
}

fn is_peer(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &HostFacts,
    member: &Member,
) -> bool {
    // A rehearsal is a cluster of its own, and contacts no member of production.
    !facts.is_rehearsal() && !is_own(context, connect, facts, member)
}

/// Returns `true` if a peer responds with the IDs of the member that has the status `own`.
fn answers_as(peer: &Peer, own: &MemberStatus) -> bool {
    let Some(status) = peer.state.status() else { return false };
    status.cluster_id == own.cluster_id && status.member_id == own.member_id
}

/// Returns `true` if a copy of the moved member still runs as `peer`, at the old address.
fn is_clone_of_moved(peer: &Peer, record: &MoveRecord) -> bool {
    peer.state.is_running() && !record.is_old_address_reused()
}

async fn query_own_member(
    request: &Request,
    connect: &ConnectOptions,
    facts: &HostFacts,
) -> MemberState {
    if let Some(host) = &facts.member
        && identity::leads_elsewhere(host, &connect.endpoint)
    {
        return MemberState::ConnectionRefused;
    }

    let listed: &[Member] = match &facts.database {
        Some(data) => &data.members,
        None => &[],
    };
    let options = members::own_probe_options(connect, listed, &request.give_up);
    members::query_member_state(&options).await
}

/// Takes the metadata of a database that changed too fast to be opened from its `member`.
fn complete_if_changing(data: LocalDatabase, member: &MemberState) -> LocalDatabase {
    if !data.is_unchecked || data.revision.is_some() {
        return data;
    }
    let Some(status) = member.status() else {
        let error = changed_file_error(&data.path);
        let skipped = vec![SkippedData::unreadable_file(data.path.display(), error)];
        return LocalDatabase { skipped, ..data };
    };
    let members = status.members.clone();
    LocalDatabase { revision: Some(status.revision), members, skipped: Vec::new(), ..data }
}

/// Returns `true` if a member uses the configured client port on an address of this host.
fn is_on_this_host(host_name: &str, connect: &ConnectOptions, member: &Member) -> bool {
    let own_port = port_of(&connect.endpoint);
    member
        .client_urls
        .iter()
        .any(|url| port_of(url) == own_port && this_host::has_url(host_name, url))
}

/// Returns the peers, with a mark on those that have left the cluster. The member list of a serving
/// cluster takes precedence over the `listed` members.
pub(super) fn with_former_members(facts: &ClusterFacts, listed: Vec<Member>) -> Vec<Peer> {
    let current_members = if let Some((_, status)) = facts.serving_peer() {
        status.members.clone()
    } else if let Some(status) = facts.own_status_if_serving() {
        status.members.clone()
    } else {
        listed
    };

    let current_members = readdress(facts, current_members);
    facts.peers.iter().map(|peer| mark_if_former(peer, &current_members)).collect()
}

fn mark_if_former(peer: &Peer, current_members: &[Member]) -> Peer {
    Peer { is_former_member: !has_host_of(current_members, &peer.member), ..peer.clone() }
}

/// Returns `true` if one of the `listed` members runs on the host of `member`.
fn has_host_of(listed: &[Member], member: &Member) -> bool {
    listed.iter().any(|other| is_same_host(other, member))
}

/// Returns the peers of this host's own cluster if the backups come from a clone, or else `None`.
///
/// A clone that was restored at other addresses may save backups under the same cluster name. It
/// does not replace this cluster, so a host that has its own data ignores the clone's members and
/// revisions.
pub(super) fn peers_apart_from_clone(facts: &ClusterFacts) -> Option<Vec<Peer>> {
    let snapshot = facts.backups.snapshot_manifest.as_ref()?;
    let data = facts.database.as_ref()?;
    if facts.moving().is_some() || !facts.has_uid_of_backups() {
        return None;
    }

    // The backups are this host's own, from before its last move.
    if let Some(moved) = facts.last_move()
        && snapshot.members.iter().any(|member| member.peer_urls == moved.old_peer_urls)
    {
        return None;
    }

    let mut own_members = data.members.clone();
    if let Some(journal) = &facts.journal {
        own_members.extend_from_slice(&journal.peers);
    }
    if own_members.is_empty()
        || snapshot.members.is_empty()
        || snapshot.members.iter().any(|member| has_host_of(&own_members, member))
    {
        return None;
    }

    let own_peers = facts.peers.iter().filter(|peer| has_host_of(&own_members, &peer.member));
    Some(own_peers.map(|peer| mark_if_former(peer, &data.members)).collect())
}

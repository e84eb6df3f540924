//! Finds the members of the cluster, and tells the current ones from the former ones.

use etcdr_node::ConnectOptions;
use etcdr_schemas::manifest::Member;

use super::declarations::StopDeclarations;
use super::facts::RecoveryFacts;
use super::identity;
use crate::platform::member::LocalMember;
use crate::platform::status::StartObstacle;
use crate::platform::this_host;
use crate::recover::context::Context;
use crate::recover::host::local::LocalDatabase;
use crate::recover::request::RecoveryRequest;
use crate::restore::members::{self, MemberState, Peer, is_same_host};
use crate::support::file_stamp::changed_file_error;
use crate::support::peer_addresses::PeerAddresses;
use crate::support::skipped::SkippedData;

/// The answers of the members.
pub(super) struct MemberSurvey {
    own_state: MemberState,
    port_holder: Option<StartObstacle>,
    peers: Vec<Peer>,
    stop_declarations: StopDeclarations,
    /// The members that are listed anywhere but in the journal.
    listed: Vec<Member>,
}

impl MemberSurvey {
    /// Returns the facts with these answers, and the listed members.
    pub(super) fn add_to(self, facts: RecoveryFacts) -> (RecoveryFacts, Vec<Member>) {
        let Self { own_state: own_member_state, port_holder, peers, stop_declarations, listed } =
            self;
        let database = facts.database.map(|data| complete_if_changing(data, &own_member_state));
        let facts = RecoveryFacts { database, own_member_state, port_holder, ..facts };
        (RecoveryFacts { peers, stop_declarations, ..facts }, listed)
    }
}

/// Queries this host's member, and every member listed in the backups, on disk, in the journal or
/// by another member. This host's member list is not enough, because a member that has lost its
/// data may have started a new cluster.
pub(super) async fn read_members(
    request: &RecoveryRequest,
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &RecoveryFacts,
) -> MemberSurvey {
    let is_own = |member: &Member| match &facts.member {
        Some(host) => identity::is_own_member(facts, host, member),
        None => is_on_this_host(&context.host_name, connect, member),
    };

    // A rehearsal is a cluster of its own, and contacts no member of production.
    let is_peer = |member: &Member| !facts.is_rehearsal() && !is_own(member);

    let readdress = |member| match facts.moving() {
        Some(record) => record.readdress(member),
        None => member,
    };
    let snapshot = facts.backups.snapshot_manifest.as_ref();
    let in_snapshot = facts.backups.members.clone();
    let on_disk = facts.database.as_ref().map(|data| data.members.clone()).unwrap_or_default();
    let mut listed =
        members::merge_member_lists(in_snapshot.into_iter().chain(on_disk).map(readdress));
    if listed.is_empty() {
        listed = facts.member.as_ref().map(LocalMember::initial_members).unwrap_or_default();
    }

    let in_journal = facts.journal.iter().flat_map(|journal| journal.peers.clone());
    let mut others =
        members::merge_member_lists(listed.iter().cloned().chain(in_journal.map(readdress)));
    let known = PeerAddresses::of(&others).with_urls(facts.own_peer_urls());
    others.retain(is_peer);

    let (own_state, mut peers) = tokio::join!(
        query_own_member(request, connect, facts),
        members::query_peers(connect, others, &known, &request.give_up)
    );
    let port_holder = Box::pin(identity::find_impostor(facts, connect, &own_state)).await;
    let own_state = if port_holder.is_some() { MemberState::ConnectionRefused } else { own_state };
    if identity::may_meet_strangers(facts) {
        identity::dismiss_strangers(facts, connect, &mut peers).await;
    }

    // Running members also list the members that were added after the last snapshot.
    let states = std::iter::once(&own_state).chain(peers.iter().map(|peer| &peer.state));
    let live = states.filter_map(MemberState::status).flat_map(|status| status.members.clone());
    listed = members::merge_member_lists(listed.into_iter().chain(live.map(readdress)));
    let is_new = |member: &&Member| {
        is_peer(member) && !peers.iter().any(|peer| is_same_host(&peer.member, member))
    };
    let added = listed.iter().filter(is_new).cloned().collect();
    let known = known.with_urls(listed.iter().flat_map(|it| &it.peer_urls).map(String::as_str));
    peers.extend(members::query_peers(connect, added, &known, &request.give_up).await);

    // On a host whose member is unknown, the peers may include this host's member under
    // another address.
    let own_ids = own_state.status().map(|status| (status.cluster_id, status.member_id));
    peers.retain(|peer| {
        peer.state
            .status()
            .is_none_or(|status| Some((status.cluster_id, status.member_id)) != own_ids)
    });
    // A member whose data has moved here has left nothing at its old address to give up.
    if let Some(record) = facts.moving().filter(|record| !record.is_new_machine) {
        let is_clone = |peer: &Peer| peer.state.is_running() && !record.is_old_address_reused();
        peers.retain(|peer| peer.member.name != record.host || is_clone(peer));
    }
    peers.sort_by(|first, second| first.member.name.cmp(&second.member.name));

    let stop_declarations = StopDeclarations {
        cluster_id: snapshot.and_then(|snapshot| snapshot.cluster_id).or(own_ids.map(|ids| ids.0)),
        own_member: listed.iter().find(|member| is_own(member)).cloned(),
        other_members: peers.iter().map(|peer| peer.member.clone()).collect(),
    };
    MemberSurvey { own_state, port_holder, peers, stop_declarations, listed }
}

async fn query_own_member(
    request: &RecoveryRequest,
    connect: &ConnectOptions,
    facts: &RecoveryFacts,
) -> MemberState {
    if facts.member.as_ref().is_some_and(|it| identity::leads_elsewhere(it, &connect.endpoint)) {
        return MemberState::ConnectionRefused;
    }
    let listed = facts.database.as_ref().map_or(&[][..], |data| &data.members);
    members::query_member_state(&members::own_probe_options(connect, listed, &request.give_up))
        .await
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
    let port = |url: &str| url.rsplit_once(':').map(|(_, port)| port.to_owned());
    let has_own_port = |url: &String| port(url) == port(&connect.endpoint);
    member.client_urls.iter().any(|url| has_own_port(url) && this_host::has_url(host_name, url))
}

/// Returns the peers, with a mark on those that have left the cluster. The member list of a serving
/// cluster takes precedence over the `listed` members.
pub(super) fn with_former_members(facts: &RecoveryFacts, listed: Vec<Member>) -> Vec<Peer> {
    let peer_status = facts.serving_peer().map(|(_, status)| status);
    let mut current_members = peer_status
        .or(facts.own_status_if_serving())
        .map_or(listed, |status| status.members.clone());
    if let Some(record) = facts.moving() {
        current_members = current_members.into_iter().map(|it| record.readdress(it)).collect();
    }
    facts.peers.iter().map(|peer| mark_if_former(peer, &current_members)).collect()
}

fn mark_if_former(peer: &Peer, current_members: &[Member]) -> Peer {
    let is_member = current_members.iter().any(|member| is_same_host(member, &peer.member));
    Peer { is_former_member: !is_member, ..peer.clone() }
}

/// Returns the peers of this host's own cluster if the backups come from a clone, or else `None`.
///
/// A clone that was restored at other addresses may save backups under the same cluster name. It
/// does not replace this cluster, so a host that has its own data ignores the clone's members and
/// revisions.
pub(super) fn peers_apart_from_clone(facts: &RecoveryFacts) -> Option<Vec<Peer>> {
    let snapshot = facts.backups.snapshot_manifest.as_ref()?;
    let data = facts.database.as_ref().filter(|_| facts.moving().is_none())?;
    let uid =
        facts.own_member_state.status().map_or(&data.cluster_uid, |status| &status.cluster_uid);
    let last_move = facts.journal.as_ref().and_then(|journal| journal.moved.as_ref());
    let has_moved_since = last_move
        .is_some_and(|moved| snapshot.members.iter().any(|it| it.peer_urls == moved.old_peer_urls));
    let in_journal = facts.journal.iter().flat_map(|journal| &journal.peers);
    let own_members: Vec<_> = data.members.iter().chain(in_journal).collect();
    let is_own_member = |member: &Member| own_members.iter().any(|own| is_same_host(own, member));

    let is_clone = uid.is_some()
        && !has_moved_since
        && *uid == facts.backups.cluster_uid
        && !own_members.is_empty()
        && !snapshot.members.is_empty()
        && !snapshot.members.iter().any(is_own_member);

    let own_peers = facts.peers.iter().filter(|peer| is_own_member(&peer.member));
    is_clone.then(|| own_peers.map(|peer| mark_if_former(peer, &data.members)).collect())
}

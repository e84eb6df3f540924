//! Tells this host from the machine that had its member before, and peers from strangers.

use std::net::IpAddr;

use etcdr_node::{Client, ConnectOptions, Error as NodeError, TlsFault};
use etcdr_platform::member::LocalMember;
use etcdr_platform::observed::observation::find_port_holder;
use etcdr_platform::peer_urls::has_any_peer_url;
use etcdr_platform::readdress::first_address;
use etcdr_platform::saved_search::is_same_host_name;
use etcdr_platform::status::{Persistence, Removal, StartObstacle};
use etcdr_platform::this_host::{has_url, lacks_address};
use etcdr_recovery::restore::members::{MemberState, MemberStatus, Peer, is_same_host};
use etcdr_restore_engine::check::data_dir::is_in_use;
use etcdr_schemas::ClusterId;
use etcdr_schemas::manifest::Member;

use super::facts::{ClusterFacts, HostFacts};
use crate::recover::host::relocation::{Proposal, peer_address};

/// Returns `true` if a listed member runs on this host. A member with this host's name at an
/// address of another machine does not, unless its data is here.
pub(super) fn is_own_member(facts: &HostFacts, host: &LocalMember, member: &Member) -> bool {
    if has_any_peer_url(member, &host.peer_urls) {
        return true;
    }
    if member.name != host.name {
        return false;
    }

    let is_elsewhere = peer_address(member).is_some_and(lacks_address);
    if !is_elsewhere {
        return true;
    }

    let has_its_data = facts.stored_member().is_some_and(|stored| is_same_host(stored, member));
    // A move must check the old address in any case, because a disk can be a clone.
    has_its_data && facts.moving().is_none()
}

/// Returns `true` if an answer at `endpoint` cannot come from this host's etcd. Behind NAT, an
/// address that this host lacks can still lead to a process on it.
pub(super) fn leads_elsewhere(host: &LocalMember, endpoint: &str) -> bool {
    first_address(endpoint).is_some_and(lacks_address) && !host.profile.process.is_running()
}

/// Returns the obstacle that another etcd is, if it answers for this host's stopped member.
pub(super) async fn find_impostor(
    facts: &HostFacts,
    connect: &ConnectOptions,
    answer: &MemberState,
) -> Option<StartObstacle> {
    let endpoint = &connect.endpoint;
    let member = facts.member.as_ref()?;
    if !answer.is_running() || !has_url("", endpoint) {
        return None;
    }
    if is_in_use(&member.data_dir).unwrap_or(true) || member.platform.is_running().await {
        return None;
    }

    let (pid, holder) = find_port_holder(endpoint).await;
    let command = match pid {
        Some(pid) => format!("ps -fp {pid}"),
        None => "ss -ltnp".to_owned(),
    };
    Some(StartObstacle {
        code: "port_taken",
        summary: format!("{holder} answers at {endpoint}, and is not this host's member"),
        removal: Removal::Manual { advice: "Stop that process. To see it:", command },
        persistence: Persistence::Remains,
    })
}

/// Returns `true` if the member lists may have addresses that the cluster has given up.
pub(super) fn may_meet_strangers(facts: &HostFacts) -> bool {
    facts.moving().is_some()
        || facts.last_move().is_some()
        || facts.member.is_none() && !facts.backups.saved_hosts.is_empty()
}

/// Treats the peers as unreachable whose addresses now belong to machines outside the cluster.
pub(super) async fn dismiss_strangers(
    facts: &HostFacts,
    connect: &ConnectOptions,
    own_state: &MemberState,
    peers: &mut [Peer],
) {
    let known_ids = [facts.backups.cluster_id, facts.cluster_id_given(own_state)];
    for peer in peers {
        let is_stranger = match &peer.state {
            MemberState::Serving(status) | MemberState::NoQuorum(status) => {
                is_stranger(&known_ids, peer, status)
            }
            MemberState::Unqueryable(_) if connect.cacert.is_some() => {
                has_unknown_issuer(&connect.with_endpoint(peer.client_url())).await
            }
            // Whatever has the old address now is not expected to join.
            MemberState::ConnectionRefused => peer.member.name == facts.member_name,
            _ => false,
        };
        if is_stranger {
            peer.state = MemberState::Unreachable;
        }
    }
}

/// Returns `true` if the server at `connect` has a certificate from another CA.
async fn has_unknown_issuer(connect: &ConnectOptions) -> bool {
    let status = match Client::connect(connect).await {
        Ok(client) => client.status().await,
        Err(error) => Err(error),
    };
    matches!(status, Err(NodeError::Tls { fault: TlsFault::UnknownIssuer, .. }))
}

/// Returns `true` if the etcd at a peer's address has neither the cluster's CA nor its ID, nor the
/// name that the peer would keep in a restore.
pub(crate) fn is_stranger(
    known_ids: &[Option<ClusterId>],
    peer: &Peer,
    status: &MemberStatus,
) -> bool {
    !peer.client_url().starts_with("https")
        && !known_ids.contains(&Some(status.cluster_id))
        && status.members.iter().all(|member| member.name != peer.member.name)
}

/// Returns the address that the settings or the member list have, and that this host has lost.
pub(super) fn former_address(facts: &HostFacts) -> Option<IpAddr> {
    let host = facts.member.as_ref()?;
    if facts.host_health.lost_address.is_some() {
        return facts.host_health.lost_address;
    }

    let stored = facts.stored_member()?;
    if stored.name != host.name {
        return None;
    }

    let configured = first_address(&host.peer_urls)?;
    if configured.is_loopback() || lacks_address(configured) {
        return None;
    }

    let listed = peer_address(stored)?;
    if lacks_address(listed) { Some(listed) } else { None }
}

/// Chooses the saved host that a machine without settings should take over: one that is or was a
/// member, and that runs nowhere.
pub(crate) fn propose_takeover(facts: &ClusterFacts, host_name: &str) -> Option<Proposal> {
    let owner = facts.stored_member();
    let mut lost = Vec::new();
    for member in facts.backups.saved_hosts.iter().map(|saved| &saved.member) {
        let name = &member.name;
        let peers: Vec<_> = facts.peers.iter().filter(|peer| peer.member.name == *name).collect();
        let is_listed = !peers.is_empty();
        let was_listed = facts.backups.other_members.iter().any(|other| other.name == *name);
        if !is_listed && !was_listed {
            continue;
        }

        let is_running = peers.iter().any(|peer| peer.state.is_running());
        let has_other_data = owner.is_some_and(|owner| owner.name != *name);
        if is_running || has_other_data {
            continue;
        }

        // `false` sorts first, so the best host has this machine's name, is down, and is listed.
        let is_up = peers.iter().any(|peer| peer.state == MemberState::ConnectionRefused);
        let rank = (!is_same_host_name(name, host_name), is_up, !is_listed, name);
        lost.push((rank, member));
    }

    lost.sort_by_key(|(rank, _)| *rank);
    let ((_, best), others) = lost.split_first()?;
    Some(Proposal {
        host: best.name.clone(),
        old_address: first_address(&best.peer_urls),
        is_bare: true,
        alternatives: others.iter().map(|(_, member)| member.name.clone()).collect(),
    })
}

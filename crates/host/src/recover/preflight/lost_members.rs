//! Finds the lost members that block a join. etcd adds no member while a voter is disconnected.

use std::time::Duration;

use etcdr_node::ConnectOptions;
use etcdr_platform::member::LocalMember;
use etcdr_platform::peer_urls::has_any_peer_url;
use etcdr_recovery::restore::members::query_member_state;
use etcdr_schemas::MemberId;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::message::quote;
use etcdr_setup::support::wait::{EventCallback, PollTimer};

use super::admission::{cannot_join_error, query_membership};
use crate::Error;

/// The time within which a leader notices that a member has gone, or has come back.
const CONNECTION_CHANGE_TIME: Duration = Duration::from_secs(10);

/// What is known about another member of the cluster to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Serving,
    /// It answers without a leader, or the leader is connected to it.
    Alive,
    Disconnected,
    /// It does not answer, and the leader's metrics cannot be read.
    Silent,
}

/// Returns the members that must be removed before `host` can join, all of which are `removable`.
pub(crate) async fn find_members_to_remove(
    connect: &ConnectOptions,
    host: &LocalMember,
    removable: &[String],
    on_event: EventCallback<'_>,
) -> Result<Vec<MemberId>, Error> {
    let mut wait = PollTimer::start(on_event);
    loop {
        let reason = match examine_cluster(connect, host, removable).await {
            Ok(ids) => return Ok(ids),
            Err(reason) => reason,
        };
        if !wait.sleep_before_retry(CONNECTION_CHANGE_TIME, "the other members").await {
            return Err(cannot_join_error(&connect.endpoint, reason).into());
        }
    }
}

async fn examine_cluster(
    connect: &ConnectOptions,
    host: &LocalMember,
    removable: &[String],
) -> Result<Vec<MemberId>, String> {
    let (others, _) =
        query_membership(connect, host, None).await.map_err(|obstacle| obstacle.to_string())?;
    let (own, peers): (Vec<_>, Vec<_>) =
        others.members().iter().partition(|member| has_any_peer_url(member, &host.peer_urls));
    let is_listed = !own.is_empty();
    let serving_ids = others.serving_ids();

    let is_plain_rejoin = is_listed && removable.is_empty();
    let are_all_serving = peers.iter().all(|peer| serving_ids.contains(&peer.id));
    let connected =
        if is_plain_rejoin || are_all_serving { None } else { others.connected_to_leader().await };

    let mut members = Vec::new();
    for member in peers {
        let is_connected = connected.as_ref().is_some_and(|ids| ids.contains(&member.id));
        let is_removable = removable.contains(&member.name);
        let liveness = if serving_ids.contains(&member.id) {
            Liveness::Serving
        } else if is_connected || is_removable && answers(connect, member).await {
            Liveness::Alive
        } else if connected.is_some() {
            Liveness::Disconnected
        } else {
            Liveness::Silent
        };
        members.push((member, liveness));
    }
    choose_members_to_remove(&members, &host.name, is_listed, removable)
}

async fn answers(connect: &ConnectOptions, member: &Member) -> bool {
    let Some(url) = member.client_urls.first() else { return false };
    let state = query_member_state(&connect.with_endpoint(url)).await;
    state.status().is_some_and(|status| status.member_id == member.id)
}

/// Chooses among the `others`, given this host's name and whether the cluster lists its peer URL.
fn choose_members_to_remove(
    others: &[(&Member, Liveness)],
    own_name: &str,
    is_listed: bool,
    removable: &[String],
) -> Result<Vec<MemberId>, String> {
    let mut ids = Vec::new();
    for (member, liveness) in others {
        let Member { name, learner, .. } = member;
        let subject = format!("member {name} at {}", member.peer_urls.join(","));
        let is_removable = removable.contains(name);
        let is_alive = matches!(liveness, Liveness::Serving | Liveness::Alive);
        // Hosts that rejoin together each remove their own member.
        let blocks = *liveness == Liveness::Disconnected && !learner && !is_listed;

        if is_alive && (is_removable || name == own_name) {
            return Err(format!("{subject} is running, so it cannot be given up or taken over"));
        } else if is_removable {
            ids.push(member.id);
        } else if blocks || name == own_name {
            return Err(format!(
                "{subject} is down, and blocks the join. If it is lost for good, add --give-up {}",
                quote(name)
            ));
        }
    }

    let voters: Vec<_> = others.iter().filter(|(member, _)| !member.learner).collect();
    let serving = voters.iter().filter(|(_, liveness)| *liveness == Liveness::Serving).count();
    if !ids.is_empty() && 2 * serving <= voters.len() {
        return Err("the voting members that answer do not form a quorum".to_owned());
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::Liveness::{Alive, Disconnected, Serving, Silent};
    use super::*;

    #[test]
    fn only_a_lost_member_that_was_given_up_is_removed() {
        let members = [1, 2, 3].map(|id| Member {
            id: MemberId(id),
            name: format!("e{id}"),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: false,
        });
        let cases = [
            ([Serving, Serving, Disconnected], ("new", false), "e3", Ok(vec![MemberId(3)])),
            ([Serving, Serving, Silent], ("e3", false), "e3", Ok(vec![MemberId(3)])),
            ([Serving, Serving, Serving], ("new", false), "e9", Ok(vec![])),
            ([Serving, Serving, Silent], ("new", false), "", Ok(vec![])),
            ([Serving, Serving, Disconnected], ("e4", true), "", Ok(vec![])),
            ([Serving, Serving, Disconnected], ("new", false), "", Err("--give-up e3")),
            ([Serving, Serving, Silent], ("e3", false), "", Err("--give-up e3")),
            ([Serving, Serving, Alive], ("new", false), "e3", Err("is running")),
            ([Serving, Serving, Serving], ("e3", false), "", Err("is running")),
            ([Serving, Alive, Disconnected], ("new", false), "e3", Err("quorum")),
        ];
        for (row, (states, (name, is_listed), given_up, expected)) in cases.into_iter().enumerate()
        {
            let others: Vec<_> = members.iter().zip(states).collect();
            let chosen = choose_members_to_remove(&others, name, is_listed, &[given_up.into()]);
            match (chosen, expected) {
                (Err(reason), Err(part)) => assert!(reason.contains(part), "row {row}: {reason}"),
                (actual, expected) => assert_eq!(actual.ok(), expected.ok(), "row {row}"),
            }
        }
    }
}

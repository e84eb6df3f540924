//! Waits briefly for a member that is starting, and for an election.

use std::time::Duration;

use etcdr_node::ConnectOptions;
use etcdr_platform::startup::wait_while_starting;
use etcdr_recovery::restore::members::{MemberState, query_member_state};
use etcdr_setup::support::wait::PollTimer;
use futures_util::future::join_all;

use super::facts::ClusterFacts;
use crate::recover::context::Context;
use crate::recover::host::local::LocalDatabase;

/// The maximum wait for a leader: two rounds with an election timeout of 5 s, which Raft may
/// double at random.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum wait for this host's member to follow a leader that has been elected.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits for this host's member if it is starting on intact data, and a quorum is possible. Returns
/// its database, which that may have checked, and after a wait, whether it is still starting.
pub(crate) async fn wait_for_own_member(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &ClusterFacts,
) -> (Option<LocalDatabase>, Option<bool>) {
    let reachable =
        facts.peers.iter().filter(|peer| peer.state != MemberState::Unreachable).count();
    let may_serve = 2 * (reachable + 1) > facts.peers.len() + 1
        && !matches!(facts.own_member_state, MemberState::Serving(_) | MemberState::Unqueryable(_))
        && !facts.is_held
        && facts.moving().is_none()
        && facts.host_health.lost_address.is_none();
    if !may_serve {
        return (facts.database.clone(), None);
    }
    let Some(member) = &facts.member else { return (facts.database.clone(), None) };
    let Some(mut data) = facts.database.clone() else { return (None, None) };

    data.check_integrity().await;
    if data.corruption.is_some() {
        return (Some(data), None);
    }

    let process = &member.profile.process;
    let is_still_starting =
        wait_while_starting(context.on_event, "etcd", process, || is_serving(connect)).await;
    (Some(data), is_still_starting)
}

async fn is_serving(connect: &ConnectOptions) -> bool {
    query_member_state(connect).await.status_if_serving().is_some()
}

/// Waits for an election if a majority of the members is running. Returns `true` if the members
/// must be queried again.
pub(crate) async fn wait_for_election(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &ClusterFacts,
) -> bool {
    let Some(limit) = election_wait(facts) else { return false };
    // The diagnosis depends on this host's member if that takes part.
    let watched = if facts.own_member_state.may_be_electing() {
        vec![connect.clone()]
    } else {
        let peers = facts.current_peers().filter(|peer| peer.state.may_be_electing());
        peers.map(|peer| connect.with_endpoint(peer.client_url())).collect()
    };

    let poll = async {
        let mut wait = PollTimer::start(context.on_event);
        while wait.sleep_before_retry(limit, "the election of a leader").await {
            let states = join_all(watched.iter().map(query_member_state)).await;
            if states.iter().any(|state| state.status_if_serving().is_some()) {
                break;
            }
        }
    };
    // A member without a leader may not respond at all.
    let _ = tokio::time::timeout(limit, poll).await;
    true
}

/// Returns the longest wait for an election, or `None` if none can change the diagnosis.
pub(crate) fn election_wait(facts: &ClusterFacts) -> Option<Duration> {
    let own = &facts.own_member_state;
    let states: Vec<_> = facts.current_peers().map(|peer| &peer.state).chain([own]).collect();
    let mut running_count = states.iter().filter(|state| state.is_running()).count();
    // Members that dial each other's old addresses elect nobody.
    if let Some(record) = facts.moving() {
        let moved_count = record.peers.len() + usize::from(own.is_running());
        running_count = running_count.saturating_sub(moved_count);
    }

    // A member that is still starting has been waited for already.
    if 2 * running_count <= states.len() || facts.is_own_member_starting {
        return None;
    }

    let has_leader = states.iter().any(|state| state.status_if_serving().is_some());
    if has_leader && own.may_be_electing() {
        return Some(LEADER_CONTACT_TIMEOUT);
    }
    if !has_leader && states.into_iter().any(MemberState::may_be_electing) {
        return Some(ELECTION_TIMEOUT);
    }
    None
}

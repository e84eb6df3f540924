//! Tells an etcd or an API server that is starting from one that is broken, by waiting briefly.

use std::path::Path;
use std::time::Duration;

use etcdr_node::{ConnectOptions, ProcessFilter};
use futures_util::future::join_all;

use super::facts::RecoveryFacts;
use super::members::{MemberState, Peer, query_member_state};
use crate::recovery::recover::context::Context;
use crate::recovery::recover::host::api_server::ApiServerClient;
use crate::recovery::recover::host::member::LocalMember;
use crate::recovery::recover::wait::PollTimer;

/// The age up to which a process that is not ready may just be starting.
const MAX_STARTING_AGE: Duration = Duration::from_secs(120);
/// The maximum time that a diagnosis waits for a process that is starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum wait for a leader: two rounds with an election timeout of 5 s, which Raft may
/// double at random.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum wait for this host's member to follow a leader that has been elected.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// The ID and the age of a process.
type Process = (i32, Duration);

/// Returns `true` if a program that is not ready may still become ready without help. `earlier` is
/// its process at the previous check.
fn may_be_starting(
    earlier: Option<Process>,
    current: Option<Process>,
    kubelet: Option<Process>,
) -> bool {
    let is_young = |(_, age): Process| age < MAX_STARTING_AGE;
    let has_exited = earlier.is_some_and(|(pid, _)| current.is_none_or(|(now, _)| now != pid));
    !has_exited && current.or(kubelet).is_some_and(is_young)
}

/// Waits while a program is starting. Returns `None` if it was not starting in the first place, and
/// otherwise whether it still is.
async fn wait_while_starting(
    context: &Context<'_>,
    program: &str,
    process: &ProcessFilter,
    is_ready: impl AsyncFn() -> bool,
) -> Option<bool> {
    let kubelet = ProcessFilter::in_host_network("kubelet").youngest();
    let mut current = process.youngest();
    may_be_starting(None, current, kubelet).then_some(())?;

    let mut wait = PollTimer::start(context.on_event);
    while wait.sleep_before_retry(STARTUP_TIMEOUT, &format!("{program} to start")).await {
        let earlier = std::mem::replace(&mut current, process.youngest());
        if !may_be_starting(earlier, current, kubelet) || is_ready().await {
            return Some(false);
        }
    }
    Some(current.is_some())
}

/// Waits for this host's member if it is starting on intact data, and a quorum is possible. Returns
/// `true` if the members must be queried again.
pub(crate) async fn wait_for_own_member(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &mut RecoveryFacts,
) -> bool {
    let Some(process) = facts.member.as_ref().map(LocalMember::process_filter) else {
        return false;
    };
    let reachable = facts.peers.iter().filter(|it| it.state != MemberState::Unreachable).count();
    let may_serve = 2 * (reachable + 1) > facts.peers.len() + 1
        && !matches!(facts.own_member_state, MemberState::Serving(_) | MemberState::Unqueryable(_))
        && !facts.is_etcd_manifest_parked
        && facts.host_health.lost_address.is_none();
    let Some(data) = facts.database.as_mut().filter(|_| may_serve) else { return false };
    data.check_integrity().await;
    if data.corruption.is_some() {
        return false;
    }

    let is_serving = async || query_member_state(connect).await.status_if_serving().is_some();
    let outcome = wait_while_starting(context, "etcd", &process, is_serving).await;
    facts.is_own_member_starting = outcome == Some(true);
    outcome.is_some()
}

/// Waits for an election if a majority of the members is running. Returns `true` if the members
/// must be queried again.
pub(crate) async fn wait_for_election(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &RecoveryFacts,
) -> bool {
    let Some(limit) = election_wait(facts) else { return false };
    // The diagnosis depends on this host's member if that takes part.
    let watched = if may_be_electing(&facts.own_member_state) {
        vec![connect.clone()]
    } else {
        let peers = facts.current_peers().filter(|peer| may_be_electing(&peer.state));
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
pub(crate) fn election_wait(facts: &RecoveryFacts) -> Option<Duration> {
    let own = &facts.own_member_state;
    let states = || facts.current_peers().map(|peer| &peer.state).chain([own]);
    let running_count = states().filter(|state| state.is_running()).count();
    // A member that is still starting has been waited for already.
    if 2 * running_count <= states().count() || facts.is_own_member_starting {
        return None;
    }

    if states().any(|state| state.status_if_serving().is_some()) {
        may_be_electing(own).then_some(LEADER_CONTACT_TIMEOUT)
    } else {
        states().any(may_be_electing).then_some(ELECTION_TIMEOUT)
    }
}

const fn may_be_electing(state: &MemberState) -> bool {
    matches!(state, MemberState::NoQuorum(_) | MemberState::NotReady)
}

/// Describes the API servers if this host's is not ready although its member serves. Returns
/// nothing if it is ready, or if this host has no credentials for it.
pub(crate) async fn check_api_servers(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    kubernetes_dir: &Path,
) -> Vec<String> {
    let probe =
        facts.kubeadm_host().filter(|_| facts.own_status_if_serving().is_some()).and_then(|host| {
            Some((
                ApiServerClient::new(host, kubernetes_dir).ok()?,
                host.api_server_process_filter()?,
            ))
        });
    let Some((own, process)) = probe else { return Vec::new() };

    let Some(mut problem) = own.readiness_problem().await else { return Vec::new() };
    let is_ready = async || own.readiness_problem().await.is_none();
    if wait_while_starting(context, "the API server", &process, is_ready).await.is_some() {
        let Some(current) = own.readiness_problem().await else { return Vec::new() };
        problem = current;
    }

    let describe = async |peer: &Peer| {
        let name = &peer.member.name;
        Some(match own.on_host_of(peer.client_url())?.readiness_problem().await {
            Some(problem) => format!("The API server on {name} is not ready: {problem}"),
            None => format!("The API server on {name} is ready"),
        })
    };
    let peers = join_all(facts.current_peers().map(describe)).await.into_iter().flatten();
    [format!("The API server on this host is not ready: {problem}")]
        .into_iter()
        .chain(peers)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_young_process_that_keeps_running_is_starting() {
        let young = Some((7, Duration::from_secs(5)));
        let restarted = Some((8, Duration::from_secs(1)));
        let old = Some((7, Duration::from_secs(600)));
        let cases = [
            (None, None, young, true),
            (None, young, old, true),
            (young, young, None, true),
            (None, None, old, false),
            (None, None, None, false),
            (None, old, young, false),
            (young, None, young, false),
            (young, restarted, young, false),
        ];
        for (index, (earlier, current, kubelet, expected)) in cases.into_iter().enumerate() {
            assert_eq!(may_be_starting(earlier, current, kubelet), expected, "row {index}");
        }
    }
}

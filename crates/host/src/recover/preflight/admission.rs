//! Identifies the cluster to join, and checks that it can accept this host's member.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_platform::Error as PlatformError;
use etcdr_platform::join::{Obstacle, OtherMembers, RejoiningMember};
use etcdr_platform::member::LocalMember;
use etcdr_recovery::restore::members::{self, MemberState, MemberStatus};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::support::wait::{EventCallback, PollTimer};

use crate::Error;
use crate::recover::plan::target::{ExpectedCluster, JoinRejection};

/// The maximum time that `--wait` waits for the restored cluster to appear.
const RESTORED_CLUSTER_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// The maximum time that a learner, on this host or another, may take to receive all data.
pub(crate) const LEARNER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum time that the preflight checks wait for the cluster to be able to accept a member.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the checks for a join that are possible before this host is stopped.
pub(crate) async fn check_can_join_cluster(
    host: &LocalMember,
    connect: &ConnectOptions,
    url: &str,
    expectation: &ExpectedCluster,
    on_event: EventCallback<'_>,
) -> Result<(), Error> {
    let connect = connect.with_endpoint(url);
    connect.check()?;
    expectation.check_request(host, url)?;

    if expectation.join_options.wait {
        let state = members::query_member_state(&connect).await;
        if let Some(status) = state.status()
            && let Err(rejection) = expectation.check_not_a_neighbor(status)
        {
            return Err(expectation.rejection_error(rejection, url).into());
        }
        return Ok(());
    }

    let target = identify_cluster(&connect, expectation, on_event).await?;
    let mut wait = PollTimer::start(on_event);
    loop {
        let obstacle = match query_membership(&connect, host, Some(target.cluster_id)).await {
            Ok((others, own_member)) => others.next_step_once_stopped(&own_member).err(),
            Err(obstacle) => Some(obstacle),
        };
        let Some(obstacle) = obstacle else { return Ok(()) };
        if matches!(obstacle, Obstacle::AnotherLearner(_)) {
            return Ok(());
        }
        wait_out_obstacle(&mut wait, PREFLIGHT_TIMEOUT, url, &obstacle).await?;
    }
}

/// Returns the status of the member at the endpoint, after checking that it belongs to the expected
/// cluster. With `--wait`, waits for that cluster to appear.
pub(crate) async fn identify_cluster(
    connect: &ConnectOptions,
    expectation: &ExpectedCluster,
    on_event: EventCallback<'_>,
) -> Result<MemberStatus, Error> {
    let url = &connect.endpoint;
    let is_waiting = expectation.join_options.wait;
    let timeout = if is_waiting { RESTORED_CLUSTER_TIMEOUT } else { PREFLIGHT_TIMEOUT };
    let cluster = if is_waiting { "the restored cluster" } else { "the cluster" };
    // The restored cluster may accept a password that the old one rejects.
    let may_accept_login_later = is_waiting && connect.user.is_some();

    let mut wait = PollTimer::start(on_event);
    loop {
        let reason = match members::query_member_state(connect).await {
            MemberState::Serving(status) => match compact_revision(connect).await {
                Err(error) => error.to_string(),
                Ok(compacted) => match expectation.check_cluster(&status, compacted) {
                    Ok(()) => return Ok(status),
                    Err(JoinRejection::WrongCluster(reason)) if is_waiting => reason,
                    Err(rejection) => {
                        return Err(expectation.rejection_error(rejection, url).into());
                    }
                },
            },
            MemberState::Unqueryable(reason)
                if !may_accept_login_later && rejects_login(connect).await =>
            {
                return Err(PlatformError::LoginRejected(reason).into());
            }
            state => {
                let reason = format!("the member at that URL {}", state.describe());
                if !state.is_running() && !is_waiting {
                    return Err(cannot_join_error(url, reason).into());
                }
                reason
            }
        };

        if !wait.sleep_before_retry(timeout, &format!("{cluster} at {url}: {reason}")).await {
            return Err(cannot_join_error(url, reason).into());
        }
    }
}

async fn rejects_login(connect: &ConnectOptions) -> bool {
    match Client::connect(connect).await {
        Ok(client) => client.current_revision().await.is_err_and(|error| error.is_auth_error()),
        Err(error) => error.is_auth_error(),
    }
}

async fn compact_revision(connect: &ConnectOptions) -> Result<Option<Revision>, etcdr_node::Error> {
    Client::connect(connect).await?.compact_revision(None).await
}

/// Queries the cluster's members, and identifies this host's member among them.
///
/// A member with this host's peer URLs is treated as the lost member, unless it is a learner that
/// has not started yet.
pub(crate) async fn query_membership(
    connect: &ConnectOptions,
    host: &LocalMember,
    cluster_id: Option<ClusterId>,
) -> Result<(OtherMembers, RejoiningMember), Obstacle> {
    let others =
        OtherMembers::query(connect, std::slice::from_ref(&connect.endpoint), None).await?;

    let mut peer_urls: Vec<_> = host.peer_urls.split(',').map(str::to_owned).collect();
    peer_urls.sort();

    let mut own_member =
        RejoiningMember { name: host.name.clone(), peer_urls, lost: None, cluster_id };
    if let Some(previous) = others.member_with_peer_urls(&own_member) {
        let is_unstarted_learner = previous.learner && previous.name.is_empty();
        if !is_unstarted_learner {
            own_member.lost = Some(previous.id);
        }
    }
    Ok((others, own_member))
}

/// Sleeps before the next attempt, or returns an error if the obstacle is permanent or has
/// outlasted the timeout.
pub(crate) async fn wait_out_obstacle(
    wait: &mut PollTimer<'_>,
    timeout: Duration,
    url: &str,
    obstacle: &Obstacle,
) -> Result<(), PlatformError> {
    let (timeout, waiting_for) = match obstacle {
        // Unlike a supervisor, a recovery does not read its login again.
        Obstacle::Unauthorized(reason) => {
            return Err(PlatformError::LoginRejected(reason.clone()));
        }
        Obstacle::AnotherLearner(id) => (
            LEARNER_CATCH_UP_TIMEOUT,
            format!("member {id} to finish joining; etcd admits no further learner until then"),
        ),
        _ => (timeout, format!("the cluster to accept this member: {obstacle}")),
    };

    if obstacle.is_transient() && wait.sleep_before_retry(timeout, &waiting_for).await {
        return Ok(());
    }
    Err(cannot_join_error(url, obstacle.to_string()))
}

pub(crate) fn cannot_join_error(url: &str, reason: impl Into<String>) -> PlatformError {
    PlatformError::CannotJoin { url: url.to_owned(), reason: reason.into() }
}

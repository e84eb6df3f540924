//! Replaces this host's member with a new member of a serving cluster.
//!
//! [`crate::recovery::member::join`] decides each membership change, as it does for the supervisor.
//! Every step is derived from the current member list, so an interrupted join is safe to repeat.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::{ClusterId, Revision};

use super::error::RecoverError;
use super::host_control::host_file_error;
use super::member::LocalMember;
use super::members::{self, MemberState, MemberStatus};
use super::service::Service;
use super::target::{ExpectedCluster, JoinRejection};
use super::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};
use crate::Error;
use crate::recovery::member::aside::move_aside;
use crate::recovery::member::join::{Obstacle, OtherMembers, RejoiningMember, Step};

/// The maximum time that `--wait` waits for the restored cluster to appear.
const RESTORED_CLUSTER_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// The maximum time that a learner, on this host or another, may take to receive all data.
const LEARNER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum time that the preflight checks wait for the cluster to be able to accept a member.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);

/// The process of joining this host to the cluster at `cluster_url`.
pub(super) struct ClusterJoin<'a> {
    pub(super) service: &'a Service<'a>,
    pub(super) host: &'a LocalMember,
    /// The client URL of a member of the cluster to join.
    pub(super) cluster_url: &'a str,
    /// The ID of the cluster at `cluster_url`, or `None` until it has been identified.
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) on_event: EventCallback<'a>,
}

/// Runs the checks for a join that are possible before this host is stopped.
pub(super) async fn check_can_join_cluster(
    host: &LocalMember,
    connect: &ConnectOptions,
    url: &str,
    expectation: &ExpectedCluster,
    on_event: EventCallback<'_>,
) -> Result<(), Error> {
    let connect = connect.with_endpoint(url);
    connect.check()?;
    if host.client_url == url {
        return Err(cannot_join_error(url, "that URL belongs to this host's own member"));
    }

    let local_writes_check =
        expectation.check_no_newer_local_writes(expectation.join_options.seed_revision);
    local_writes_check.map_err(|rejection| expectation.rejection_error(rejection, url))?;
    if expectation.join_options.wait {
        return Ok(());
    }

    let target = identify_cluster(&connect, expectation, on_event).await?;
    let mut wait = PollTimer::start(on_event);
    loop {
        let obstacle = match query_membership(&connect, host, Some(target.cluster_id)).await {
            Ok((others, own_member)) => others.next_step_once_stopped(&own_member).err(),
            Err(obstacle) => Some(obstacle),
        };
        match obstacle {
            None | Some(Obstacle::AnotherLearner(_)) => return Ok(()),
            Some(obstacle) => {
                wait_out_obstacle(&mut wait, PREFLIGHT_TIMEOUT, url, &obstacle).await?;
            }
        }
    }
}

/// Returns the status of the member at the endpoint, after checking that it belongs to the expected
/// cluster. With `--wait`, waits for that cluster to appear.
pub(super) async fn identify_cluster(
    connect: &ConnectOptions,
    expectation: &ExpectedCluster,
    on_event: EventCallback<'_>,
) -> Result<MemberStatus, Error> {
    let url = &connect.endpoint;
    let is_waiting = expectation.join_options.wait;
    let timeout = if is_waiting { RESTORED_CLUSTER_TIMEOUT } else { PREFLIGHT_TIMEOUT };

    let mut wait = PollTimer::start(on_event);
    loop {
        let (reason, is_final) = match members::query_member_state(connect).await {
            MemberState::Serving(status) => match compact_revision(connect).await {
                Err(error) => (error.to_string(), false),
                Ok(compacted) => match expectation.check_cluster(&status, compacted) {
                    Ok(()) => return Ok(status),
                    Err(JoinRejection::WrongCluster(reason)) if is_waiting => (reason, false),
                    Err(rejection) => {
                        return Err(expectation.rejection_error(rejection, url).into());
                    }
                },
            },
            state => {
                let is_down = !state.is_running();
                (format!("the member at that URL {}", state.describe()), is_down && !is_waiting)
            }
        };

        let cluster = if is_waiting { "the restored cluster" } else { "the cluster" };
        if is_final
            || !wait.sleep_before_retry(timeout, &format!("{cluster} at {url}: {reason}")).await
        {
            return Err(cannot_join_error(url, reason));
        }
    }
}

async fn compact_revision(connect: &ConnectOptions) -> Result<Option<Revision>, etcdr_node::Error> {
    Client::connect(connect).await?.compact_revision(None).await
}

/// Queries the cluster's members, and identifies this host's member among them.
///
/// A member with this host's peer URLs is treated as the lost member, unless it is a learner that
/// has not started yet.
async fn query_membership(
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
    let previous = others
        .member_with_peer_urls(&own_member)
        .filter(|member| !member.learner || !member.name.is_empty());
    own_member.lost = previous.map(|member| member.id);
    Ok((others, own_member))
}

/// Sleeps before the next attempt, or returns an error if the obstacle is permanent or has
/// outlasted the timeout.
async fn wait_out_obstacle(
    wait: &mut PollTimer<'_>,
    timeout: Duration,
    url: &str,
    obstacle: &Obstacle,
) -> Result<(), Error> {
    let (timeout, waiting_for) = match obstacle {
        Obstacle::AnotherLearner(id) => (
            LEARNER_CATCH_UP_TIMEOUT,
            format!("member {id} to finish joining; etcd admits only one learner at a time"),
        ),
        _ => (timeout, format!("the cluster to accept this member: {obstacle}")),
    };

    if obstacle.is_transient() && wait.sleep_before_retry(timeout, &waiting_for).await {
        return Ok(());
    }
    Err(cannot_join_error(url, obstacle.to_string()))
}

fn cannot_join_error(url: &str, reason: impl Into<String>) -> Error {
    RecoverError::CannotJoin { url: url.to_owned(), reason: reason.into() }.into()
}

/// The state of a join after one attempt to advance it.
enum JoinProgress {
    /// A membership change was applied.
    MembershipChanged,
    /// The new member has not started yet.
    MemberStarting,
    /// The learner has started, but is not ready to be promoted yet.
    CatchingUp,
    /// The new member is a voting member, so the join is complete.
    BecameVoter,
}

impl ClusterJoin<'_> {
    /// Returns the options for connecting to the cluster to join.
    fn connect_options(&self) -> ConnectOptions {
        self.host.connect.with_endpoint(self.cluster_url)
    }

    /// Removes this host's old member from the cluster, and moves its data aside. etcd on this host
    /// must already be stopped.
    pub(super) async fn retire_old_member(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let mut wait = PollTimer::start(self.on_event);
        while let Err(obstacle) = self.remove_old_member().await {
            wait_out_obstacle(&mut wait, POD_START_STOP_TIMEOUT, self.cluster_url, &obstacle)
                .await?;
        }
        self.move_data_aside(now)
    }

    async fn remove_old_member(&self) -> Result<(), Obstacle> {
        let (others, own_member) =
            query_membership(&self.connect_options(), self.host, self.cluster_id).await?;
        if own_member.lost.is_none() {
            return Ok(());
        }
        others.carry_out(&others.next(&own_member)?, &own_member).await
    }

    fn move_data_aside(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let LocalMember { data_dir, wal_dir, .. } = self.host;
        let reason = "the member joined a cluster, which gives it its data";
        let moved = move_aside(data_dir, wal_dir.as_deref(), reason, None, now);
        moved.map(drop).map_err(host_file_error(data_dir))
    }

    /// Adds this host as a learner, starts etcd, and promotes the learner once it has caught up.
    pub(super) async fn become_voter(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let mut wait = PollTimer::start(self.on_event);
        // The timeout restarts while the learner is catching up or is queued behind another
        // learner.
        let mut stalled_since = wait.elapsed();

        loop {
            let progress = self.run_next_step(now).await?;
            if matches!(progress, Ok(JoinProgress::CatchingUp) | Err(Obstacle::AnotherLearner(_))) {
                stalled_since = wait.elapsed();
            }
            let timeout =
                (stalled_since + POD_START_STOP_TIMEOUT).min(2 * LEARNER_CATCH_UP_TIMEOUT);

            let waiting_for = match progress {
                Ok(JoinProgress::BecameVoter) => return Ok(()),
                Ok(JoinProgress::MembershipChanged | JoinProgress::MemberStarting) => {
                    self.service.start_description()
                }
                Ok(JoinProgress::CatchingUp) => "etcd to receive the cluster's data",
                Err(obstacle) => {
                    wait_out_obstacle(&mut wait, timeout, self.cluster_url, &obstacle).await?;
                    continue;
                }
            };
            if !wait.sleep_before_retry(timeout, waiting_for).await {
                let reason = format!("timed out waiting for {waiting_for}");
                return Err(self.service.not_ready_error(reason));
            }
        }
    }

    /// Performs the next step of the join. The outer error is fatal, whereas the inner [`Obstacle`]
    /// may be retried.
    async fn run_next_step(
        &self,
        now: DateTime<Utc>,
    ) -> Result<Result<JoinProgress, Obstacle>, Error> {
        let (others, own_member) =
            match query_membership(&self.connect_options(), self.host, self.cluster_id).await {
                Ok(reply) => reply,
                Err(obstacle) => return Ok(Err(obstacle)),
            };
        if self.cluster_id.is_some_and(|expected| expected != others.cluster_id()) {
            return Ok(Err(Obstacle::OtherCluster(others.cluster_id())));
        }

        // The old member has already been removed, so a started member with this host's peer URLs
        // is the new one.
        if let Some(member) =
            others.member_with_peer_urls(&own_member).filter(|_| own_member.lost.is_some())
        {
            if self.service.is_held() {
                self.service.release().await?;
            }
            self.service.keep_running().await?;
            if !member.learner {
                return Ok(Ok(JoinProgress::BecameVoter));
            }
            if others.promote(member.id).await.is_ok() {
                return Ok(Ok(JoinProgress::MembershipChanged));
            }
            return Ok(Ok(self.learner_progress().await));
        }

        Ok(match others.next(&own_member) {
            Ok(Step::Start { initial_cluster, .. }) => {
                self.service.start_joining(&initial_cluster).await?;
                Ok(self.learner_progress().await)
            }
            Ok(step) => {
                // If etcd is still running, it belongs to a learner that was removed. The next
                // learner cannot use that data.
                if !self.service.is_held() {
                    self.service.stop(self.on_event).await?;
                    self.move_data_aside(now)?;
                }
                others.carry_out(&step, &own_member).await.map(|()| JoinProgress::MembershipChanged)
            }
            Err(obstacle) => Err(obstacle),
        })
    }

    /// Returns the learner's progress, based on whether its process is running. The member list
    /// does not show this, because a learner has no name until it has received all data.
    async fn learner_progress(&self) -> JoinProgress {
        if self.service.is_running().await {
            JoinProgress::CatchingUp
        } else {
            JoinProgress::MemberStarting
        }
    }

    /// Disarms the CORRUPT alarms of members that no longer exist. These alarms would otherwise
    /// block all writes.
    pub(super) async fn disarm_stale_alarms(&self) -> Result<(), Error> {
        let client = Client::connect(&self.connect_options()).await?;
        let members = client.member_list(true).await?;

        for alarm in client.alarms().await? {
            // An alarm with member ID 0 does not identify the corrupt member, so it is left active.
            let is_member_removed = alarm.member_id.0 != 0
                && !members.iter().any(|member| member.id == alarm.member_id);
            if alarm.kind == "CORRUPT" && is_member_removed {
                client.maintenance().disarm_corrupt(alarm.member_id).await?;
            }
        }
        Ok(())
    }
}

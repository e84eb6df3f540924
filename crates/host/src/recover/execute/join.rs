//! Replaces this host's member with a new member of a serving cluster.
//!
//! [`etcdr_platform::join`] decides each membership change, as it does for the supervisor.
//! Every step is derived from the current member list, so an interrupted join is safe to repeat.

use async_trait::async_trait;
use etcdr_node::{Client, ConnectOptions};
use etcdr_platform::Error as PlatformError;
use etcdr_platform::aside::move_aside;
use etcdr_platform::control::{Admission, Learner};
use etcdr_platform::join::{Obstacle, Step};
use etcdr_platform::layout::host_file_error;
use etcdr_platform::member::LocalMember;
use etcdr_restore_engine::durable::create_dirs;
use etcdr_restore_engine::restore::wal_ids;
use etcdr_restore_engine::{outfile, wal};
use etcdr_schemas::{ClusterId, MemberId};
use etcdr_setup::Clock;
use etcdr_setup::support::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};

use crate::Error;
use crate::recover::preflight::admission::{
    LEARNER_CATCH_UP_TIMEOUT, cannot_join_error, query_membership, wait_out_obstacle,
};
use crate::recover::preflight::lost_members::find_members_to_remove;

/// The process of joining this host to the cluster at `cluster_url`.
pub(crate) struct ClusterJoin<'a> {
    pub(crate) host: &'a LocalMember,
    /// The client URL of a member of the cluster to join.
    pub(crate) cluster_url: &'a str,
    /// The ID of the cluster at `cluster_url`, or `None` until it has been identified.
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) clock: &'a Clock,
    pub(crate) on_event: EventCallback<'a>,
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

#[async_trait]
impl Admission for ClusterJoin<'_> {
    async fn add_and_promote(&self, learner: &dyn Learner) -> Result<(), PlatformError> {
        let mut wait = PollTimer::start(self.on_event);
        // The timeout restarts while the learner is catching up or is queued behind another
        // learner.
        let mut stalled_since = wait.elapsed();

        loop {
            let progress = self.run_next_step(learner).await?;
            if matches!(progress, Ok(JoinProgress::CatchingUp) | Err(Obstacle::AnotherLearner(_))) {
                stalled_since = wait.elapsed();
            }
            let timeout =
                (stalled_since + POD_START_STOP_TIMEOUT).min(2 * LEARNER_CATCH_UP_TIMEOUT);

            let waiting_for = match progress {
                Ok(JoinProgress::BecameVoter) => return Ok(()),
                Ok(JoinProgress::MembershipChanged | JoinProgress::MemberStarting) => {
                    &self.host.profile.phrases.start()
                }
                Ok(JoinProgress::CatchingUp) => "etcd to receive the cluster's data",
                Err(obstacle) => {
                    wait_out_obstacle(&mut wait, timeout, self.cluster_url, &obstacle).await?;
                    continue;
                }
            };
            if !wait.sleep_before_retry(timeout, waiting_for).await {
                let reason = format!("timed out waiting for {waiting_for}");
                return Err(self.host.platform.not_ready_error(reason));
            }
        }
    }

    async fn wait_for_voter(&self) -> Result<(), PlatformError> {
        let Self { host, cluster_id, .. } = *self;
        let mut wait = PollTimer::start(self.on_event);
        let mut stalled_since = wait.elapsed();
        loop {
            let membership = query_membership(&self.connect_options(), host, cluster_id).await;
            if let Ok((others, own_member)) = &membership {
                if others.member_with_peer_urls(own_member).is_some_and(|listed| !listed.learner) {
                    return Ok(());
                }
                // etcd admits one learner at a time, which may be this member or another.
                if others.members().iter().any(|member| member.learner) {
                    stalled_since = wait.elapsed();
                }
            }

            let timeout = (stalled_since + POD_START_STOP_TIMEOUT).min(LEARNER_CATCH_UP_TIMEOUT);
            if !wait.sleep_before_retry(timeout, "the member to become a voter").await {
                let reason = match membership {
                    Ok(_) => "it is not a voting member".to_owned(),
                    Err(obstacle) => obstacle.to_string(),
                };
                return Err(host.platform.not_ready_error(reason));
            }
            // The platform exits whenever the cluster cannot admit it yet.
            let _ = host.platform.keep_running().await;
        }
    }

    fn url(&self) -> &str {
        self.cluster_url
    }
}

impl ClusterJoin<'_> {
    /// Returns the options for connecting to the cluster to join.
    fn connect_options(&self) -> ConnectOptions {
        self.host.connect.with_endpoint(self.cluster_url)
    }

    /// Removes this host's old member from the cluster, and moves its data aside. etcd on this host
    /// must already be stopped.
    pub(crate) async fn retire_old_member(&self) -> Result<(), Error> {
        let mut wait = PollTimer::start(self.on_event);
        while let Err(obstacle) = self.remove_old_member().await {
            wait_out_obstacle(&mut wait, POD_START_STOP_TIMEOUT, self.cluster_url, &obstacle)
                .await?;
        }
        Ok(self.move_data_aside()?)
    }

    /// Removes the `removable` members that block the join, and returns their number.
    pub(crate) async fn remove_lost_members(&self, removable: &[String]) -> Result<usize, Error> {
        if removable.is_empty() {
            return Ok(0);
        }
        let connect = self.connect_options();
        let ids = find_members_to_remove(&connect, self.host, removable, self.on_event).await?;
        for id in &ids {
            let mut wait = PollTimer::start(self.on_event);
            while let Err(obstacle) = self.remove_if_listed(*id).await {
                wait_out_obstacle(&mut wait, POD_START_STOP_TIMEOUT, self.cluster_url, &obstacle)
                    .await?;
            }
        }
        Ok(ids.len())
    }

    async fn remove_if_listed(&self, id: MemberId) -> Result<(), Obstacle> {
        let (others, _) =
            query_membership(&self.connect_options(), self.host, self.cluster_id).await?;
        if others.members().iter().any(|member| member.id == id) {
            others.leave(id).await?;
        }
        Ok(())
    }

    /// Adds a learner, and writes an empty WAL with its IDs. etcd then joins with unchanged
    /// settings, because it ignores `initial-cluster` and its state once it has a WAL.
    pub(crate) async fn prepare_learner(&self) -> Result<MemberId, Error> {
        let wal_dir = self.host.wal_files_dir();
        let on_disk = wal_ids(&wal_dir);
        let mut wait = PollTimer::start(self.on_event);
        let ids = loop {
            let obstacle = match self.find_or_add_learner(on_disk).await {
                Ok(Some(ids)) => break ids,
                Ok(None) => Obstacle::NoCluster("it does not list the learner yet".to_owned()),
                Err(obstacle) => obstacle,
            };
            wait_out_obstacle(&mut wait, POD_START_STOP_TIMEOUT, self.cluster_url, &obstacle)
                .await?;
        };

        if on_disk != Some(ids) {
            self.host.platform.hold(self.on_event).await?;
            self.move_data_aside()?;
            self.host.platform.prepare_directories().await?;
            create_dirs(&wal_dir, 0o700).map_err(host_file_error(&wal_dir))?;
            outfile::replace(&wal_dir.join(wal::SEGMENT_NAME), &wal::empty_segment(ids.0, ids.1))
                .map_err(PlatformError::HostWrite)?;
        }
        self.host.platform.prepare_directories().await?;
        Ok(ids.1)
    }

    /// Returns the IDs of the member that is `on_disk` or has not started yet. If the cluster lists
    /// neither, makes the next change toward one.
    async fn find_or_add_learner(
        &self,
        on_disk: Option<(ClusterId, MemberId)>,
    ) -> Result<Option<(ClusterId, MemberId)>, Obstacle> {
        let (others, own_member) =
            query_membership(&self.connect_options(), self.host, self.cluster_id).await?;
        if let Some(listed) = others.member_with_peer_urls(&own_member)
            && on_disk == Some((others.cluster_id(), listed.id))
        {
            return Ok(on_disk);
        }
        match others.next(&own_member)? {
            Step::Start { cluster, member, .. } => Ok(Some((cluster, member))),
            step @ (Step::Add | Step::Remove(_)) => {
                others.carry_out(&step, &own_member).await?;
                Ok(None)
            }
        }
    }

    async fn remove_old_member(&self) -> Result<(), Obstacle> {
        let (others, own_member) =
            query_membership(&self.connect_options(), self.host, self.cluster_id).await?;
        if own_member.lost.is_none() {
            return Ok(());
        }
        others.carry_out(&others.next(&own_member)?, &own_member).await
    }

    fn move_data_aside(&self) -> Result<(), PlatformError> {
        let LocalMember { data_dir, wal_dir, .. } = self.host;
        let reason = "the member joined a cluster, which gives it its data";
        move_aside(data_dir, wal_dir.as_deref(), reason, None, (self.clock)())
            .map_err(host_file_error(data_dir))?;
        Ok(())
    }

    /// Performs the next step of the join. The outer error is fatal, whereas the inner [`Obstacle`]
    /// may be retried.
    async fn run_next_step(
        &self,
        learner: &dyn Learner,
    ) -> Result<Result<JoinProgress, Obstacle>, PlatformError> {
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
        if own_member.lost.is_some()
            && let Some(member) = others.member_with_peer_urls(&own_member)
        {
            if self.host.platform.is_held() {
                self.host.platform.release().await?;
            }
            self.host.platform.keep_running().await?;
            if !member.learner {
                return Ok(Ok(JoinProgress::BecameVoter));
            }
            if others.promote(member.id).await.is_ok() {
                return Ok(Ok(JoinProgress::MembershipChanged));
            }
            return Ok(Ok(self.learner_progress().await));
        }

        let step = match others.next(&own_member) {
            Ok(step) => step,
            Err(obstacle) => return Ok(Err(obstacle)),
        };
        if let Step::Start { initial_cluster, .. } = &step {
            learner.start_joining(initial_cluster).await?;
            return Ok(Ok(self.learner_progress().await));
        }
        let is_name_taken = others.members().iter().any(|member| member.name == self.host.name);
        if matches!(step, Step::Add) && is_name_taken {
            let reason = format!("another machine has joined as {}", self.host.name);
            return Err(cannot_join_error(self.cluster_url, reason));
        }

        // If etcd is still running, it belongs to a learner that was removed. The next learner
        // cannot use that data.
        if !self.host.platform.is_held() {
            self.host.platform.hold(self.on_event).await?;
            self.move_data_aside()?;
        }
        if let Err(obstacle) = others.carry_out(&step, &own_member).await {
            return Ok(Err(obstacle));
        }
        Ok(Ok(JoinProgress::MembershipChanged))
    }

    /// Returns the learner's progress, based on whether its process is running. The member list
    /// does not show this, because a learner has no name until it has received all data.
    async fn learner_progress(&self) -> JoinProgress {
        if self.host.platform.is_running().await {
            JoinProgress::CatchingUp
        } else {
            JoinProgress::MemberStarting
        }
    }

    /// Disarms the CORRUPT alarms of members that no longer exist. These alarms would otherwise
    /// block all writes.
    pub(crate) async fn disarm_stale_alarms(&self) -> Result<(), Error> {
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

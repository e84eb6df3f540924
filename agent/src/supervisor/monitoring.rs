//! Monitors a running member, and handles its exit or a request to leave the cluster.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, DetachedMember, Status};
use etcdr_platform::aside;
use etcdr_platform::join::{Obstacle, OtherMembers};
use etcdr_platform::member_record::{MemberRecord, Order};
use etcdr_recovery::node::examine::mark_disk;
use etcdr_recovery::node::find_startup_blocker;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{MemberId, Message, NodePhase, RaftIndex, Subcommand, message};
use tokio::time::{Instant, sleep};

use super::{SupervisorAction, SupervisorLoop};
use crate::Error;

/// The uptime after which an exit of etcd starts a new series of failures.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(600);
/// The time for which the removal of the member from its cluster is retried.
const LEAVE_CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// The time that a member may be without a leader before this is reported as a loss of quorum.
/// Startup and a leader election take less time.
const MAX_ELECTION_TIME: Duration = Duration::from_secs(10);

/// The event that ended the monitoring of a member.
enum MonitorOutcome {
    /// etcd exited. The string describes how.
    Exited(String),
    /// An operator submitted a request.
    OperatorRequest(Order),
    /// The cluster was recovered without this member, which must rejoin it.
    LeftOutOfRecovery(SupervisorAction),
}

impl SupervisorLoop {
    /// Monitors a running member until it exits, an operator submits a request, or its cluster is
    /// recovered without it.
    pub(super) async fn monitor_member(
        &mut self,
        mut member: Box<DetachedMember>,
    ) -> SupervisorAction {
        let started_at = Instant::now();
        let pid = member.id();
        let (reason, advice) = self.running_status(None);
        self.report_status(NodePhase::Running, &reason, advice, Some(pid));

        let mut last_served_at = Instant::now();
        let outcome = loop {
            tokio::select! {
                exit_status = member.wait_for_exit() => break MonitorOutcome::Exited(exit_status),
                order = self.wait_for_operator_request() => {
                    break MonitorOutcome::OperatorRequest(order);
                }
                health = self.wait_and_probe_member() => {
                    let warning = match health {
                        MemberHealth::Serving(warning) => {
                            last_served_at = Instant::now();
                            warning
                        }
                        MemberHealth::Leaderless(_)
                            if last_served_at.elapsed() < MAX_ELECTION_TIME => continue,
                        MemberHealth::Leaderless(warning) => Some(warning),
                        MemberHealth::Unknown => continue,
                        MemberHealth::LeftOutOfRecovery(next) => {
                            break MonitorOutcome::LeftOutOfRecovery(next);
                        }
                    };
                    let (reason, advice) = self.running_status(warning);
                    if !self.is_status_unchanged(NodePhase::Running, &reason) {
                        self.report_status(NodePhase::Running, &reason, advice, Some(pid));
                    }
                }
            }
        };

        match outcome {
            MonitorOutcome::Exited(exit_status) => {
                self.handle_etcd_exit(&exit_status, started_at.elapsed())
            }
            MonitorOutcome::LeftOutOfRecovery(next) => {
                tracing::warn!(
                    "the cluster was recovered without this member; rejoining as a new member"
                );
                member.stop(self.supervisor.settings.config.node.grace.0).await;
                next
            }
            MonitorOutcome::OperatorRequest(Order::Leave) => self.leave_cluster(member).await,
            MonitorOutcome::OperatorRequest(order) => {
                let order = format!("{order:?}");
                tracing::warn!(order, "ignoring the request because etcd is running");
                SupervisorAction::MonitorMember(member)
            }
        }
    }

    /// Returns the status text and advice for a running member. Includes `warning`, or else any
    /// warning from the data check.
    fn running_status(&self, warning: Option<MemberWarning>) -> MemberWarning {
        let data_warning = || {
            self.data_check_warning
                .as_ref()
                .map(|finding| (finding.message.clone(), finding.advice.clone()))
        };
        match warning.or_else(data_warning) {
            Some((message, advice)) => (format!("etcd is running, but {message}"), advice),
            None => ("etcd is running".to_owned(), Message::default()),
        }
    }

    /// Schedules a restart after etcd has exited unexpectedly. Restarts are unlimited, because a
    /// full disk or a port conflict may clear up while no operator is present.
    fn handle_etcd_exit(&mut self, exit_status: &str, uptime: Duration) -> SupervisorAction {
        if uptime >= MIN_STABLE_UPTIME {
            self.failure_streak = None;
        }

        let mut why = format!("etcd exited unexpectedly ({exit_status})");
        let count = self.failure_streak.map_or(1, |failures| failures.count.saturating_add(1));
        let is_crash_looping = count > self.supervisor.settings.config.node.restarts;
        if is_crash_looping {
            why = format!("{why}, {count} times in a row");
        }
        if let Some(cause) = find_startup_blocker(&self.supervisor.etcd) {
            why = format!("{why}: {cause}");
        }
        if is_crash_looping {
            tracing::error!(why, "etcd keeps exiting and needs attention");
        }

        self.retry_with_backoff(why, "Check etcd's output in the supervisor's log.".into())
    }

    /// Removes the member from its cluster permanently, stops it, and moves its data aside.
    async fn leave_cluster(&mut self, mut member: Box<DetachedMember>) -> SupervisorAction {
        let removal = async {
            let record = self.state_dir.record().map_err(|error| error.to_string())?;
            let record = record.ok_or_else(|| "the member list is not known yet".to_owned())?;
            let connect =
                self.supervisor.settings.own_member().map_err(|error| error.to_string())?;

            let deadline = Instant::now() + LEAVE_CLUSTER_TIMEOUT;
            let result = loop {
                match request_member_removal(&connect, &record).await {
                    // etcd rejects membership changes until all members have been connected for a
                    // few seconds.
                    Err(obstacle) if obstacle.is_transient() && Instant::now() < deadline => {
                        tracing::info!(%obstacle, "cannot remove this member from the cluster \
                            yet; retrying");
                        sleep(MEMBER_PROBE_INTERVAL).await;
                    }
                    result => break result,
                }
            };
            result.map(|()| record).map_err(|obstacle| obstacle.to_string())
        };
        let record = match removal.await {
            Ok(record) => record,
            Err(why) => {
                tracing::error!(why, "cannot leave the cluster");
                return SupervisorAction::MonitorMember(member);
            }
        };

        member.stop(self.supervisor.settings.config.node.grace.0).await;

        let data_dir = self.supervisor.etcd.data_dir();
        let wal_dir = self.supervisor.etcd.wal_dir();
        let reason = "the member left the cluster";
        let now = (self.supervisor.clock)();
        if let Err(error) =
            aside::move_aside(data_dir, wal_dir.as_deref(), reason, Some(&record), now)
        {
            tracing::warn!(%error, "cannot move the member's data aside");
        }

        let advice = message!["To rejoin the cluster, run ", Subcommand::NodeReplace, "."];
        SupervisorAction::AwaitOperator { reason: reason.to_owned(), advice }
    }
}

/// Asks the other members to remove this member. Fails if they would lose quorum.
async fn request_member_removal(
    connect: &ConnectOptions,
    record: &MemberRecord,
) -> Result<(), Obstacle> {
    let others =
        OtherMembers::query(connect, &other_members_client_urls(record), Some(record.member_id))
            .await?;
    others.leave(record.member_id).await
}

// Probing a running member. A probe records the cluster membership, promotes the member once it has
// caught up as a learner, and registers its new peer URLs if it has moved.

/// The interval between probes of a running member.
const MEMBER_PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The probe interval while the member awaits promotion or its new address is not yet registered.
/// It is short because another member may move next.
const FAST_MEMBER_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A problem of a running member, and the advice for fixing it.
pub(super) type MemberWarning = (String, Message);

/// The result of probing a running member.
pub(super) enum MemberHealth {
    /// The member is serving or catching up as a learner, possibly with a warning.
    Serving(Option<MemberWarning>),
    /// The member cannot serve requests because it has no leader.
    Leaderless(MemberWarning),
    /// The probe gave no result to report, for example because the member did not respond.
    Unknown,
    /// The cluster was recovered without this member, which must rejoin it.
    LeftOutOfRecovery(SupervisorAction),
}

impl SupervisorLoop {
    /// Waits for one probe interval, and then probes the member. A failed probe is not an error,
    /// because the next probe retries.
    pub(super) async fn wait_and_probe_member(&self) -> MemberHealth {
        let record = self.state_dir.record().ok().flatten();
        let is_joining =
            record.as_ref().is_some_and(|record| record.raft_index == RaftIndex::default());
        let interval = if is_joining || self.have_peer_urls_changed(record.as_ref()) {
            FAST_MEMBER_PROBE_INTERVAL
        } else {
            MEMBER_PROBE_INTERVAL
        };
        sleep(interval).await;

        self.probe_member(record.as_ref()).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "member is not responding");
            MemberHealth::Unknown
        })
    }

    /// Queries the member's status, and promotes it or updates its peer URLs if necessary.
    async fn probe_member(&self, record: Option<&MemberRecord>) -> Result<MemberHealth, Error> {
        let connect = self.supervisor.settings.own_member()?;
        let request = async {
            let client = Client::connect(&connect).await?;
            let status = client.status().await?;
            Ok((client, status))
        };
        let (client, status) = match request.await {
            Ok(response) => response,
            Err(error) => match record {
                // With authentication enabled, a learner responds to no requests.
                Some(joining) if joining.raft_index == RaftIndex::default() => {
                    return Ok(self.promote_learner(&connect, joining, joining.member_id).await);
                }
                // A member that has had no leader since it started does not respond either.
                Some(record) => {
                    let problem =
                        "it is not responding: it has no leader or is still loading its data";
                    return Ok(self.diagnose_leaderless(record, problem).await);
                }
                None => return Err(error),
            },
        };

        match record {
            Some(record) if status.learner => {
                return Ok(self.promote_learner(&connect, record, status.member_id).await);
            }
            Some(record) if status.leader.is_none() => {
                let problem = "it has no leader because the cluster has no quorum";
                return Ok(self.diagnose_leaderless(record, problem).await);
            }
            None if status.learner || status.leader.is_none() => return Ok(MemberHealth::Unknown),
            _ => {}
        }

        let members = client.member_list(false).await?;
        let warning = self.sync_peer_urls(&client, &status, &members, record).await;
        self.save_member_record(&status, members, record);
        Ok(MemberHealth::Serving(warning))
    }

    /// Asks the other members to promote this learner, which succeeds once it has caught up.
    async fn promote_learner(
        &self,
        connect: &ConnectOptions,
        record: &MemberRecord,
        member: MemberId,
    ) -> MemberHealth {
        let promotion = async {
            let peers =
                OtherMembers::query(connect, &other_members_client_urls(record), None).await?;
            if peers.is_learner(member) { peers.promote(member).await.map(Some) } else { Ok(None) }
        };
        match promotion.await {
            Ok(Some(())) => {
                tracing::info!(%member, "learner caught up and was promoted to a voting member");
            }
            Ok(None) => {}
            Err(obstacle) => {
                tracing::debug!(%obstacle, "cannot promote the learner yet");
                let advice = "Wait for the learner to catch up and be promoted automatically. \
                    Until then, the learner does not serve clients.";
                return MemberHealth::Serving(Some((
                    format!("it is still a learner: {obstacle}"),
                    advice.into(),
                )));
            }
        }
        MemberHealth::Unknown
    }

    /// Returns `true` if the configured peer URLs have changed since they were registered with the
    /// cluster.
    fn have_peer_urls_changed(&self, record: Option<&MemberRecord>) -> bool {
        let recorded = record.and_then(|record| record.advertised.as_ref());
        let configured = self.supervisor.etcd.advertised_peer_urls();
        recorded.is_some() && configured.is_some() && recorded != configured.as_ref()
    }

    /// Registers the member's new peer URLs with the cluster after its host's address has changed.
    /// etcd does not do this, because it reads `initial-advertise-peer-urls` only when it has no
    /// data.
    async fn sync_peer_urls(
        &self,
        client: &Client,
        status: &Status,
        members: &[Member],
        record: Option<&MemberRecord>,
    ) -> Option<MemberWarning> {
        let configured = self.supervisor.etcd.advertised_peer_urls()?;
        let registered = registered_peer_urls(members, status.member_id)?;
        if registered == configured {
            return None;
        }

        let id = status.member_id;
        let registered = registered.join(",");
        let urls = configured.join(",");
        let manual_command = format!("etcdctl member update {id} --peer-urls={urls}");
        if !self.have_peer_urls_changed(record) {
            let message = format!("its registered peer URL is {registered} instead of {urls}");
            let advice = message![
                "If the configured address is correct, run ",
                Message::code(manual_command),
                ". Otherwise, fix initial-advertise-peer-urls."
            ];
            return Some((message, advice));
        }

        match client.membership().update_peer_urls(id, configured).await {
            Ok(()) => {
                tracing::warn!(
                    from = registered,
                    to = urls,
                    "updated the member's peer URLs in the cluster"
                );
                None
            }
            Err(error) => {
                let message = format!("its peer URL could not be updated to {urls}: {error}");
                Some((
                    message,
                    message![
                        "Wait for the supervisor to retry, or run ",
                        Message::code(manual_command),
                        "."
                    ],
                ))
            }
        }
    }

    /// Returns the health of a member that has no leader. First checks whether its cluster was
    /// recovered without it.
    async fn diagnose_leaderless(&self, record: &MemberRecord, problem: &str) -> MemberHealth {
        if let Some(next) = self.rejoin_if_left_out_of_recovery(record).await {
            return MemberHealth::LeftOutOfRecovery(next);
        }

        if !self.have_peer_urls_changed(Some(record)) {
            let advice = message![
                "Start the other members, or fix the network between the members. If the other \
                 members are permanently lost, see ",
                Subcommand::NodeRecover.args(["--help"]),
                "."
            ];
            return MemberHealth::Leaderless((problem.to_owned(), advice));
        }

        let registered =
            registered_peer_urls(&record.members, record.member_id).unwrap_or_default().join(",");
        let message =
            format!("{problem}; the other members still use its old address, {registered}");
        let advice = "Assign the old address to this host again as a secondary address, and add it \
            to listen-peer-urls. Once the cluster has a leader, the supervisor registers the new \
            address.";
        MemberHealth::Leaderless((message, advice.into()))
    }

    /// Saves the current membership in the local state, if it has changed.
    fn save_member_record(
        &self,
        status: &Status,
        members: Vec<Member>,
        previous: Option<&MemberRecord>,
    ) {
        let configured = self.supervisor.etcd.peer_urls();
        let recorded = previous.and_then(|previous| previous.advertised.clone());
        // Keep the old URLs until the cluster has the new ones, so that the move stays detectable.
        let is_registered =
            registered_peer_urls(&members, status.member_id).is_some_and(|urls| urls == configured);
        let advertised = if is_registered || !self.have_peer_urls_changed(previous) {
            Some(configured)
        } else {
            recorded
        };

        let is_unchanged = previous.is_some_and(|previous| {
            (previous.member_id, previous.cluster_id) == (status.member_id, status.cluster_id)
                && previous.members == members
                && previous.raft_index != RaftIndex::default()
                && previous.advertised == advertised
        });
        if is_unchanged {
            return;
        }

        let disk = mark_disk(self.supervisor.etcd.data_dir(), &self.supervisor.disk_id);
        let result = disk.and_then(|disk| {
            self.state_dir.write_record(&MemberRecord {
                member_id: status.member_id,
                cluster_id: status.cluster_id,
                members,
                raft_index: status.raft_index,
                advertised,
                disk,
                clean: false,
                at: (self.supervisor.clock)(),
            })
        });
        if let Err(error) = result {
            tracing::warn!(%error, "cannot save the member's local state");
        }
    }
}

/// Returns the sorted peer URLs of `member` in the member list.
fn registered_peer_urls(members: &[Member], member: MemberId) -> Option<Vec<String>> {
    let mut urls = members.iter().find(|candidate| candidate.id == member)?.peer_urls.clone();
    urls.sort();
    Some(urls)
}

/// Returns the client URLs of all other members in `record`.
pub(super) fn other_members_client_urls(record: &MemberRecord) -> Vec<String> {
    let others = record.members.iter().filter(|member| member.id != record.member_id);
    others.flat_map(|member| member.client_urls.clone()).collect()
}

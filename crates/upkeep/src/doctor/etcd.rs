//! Checks the etcd features that a snapshot requires, and the optional ones that improve it.
//!
//! The checks send the same requests as a save, with the same short timeouts.

use std::time::Duration;

use etcdr_backup::save::health::{self, ClusterHealth};
use etcdr_backup::save::query::{
    ETCD_QUERY_TIMEOUT, FailedQuery, OptionalEtcdQuery, run_optional_query,
};
use etcdr_backup::save::source::SourceMember;
use etcdr_backup::save::{AgreementPolicy, source};
use etcdr_node::{Client, Error as NodeError, Metrics, Status, response_timeout};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Checked;
use etcdr_schemas::units::Span;
use etcdr_schemas::{MemberId, Message, Revision, Subcommand, message};

use super::ConfigChecker;

/// The timeout for the first bytes of a snapshot stream. The check reads no further.
const SNAPSHOT_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);

impl ConfigChecker<'_> {
    pub(super) async fn check_etcd(&mut self) {
        let connected = async {
            source::choose_source_member(vec![self.settings.own_member()?], u64::MAX).await
        };
        let source = match connected.await {
            Ok(source) => source,
            Err(error) => {
                self.record_failed("etcd.connect", &error);
                for name in ["etcd.members", "etcd.alarms", "etcd.rights", "etcd.metrics"] {
                    self.record_skipped(name, "etcd is unreachable");
                }
                return;
            }
        };

        match &source.status {
            Ok(status) => {
                self.record_passed("etcd.connect", describe_member(&source.client, status));
            }
            Err(no_answer) => self.record_failed_query("etcd.connect", no_answer),
        }

        let health = health::query_health(&source).await;
        self.check_members(&source, &health);
        self.check_alarms(&health);
        self.check_etcd_permissions(&source.client).await;
        self.check_hash_comparison_policy(&source);
        self.check_metrics().await;
    }

    /// Records a warning for a failed request that a snapshot does not depend on.
    fn record_failed_query(&mut self, name: &str, no_answer: &FailedQuery) {
        let advice = "Snapshots are still taken. Each snapshot lists the missing information \
                    in its `unasked` field.";
        self.record_result(name, Checked::Warning, no_answer.render_text(), Some(advice.into()));
    }

    /// Checks that the cluster has quorum and that every member is reachable.
    fn check_members(&mut self, source: &SourceMember, health: &ClusterHealth) {
        if let Some(quorum_loss) = health.lost_quorum() {
            let advice = "Start the unreachable members. Until then, snapshots are still taken, \
                but marked as suspect.";
            self.record_result(
                "etcd.quorum",
                Checked::Warning,
                quorum_loss.to_string(),
                Some(advice.into()),
            );
        } else if let Some(no_answer) =
            find_failed_query(health, OptionalEtcdQuery::LinearizableRead)
        {
            self.record_failed_query("etcd.quorum", no_answer);
        }

        if let Some(no_answer) = find_failed_query(health, OptionalEtcdQuery::Members) {
            return self.record_failed_query("etcd.members", no_answer);
        }

        let member_name = |id: MemberId| {
            let member = health.members.iter().find(|member| member.id == id);
            member.map_or("?".to_owned(), |member| member.name.clone())
        };
        let own_id = source.member_id();
        let unreachable = health.failed_queries.iter().filter_map(|no_answer| {
            let id = no_answer.unreachable_member().filter(|id| Some(*id) != own_id)?;
            Some(format!("{} ({id}): {}", member_name(id), no_answer.reason))
        });
        let unreachable: Vec<String> = unreachable.collect();
        let count = health.members.len();

        if unreachable.is_empty() {
            self.record_passed("etcd.members", format!("{count} of {count} members reachable"));
        } else {
            let advice = "Allow this agent to reach the client URLs of all members with the same \
                        certificates. The agent compares the members to detect inconsistent data.";
            let detail = format!(
                "{} of {} unreachable: {}",
                unreachable.len(),
                counted(count, "member"),
                unreachable.join("; ")
            );
            self.record_result("etcd.members", Checked::Warning, detail, Some(advice.into()));
        }
    }

    fn check_alarms(&mut self, health: &ClusterHealth) {
        if !health.alarms.is_empty() {
            let active: Vec<_> = health
                .alarms
                .iter()
                .map(|alarm| format!("{} on {}", alarm.kind, alarm.member_id))
                .collect();
            // Space cannot be reclaimed while another alarm is active.
            let most_urgent = health.alarms.iter().min_by_key(|alarm| alarm.is_no_space());
            let advice = most_urgent.map(etcdr_schemas::manifest::Alarm::advice);
            self.record_result("etcd.alarms", Checked::Warning, active.join(", "), advice);
        } else if let Some(no_answer) = find_failed_query(health, OptionalEtcdQuery::Alarms) {
            self.record_failed_query("etcd.alarms", no_answer);
        } else {
            self.record_passed("etcd.alarms", "no active alarms");
        }
    }

    /// Checks that the etcd user may call Snapshot and HashKV.
    ///
    /// Both calls require the root role if authentication is enabled, but a snapshot can be taken
    /// without HashKV. Only the first bytes of the snapshot are read.
    async fn check_etcd_permissions(&mut self, client: &Client) {
        let hash_permission =
            run_optional_query(OptionalEtcdQuery::Status, check_hash_permission(client)).await;
        let stall_timeout =
            self.settings.config.etcd.stall_timeout.0.min(SNAPSHOT_FIRST_BYTES_TIMEOUT);
        match (client.snapshot(stall_timeout).await, hash_permission) {
            (Err(error), _) => self.record_failed("etcd.rights", &error),
            (Ok(stream), Ok(())) => {
                let detail = format!(
                    "HashKV and Snapshot calls are permitted; snapshot size is {} bytes",
                    stream.total()
                );
                self.record_passed("etcd.rights", detail);
            }
            (Ok(_), Err(no_answer)) => {
                let advice = "Use an etcd user with the root role, and allow HashKV calls through \
                    any proxy. Until then, snapshots are still taken, but members are not \
                    compared.";
                let detail = format!(
                    "the Snapshot call is permitted, but HashKV failed: {}",
                    no_answer.reason
                );
                self.record_result("etcd.rights", Checked::Warning, detail, Some(advice.into()));
            }
        }
    }

    /// Warns if the configuration never allows a full comparison of the members' data.
    fn check_hash_comparison_policy(&mut self, source: &SourceMember) {
        let Some(status) = source.status() else { return };
        let config = &self.settings.config.agreement;
        let policy = AgreementPolicy::new(config, config.window.is_some());

        if let Err(stall) = policy.permit_hash(None, status.db_size_in_use) {
            let detail = format!(
                "members are never compared in full, because agreement.window is not set and the \
                 comparison would block writes on each member for about {} ms, which exceeds \
                 agreement.max_stall ({})",
                stall.estimate.as_millis(),
                Span(config.max_stall.0)
            );
            let advice = message![
                "Set agreement.window to a quiet period (for example, ",
                Message::code("* 2-4 * * *"),
                "), or increase agreement.max_stall. To compare manually, run ",
                Subcommand::SnapshotSave.args(["--agreement", "full"]),
                "."
            ];
            self.record_result("etcd.agreement", Checked::Warning, detail, Some(advice));
        }
    }

    /// Checks that etcd's metrics are readable.
    ///
    /// Without metrics, a save throttles itself based on read latency, and the storage quota of an
    /// older etcd must be set in the configuration.
    async fn check_metrics(&mut self) {
        let Ok(own_member) = self.settings.own_member() else { return };
        let url = self.settings.config.etcd.metrics_url.as_deref();
        let read = response_timeout(ETCD_QUERY_TIMEOUT * 2, Metrics::read(&own_member, url));
        let failure = match read.await {
            Ok(Ok(_)) => {
                return self.record_passed(
                    "etcd.metrics",
                    "WAL fsync latency and the storage quota are available",
                );
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", (ETCD_QUERY_TIMEOUT * 2).as_secs()),
        };

        let advice = "Set etcd.metrics_url to one of etcd's --listen-metrics-urls. Before etcd \
             3.6.6, the quota is otherwise known only from maintenance.quota.";
        self.record_result("etcd.metrics", Checked::Warning, failure, Some(advice.into()));
    }
}

/// Describes a member's version, endpoint, role and revision in one line.
fn describe_member(client: &Client, status: &Status) -> String {
    let role = match (status.is_leader(), status.learner) {
        (true, _) => "leader",
        (false, true) => "learner",
        (false, false) => "follower",
    };
    format!(
        "etcd {} at {}, member {} ({role}), revision {}",
        status.version,
        client.endpoint(),
        status.member_id,
        status.revision
    )
}

/// Returns the failure of the given health query, or `None` if the query did not fail.
fn find_failed_query(health: &ClusterHealth, question: OptionalEtcdQuery) -> Option<&FailedQuery> {
    health.failed_queries.iter().find(|no_answer| no_answer.query == question)
}

/// Returns `Ok` if the client is permitted to call HashKV.
///
/// The request uses a revision that no cluster has reached, so etcd checks the permission but
/// computes no hash.
async fn check_hash_permission(client: &Client) -> Result<(), NodeError> {
    match client.hash_kv(Some(Revision(i64::MAX))).await {
        Ok(_) | Err(NodeError::Revision { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

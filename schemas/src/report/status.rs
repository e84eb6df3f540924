//! The status of a running agent, as shown by `etcdr status` and on the status page.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Level;
use super::drill_history::DrillSummary;
use super::health::Health;
use super::stream::StreamStatus;
use super::upkeep::Upkeep;
use crate::ids::{ClusterId, ClusterName, MemberId, SnapshotId};
use crate::manifest::Alarm;
use crate::message::json::{Describe, NextFields, TextFields};
use crate::pause::SharedPause;
use crate::quorum::Quorum;
use crate::repository::AgentRecipients;
use crate::revision::Revision;
use crate::{Message, Notice};

/// The report of `etcdr status`, which describes a running agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StatusReport {
    /// The agent name.
    pub agent: String,
    /// The agent's etcdr version.
    pub version: String,
    /// The name of the cluster that the agent backs up.
    pub cluster: ClusterName,
    /// The etcd cluster ID, once a member has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The repository URL, with secrets removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The recipients of new snapshots; empty if they are not encrypted. Absent until the
    /// recipients are determined, and in reports from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipients: Option<Vec<String>>,
    /// The agents of this cluster that encrypt to different recipients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_recipients: Vec<AgentRecipients>,
    /// The etcd clusters that alternately save snapshots under this name, including this one; empty
    /// if this is the only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub live_clusters: Vec<ClusterId>,
    /// When the agent started.
    pub started_at: DateTime<Utc>,
    /// When the report was generated.
    pub at: DateTime<Utc>,
    /// The overall health; absent in reports from older agents.
    #[schemars(with = "Option<Health>")]
    pub health: Health,
    /// Whether the agent's main loop has run within the last minute.
    pub alive: bool,
    /// Whether the agent can save snapshots: an etcd member and the storage backend have responded
    /// recently.
    pub ready: bool,
    /// The reasons why the agent is not ready, one sentence each; empty if it is ready.
    pub not_ready: Vec<String>,
    /// The stable code of each entry of `not_ready`, in the same order.
    ///
    /// The list can contain these codes:
    ///
    /// - `agent.hung`, `agent.stopping`, `member.own_down` or `store.failed`.
    ///
    /// - `member.pending` or `store.pending`, if the member or storage backend has not responded
    ///   yet.
    ///
    /// - `member.stale` or `store.stale`, if the member or storage backend has not responded
    ///   recently.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_ready_codes: Vec<String>,
    /// The newest restorable snapshot, and its age compared with the target.
    pub newest: NewestStatus,
    /// The cluster's storage usage; null until the repository has been listed.
    pub stored: Option<StoredStatus>,
    /// Recent snapshots and failures, newest first. The list is limited in length.
    pub timeline: Vec<TimelineEntry>,
    /// The configured schedules.
    pub schedules: Vec<ScheduleStatus>,
    /// Whether all schedules are paused.
    pub paused: bool,
    /// The last known state of each member.
    pub members: Vec<MemberStatus>,
    /// When the members were last queried.
    pub members_at: Option<DateTime<Utc>>,
    /// Whether the cluster has quorum; absent while unknown, and in reports from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
    /// The time of the last full HashKV comparison of the members, according to the cluster's
    /// snapshots. Absent if no snapshot records one, and in reports from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_at: Option<DateTime<Utc>>,
    /// The active etcd alarms.
    pub alarms: Vec<Alarm>,
    /// The state of the storage backend; absent in reports from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreStatus>,
    /// The snapshot in progress.
    pub capture: Option<SaveStatus>,
    /// The last failed snapshot attempt.
    pub last_failure: Option<FailureStatus>,
    /// The last verification.
    pub last_verify: Option<VerifyStatus>,
    /// The last prune.
    pub last_prune: Option<PruneStatus>,
    /// The drill results; absent if no drills are expected, and in reports from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drills: Option<DrillStatus>,
    /// The database size compared with its quota.
    pub quota: Option<QuotaStatus>,
    /// The replication status of each secondary repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyStatus>,
    /// The status of continuous backup; absent if it is not in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamStatus>,
    /// The TLS certificates that this host presents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// The errors in the most recently read configuration, if it was rejected; empty if the latest
    /// configuration is in use.
    pub refused_config: Vec<String>,
    /// The active warnings, most severe first.
    pub warnings: Vec<StatusWarning>,
    /// The last prune, audit and drill. Null if the repository has not been read, and absent in
    /// reports from older agents.
    pub upkeep: Option<Upkeep>,
    /// Notes on the tasks that are not recorded or have stopped.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// A TLS certificate that this host presents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateStatus {
    /// `client` for the agent's etcd client certificate; `server` for etcd's server certificate;
    /// `peer` for the peer certificate of a member run by `etcdr node`.
    pub name: String,
    /// The path of the certificate file, or else the endpoint that presented the certificate.
    pub file: String,
    /// When the certificate expires.
    pub expires_at: DateTime<Utc>,
}

/// The newest restorable snapshot: one that exists and is not marked suspect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NewestStatus {
    /// The snapshot ID; null if there is no such snapshot or none is known yet.
    pub id: Option<SnapshotId>,
    /// The time since the snapshot started, in seconds; null if unknown because a clock was wrong.
    pub age_seconds: Option<u64>,
    /// The maximum acceptable snapshot age, in seconds (`watch.target_age`).
    pub target_age_seconds: u64,
    /// Whether the snapshot is within the target age and is not behind an earlier snapshot; `false`
    /// if there is no snapshot.
    pub on_target: bool,
    /// An earlier snapshot of the same etcd cluster that has a higher revision. Its presence means
    /// that the cluster was rolled back by a restore or by data loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back_from: Option<SnapshotId>,
    /// The secondary repository that contains the snapshot, if the primary repository does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
}

/// A cluster's storage usage in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredStatus {
    /// The number of snapshots.
    pub snapshots: u64,
    /// The total stored size of their snapshot data, in bytes.
    pub bytes: u64,
    /// When the repository was listed.
    pub at: DateTime<Utc>,
    /// The number of snapshot data objects without a manifest: deleted snapshots within the grace
    /// period, and uploads that are in progress or were abandoned.
    #[serde(default)]
    pub unlisted_images: u64,
    /// The total size of those objects, in bytes.
    #[serde(default)]
    pub unlisted_bytes: u64,
    /// The size of all other objects, above all the change archive, in bytes. It is measured less
    /// often than the snapshots, and absent until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_bytes: Option<u64>,
    /// The oldest snapshot that is complete and not known to be corrupt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<SnapshotId>,
}

/// The replication status of a secondary repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyStatus {
    /// The repository name.
    pub repository: String,
    /// The repository URL, with secrets removed.
    pub url: String,
    /// The newest snapshot known to be in the repository.
    pub newest: Option<SnapshotId>,
    /// The number of snapshots waiting to be copied.
    pub missing: u64,
    /// How long a snapshot newer than the newest copy has been waiting, in seconds; 0 if none is
    /// waiting.
    pub lag_seconds: u64,
    /// The maximum acceptable lag, in seconds (`repositories[].within`).
    pub within_seconds: u64,
    /// With continuous backup: the time up to which all changes have been copied. Absent if another
    /// agent copies them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes_until: Option<DateTime<Utc>>,
    /// The error from the last attempt to read or write the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One snapshot or failure in the agent's recent activity.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineEntry {
    /// When the snapshot started, or when the failure was reported.
    pub at: DateTime<Utc>,
    /// The outcome of the attempt.
    pub outcome: TimelineOutcome,
    /// The snapshot ID.
    pub id: Option<SnapshotId>,
    /// The schedule name; null for an on-demand snapshot or if unknown.
    pub schedule: Option<String>,
    /// The stored size, in bytes.
    pub stored_size: Option<u64>,
    /// The duration in seconds, if this agent took the snapshot.
    pub seconds: Option<f64>,
    /// The error message, for a failure.
    pub error: Option<String>,
    /// Whether the snapshot time is unknown, because a clock was wrong or a file was imported
    /// without a time. If so, `at` is not evidence of a backup at that time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undated: bool,
    /// The ID of the source etcd cluster, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot has since been intentionally deleted. A backup did exist at that time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

/// The outcome of a snapshot attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimelineOutcome {
    /// A restorable snapshot was saved.
    Snapshot,
    /// A snapshot was saved and marked as suspect.
    Suspect,
    /// No snapshot was saved.
    Failed,
}

/// The status of one schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScheduleStatus {
    /// The schedule name.
    pub name: String,
    /// The cron expression.
    pub cron: String,
    /// The time of the next scheduled run.
    pub next: Option<DateTime<Utc>>,
    /// Whether the schedule is paused.
    pub paused: bool,
    /// The pause that applies to all agents of the cluster, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_for_all: Option<SharedPause>,
    /// When this agent last took a snapshot for the schedule.
    pub last: Option<DateTime<Utc>>,
}

/// One member of the etcd cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberStatus {
    /// The member ID.
    pub id: MemberId,
    /// The member name; empty if the member has not started yet.
    pub name: String,
    /// Whether this is the agent's local member.
    pub own: bool,
    /// Whether the member responded.
    pub answered: bool,
    /// The etcd version.
    pub version: Option<String>,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member is a learner (non-voting).
    pub learner: bool,
    /// The size of the database file, in bytes.
    pub db_size: Option<u64>,
    /// The database size in use, in bytes.
    pub db_size_in_use: Option<u64>,
    /// The member's revision.
    pub revision: Option<Revision>,
    /// The errors that the member reports, or the reason it did not respond.
    pub errors: Vec<String>,
    /// Whether the member's data differed from the majority's at the last comparison.
    pub dissents: bool,
}

/// The state of the storage backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreStatus {
    /// When the storage backend last responded.
    pub answered_at: Option<DateTime<Utc>>,
    /// The time since which requests have been waiting; null if no request has waited unusually
    /// long.
    pub waiting_since: Option<DateTime<Utc>>,
    /// The error from the last read or write attempt.
    pub error: Option<String>,
    /// Whether the bucket or the repository's `etcdr.json` no longer exists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone: bool,
}

/// A snapshot in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SaveStatus {
    /// The schedule name; null for an on-demand snapshot.
    pub schedule: Option<String>,
    /// When the snapshot started.
    pub since: DateTime<Utc>,
}

/// A failed snapshot attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailureStatus {
    /// When the attempt failed.
    pub at: DateTime<Utc>,
    /// The schedule name; null for an on-demand snapshot.
    pub schedule: Option<String>,
    /// The error message.
    pub error: String,
}

/// The result of a verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerifyStatus {
    /// When the verification finished.
    pub at: DateTime<Utc>,
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The verification level.
    pub level: Level,
    /// The problem found; null if the snapshot passed.
    pub failure: Option<String>,
}

/// The result of a prune.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PruneStatus {
    /// When the prune finished.
    pub at: DateTime<Utc>,
    /// The number of snapshots kept.
    pub kept: u64,
    /// The number of snapshots deleted.
    pub deleted: u64,
    /// The number of orphaned objects deleted.
    pub swept: u64,
    /// The total size of the deleted data, in bytes.
    pub bytes: u64,
    /// The number of objects whose deletion the storage backend denied.
    pub withheld: u64,
    /// The error message, if the whole prune failed.
    pub error: Option<String>,
}

/// The drill results, based on all drill reports in the repository, including those from other
/// hosts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillStatus {
    /// The last drill; absent if there is no drill report.
    pub last: Option<DrillSummary>,
    /// The last successful drill.
    pub proven: Option<DrillSummary>,
    /// The time since the last successful drill, in seconds.
    pub proven_age_seconds: Option<u64>,
    /// The time without a successful drill after which the agent warns, in seconds
    /// (`drills.target_age`).
    pub target_age_seconds: u64,
    /// Whether the last successful drill is within the target age.
    pub on_target: bool,
}

/// The database size compared with its quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuotaStatus {
    /// The quota in bytes.
    pub quota: u64,
    /// The size of the largest database file among the members, in bytes.
    pub size: u64,
    /// The estimated time until the quota is reached at the current growth rate, in seconds. Null
    /// if there is no forecast; 0 while a NOSPACE alarm is active.
    pub seconds_left: Option<u64>,
    /// When the estimate was calculated.
    pub at: DateTime<Utc>,
}

/// A condition that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("text", "A description of the condition."))]
#[schemars(transform = Describe("next", "The recommended action."))]
pub struct StatusWarning {
    /// A stable code, such as `capture.failed`.
    pub code: String,
    /// Whether backups are currently at risk.
    pub urgent: bool,
    /// When the condition was first seen.
    pub since: DateTime<Utc>,
    /// When the condition was last seen.
    pub last: DateTime<Utc>,
    /// The number of occurrences.
    pub count: u64,
    /// A description of the condition.
    #[serde(flatten, with = "TextFields")]
    pub text: Message,
    /// The recommended action.
    #[serde(flatten, with = "NextFields")]
    pub next: Message,
}

impl StatusReport {
    /// Returns `true` if an active warning has one of the given codes.
    #[must_use]
    pub fn has_warning(&self, codes: &[&str]) -> bool {
        self.warnings.iter().any(|warning| codes.contains(&warning.code.as_str()))
    }

    /// Returns `true` if a NOSPACE alarm is active, so that etcd rejects writes.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        self.alarms.iter().any(Alarm::is_no_space)
    }

    /// Returns the warnings except for the one that `health` is based on.
    #[must_use]
    pub fn warnings_besides(&self, health: &Health) -> Vec<&StatusWarning> {
        // If several warnings have the same code, the first is the most severe.
        let worst_index =
            self.warnings.iter().position(|warning| health.code.as_ref() == Some(&warning.code));

        let others =
            self.warnings.iter().enumerate().filter(|(index, _)| Some(*index) != worst_index);
        others.map(|(_, warning)| warning).collect()
    }
}

//! What a running agent says of itself: `etcdr status`, and what its page shows.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Level;
use super::drill_history::DrillSummary;
use super::health::Health;
use super::stream::StreamStatus;
use crate::ids::{ClusterId, ClusterName, MemberId, SnapshotId};
use crate::manifest::Alarm;
use crate::pause::SharedPause;
use crate::quorum::Quorum;
use crate::repository::AgentRecipients;
use crate::revision::Revision;
use crate::{Message, MessagePart};

/// `etcdr status`: a running agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StatusReport {
    /// How the agent is called.
    pub agent: String,
    /// Its version.
    pub version: String,
    /// The cluster that it saves.
    pub cluster: ClusterName,
    /// The id that etcd gives this cluster, as soon as a member has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Where the repository is, without secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The recipients of new snapshots; empty when they are not encrypted, absent before that was
    /// decided, and from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipients: Option<Vec<String>>,
    /// Agents of the cluster that encrypt to others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_recipients: Vec<AgentRecipients>,
    /// The etcd clusters that save under this name in turns, this one among them; empty when it is
    /// the only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub live_clusters: Vec<ClusterId>,
    /// When it was started.
    pub started_at: DateTime<Utc>,
    /// When this was said.
    pub at: DateTime<Utc>,
    /// How it is, in short; absent in reports of older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Whether its loop turned within the last minute.
    pub alive: bool,
    /// Whether it can save: an etcd member and the store answered lately.
    pub ready: bool,
    /// Why it cannot, as sentences; empty when it can.
    pub not_ready: Vec<String>,
    /// The stable code of each entry of `not_ready`, in the same order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_ready_codes: Vec<String>,
    /// The newest snapshot that a restore would take, and its age against the target.
    pub newest: NewestStatus,
    /// What the repository holds of the cluster; `None` before it was listed.
    pub stored: Option<StoredStatus>,
    /// Snapshots and failures, newest first, a bounded number.
    pub timeline: Vec<TimelineEntry>,
    /// The schedules, as configured.
    pub schedules: Vec<ScheduleStatus>,
    /// Whether all schedules are paused.
    pub paused: bool,
    /// The members, as they were last seen.
    pub members: Vec<MemberStatus>,
    /// When they were last asked.
    pub members_at: Option<DateTime<Utc>>,
    /// Whether the cluster has quorum; absent while nobody says, and from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
    /// When the members were last compared by all their rows, as the snapshots of the cluster say;
    /// absent where none says so, and from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_at: Option<DateTime<Utc>>,
    /// Alarms that are raised in etcd.
    pub alarms: Vec<Alarm>,
    /// The store; absent in reports of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreStatus>,
    /// The capture that is going on.
    pub capture: Option<CaptureStatus>,
    /// The last capture that failed.
    pub last_failure: Option<FailureStatus>,
    /// The last verification.
    pub last_verify: Option<VerifyStatus>,
    /// The last prune.
    pub last_prune: Option<PruneStatus>,
    /// What drills proved; absent where none are expected, and from older agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drills: Option<DrillStatus>,
    /// How far the database is from its quota.
    pub quota: Option<QuotaStatus>,
    /// How far the copies in further repositories are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyStatus>,
    /// How far the stream of changes is; absent where there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamStatus>,
    /// Certificates that this machine shows to others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// What was wrong with the configuration that was read last and refused; empty when the one in
    /// use is the newest.
    pub refused_config: Vec<String>,
    /// What needs a look, the worst first.
    pub warnings: Vec<StatusWarning>,
}

/// A certificate that this machine shows to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateStatus {
    /// `client`: that of the agent for etcd; `server` and `peer`: those of the member of a node.
    pub name: String,
    /// Its file.
    pub file: String,
    /// When it expires.
    pub expires_at: DateTime<Utc>,
}

/// The newest restorable snapshot: one that exists and is not marked suspect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NewestStatus {
    /// Its id; `None` when there is none, or none is known of yet.
    pub id: Option<SnapshotId>,
    /// Seconds since its capture began; `None` where nobody knows that, because a clock was wrong.
    pub age_seconds: Option<u64>,
    /// The age in seconds above which the agent fails its purpose (`watch.target_age`).
    pub target_age_seconds: u64,
    /// Whether it is younger than that and holds what earlier ones do; `false` when there is none.
    pub on_target: bool,
    /// An earlier snapshot of the same etcd cluster that holds a higher revision: the cluster went
    /// back, by a restore or by lost data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back_from: Option<SnapshotId>,
    /// The secondary repository that holds the snapshot, if the primary repository does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
}

/// What the repository holds of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredStatus {
    /// Number of snapshots.
    pub snapshots: u64,
    /// Bytes of their images.
    pub bytes: u64,
    /// When it was listed.
    pub at: DateTime<Utc>,
    /// Number of images besides: of deleted snapshots until the grace has passed, and of uploads
    /// that are under way or were given up.
    #[serde(default)]
    pub unlisted_images: u64,
    /// Bytes of those.
    #[serde(default)]
    pub unlisted_bytes: u64,
}

/// How far the copies in a further repository are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyStatus {
    /// Its name.
    pub repository: String,
    /// Where it is, without secrets.
    pub url: String,
    /// The newest snapshot that is there, as far as is known.
    pub newest: Option<SnapshotId>,
    /// How many snapshots are still to be copied.
    pub missing: u64,
    /// For how many seconds a newer snapshot than the newest copy has been waiting; 0 when none is.
    pub lag_seconds: u64,
    /// The time in seconds that this is not to exceed (`repositories[].within`).
    pub within_seconds: u64,
    /// With a stream: up to this time every change is there. Absent where another agent copies
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes_until: Option<DateTime<Utc>>,
    /// Why it could not be read or written, the last time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One point of the timeline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineEntry {
    /// When the capture began; of a failure, when it was reported.
    pub at: DateTime<Utc>,
    /// What became of it.
    pub outcome: TimelineOutcome,
    /// The snapshot.
    pub id: Option<SnapshotId>,
    /// The schedule; `None` on demand, or where not known.
    pub schedule: Option<String>,
    /// Bytes stored.
    pub stored_size: Option<u64>,
    /// Seconds that it took, where this agent took it.
    pub seconds: Option<f64>,
    /// Why it failed.
    pub error: Option<String>,
    /// Whether nobody knows when it was taken: a clock was wrong, or a file was imported without a
    /// time. It is no proof that there was a backup at that time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undated: bool,
    /// The etcd cluster that it is of, where known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Whether it was deleted since, on purpose. There was a backup at that time all the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

/// What became of a capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimelineOutcome {
    /// A snapshot that can be restored.
    Snapshot,
    /// A snapshot that is marked suspect.
    Suspect,
    /// No snapshot.
    Failed,
}

/// One schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScheduleStatus {
    /// Its name.
    pub name: String,
    /// Its cron expression.
    pub cron: String,
    /// When it fires next.
    pub next: Option<DateTime<Utc>>,
    /// Whether it is paused.
    pub paused: bool,
    /// The pause that holds for all agents of the cluster, where there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_for_all: Option<SharedPause>,
    /// When this agent last took a snapshot for it.
    pub last: Option<DateTime<Utc>>,
}

/// One member of the etcd cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberStatus {
    /// Its id.
    pub id: MemberId,
    /// Its name; empty when it has not started yet.
    pub name: String,
    /// Whether it is the one beside this agent.
    pub own: bool,
    /// Whether it answered.
    pub answered: bool,
    /// Server version.
    pub version: Option<String>,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it does not vote.
    pub learner: bool,
    /// Bytes of the database file.
    pub db_size: Option<u64>,
    /// Bytes of it in use.
    pub db_size_in_use: Option<u64>,
    /// Its revision.
    pub revision: Option<Revision>,
    /// Errors that it reports, or why it did not answer.
    pub errors: Vec<String>,
    /// Whether it held other data than the majority when they were last compared.
    pub dissents: bool,
}

/// The store, apart from etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreStatus {
    /// When it last answered.
    pub answered_at: Option<DateTime<Utc>>,
    /// Since when requests have waited for it; `None` while none has waited for long.
    pub waiting_since: Option<DateTime<Utc>>,
    /// Why it could not be read or written the last time.
    pub error: Option<String>,
    /// Whether the bucket, or what makes it a repository, is not there any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone: bool,
}

/// A capture that is going on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CaptureStatus {
    /// The schedule; `None` on demand.
    pub schedule: Option<String>,
    /// Since when.
    pub since: DateTime<Utc>,
}

/// Something that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailureStatus {
    /// When.
    pub at: DateTime<Utc>,
    /// The schedule; `None` on demand.
    pub schedule: Option<String>,
    /// Why.
    pub error: String,
}

/// A verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerifyStatus {
    /// When it ended.
    pub at: DateTime<Utc>,
    /// The snapshot.
    pub id: SnapshotId,
    /// How deep.
    pub level: Level,
    /// What was found wrong; `None` when it is sound.
    pub failure: Option<String>,
}

/// A prune.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PruneStatus {
    /// When it ended.
    pub at: DateTime<Utc>,
    /// Snapshots that stayed.
    pub kept: u64,
    /// Snapshots that went.
    pub deleted: u64,
    /// Objects without a manifest that went.
    pub swept: u64,
    /// Bytes of what went.
    pub bytes: u64,
    /// Objects that the store kept.
    pub withheld: u64,
    /// Why it failed as a whole.
    pub error: Option<String>,
}

/// What drills proved, as their reports in the repository say, whoever ran them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillStatus {
    /// The last drill; absent when there is no report of one.
    pub last: Option<DrillSummary>,
    /// The last drill that proved a restore.
    pub proven: Option<DrillSummary>,
    /// Seconds since then.
    pub proven_age_seconds: Option<u64>,
    /// The age in seconds above which the agent says so (`drills.target_age`).
    pub target_age_seconds: u64,
    /// Whether the last proof is younger than that.
    pub on_target: bool,
}

/// How far the database is from its quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuotaStatus {
    /// The quota in bytes.
    pub quota: u64,
    /// Bytes of the largest member's database file.
    pub size: u64,
    /// Seconds until it is reached, if it goes on as it does; `None` without a forecast. 0 while
    /// a NOSPACE alarm is active.
    pub seconds_left: Option<u64>,
    /// When this was reckoned.
    pub at: DateTime<Utc>,
}

/// Something that needs a look.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StatusWarning {
    /// Stable code such as `capture.failed`.
    pub code: String,
    /// Whether backups are at risk now.
    pub urgent: bool,
    /// Since when.
    pub since: DateTime<Utc>,
    /// When it was last seen.
    pub last: DateTime<Utc>,
    /// How often.
    pub count: u64,
    /// What is the matter.
    pub text: String,
    /// The parts of `text`; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub text_parts: Vec<MessagePart>,
    /// What to do about it.
    pub next: String,
    /// The parts of `next`; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_parts: Vec<MessagePart>,
}

impl StatusWarning {
    /// Returns `text` with typed commands.
    #[must_use]
    pub fn message(&self) -> Message {
        Message::from_fields(&self.text, &self.text_parts)
    }

    /// Returns `next` with typed commands.
    #[must_use]
    pub fn advice(&self) -> Message {
        Message::from_fields(&self.next, &self.next_parts)
    }
}

impl StatusReport {
    /// Returns whether a warning has one of these codes.
    #[must_use]
    pub fn has_warning(&self, codes: &[&str]) -> bool {
        self.warnings.iter().any(|warning| codes.contains(&warning.code.as_str()))
    }

    /// Returns whether a NOSPACE alarm is active.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        self.alarms.iter().any(Alarm::is_no_space)
    }

    /// Returns the warnings except for the one that `health` is based on.
    #[must_use]
    pub fn warnings_besides(&self, health: &Health) -> Vec<&StatusWarning> {
        // Of several warnings with the same code, the first is the worst.
        let worst =
            self.warnings.iter().position(|warning| health.code.as_ref() == Some(&warning.code));
        let others = self.warnings.iter().enumerate().filter(|(index, _)| Some(*index) != worst);
        others.map(|(_, warning)| warning).collect()
    }
}

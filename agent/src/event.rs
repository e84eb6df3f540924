//! Defines the events that a running agent reports.
//!
//! The main loop emits events. The log, the metrics, the status page and the admin API derive their
//! state from these events alone. Errors are stored as text, because events are cloned, retained
//! and displayed.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{ArchiveProgress, ArchivedTimes};
use etcdr_backup::reports::drills::StoredDrills;
use etcdr_backup::save::Stages;
use etcdr_repository::{
    Candidate, Clusters, DeletedSnapshot, ImageBytes, SnapshotStates, StoreWait,
};
use etcdr_schemas::config::Problem;
use etcdr_schemas::manifest::{Alarm, Manifest};
use etcdr_schemas::pause::SharedPause;
use etcdr_schemas::report::{CertificateStatus, Level, PruneReport, VerifyVerdict};
use etcdr_schemas::repository::AgentRecipients;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{ClusterId, MemberId, Message, Notice, Quorum, Revision, SnapshotId};
use etcdr_setup::key_pairs::KeyFault;
use etcdr_upkeep::maintenance::ObservedMember;

/// An event emitted by the agent's main loop or one of its tasks.
#[derive(Debug, Clone)]
pub enum Event {
    /// The etcd members were polled for their status.
    Members(Vec<ObservedMember>),
    /// The current quorum state of the cluster, or `None` if it is unknown.
    Quorum(Option<Quorum>),
    /// A member has become unreachable, or was unreachable when it was first polled.
    MemberSilent {
        /// The unreachable member.
        member: ObservedMember,
        /// The error from the status request.
        reason: String,
    },
    /// A previously unreachable member is responding again.
    MemberBack {
        /// The member that has recovered.
        member: ObservedMember,
    },
    /// The cluster lost or regained quorum.
    QuorumChanged(Quorum),
    /// The etcd alarms that are currently active.
    Alarms(Vec<Alarm>),
    /// The configured schedules and their next run times.
    Schedules(Vec<ScheduleState>),
    /// The pauses that apply to all agents. Emitted when they change, and repeated while they last.
    /// An empty list means that all pauses were lifted.
    PausedForAll(Vec<SharedPause>),
    /// The snapshots in the primary repository were listed.
    Catalog(CatalogSummary),
    /// The progress of snapshot replication to a secondary repository.
    Copies(SnapshotReplication),
    /// The progress of change archive replication to a secondary repository.
    ChangesCopied(ArchiveReplication),
    /// Snapshots were copied to a secondary repository.
    SnapshotsCopied {
        /// The name of the secondary repository.
        repository: String,
        /// The number of snapshots copied.
        snapshots: u64,
        /// The total size of the copied snapshot data, in bytes.
        bytes: u64,
    },
    /// An agent saved a snapshot to a secondary repository because the primary repository is down.
    FailedOver {
        /// The name of the secondary repository.
        repository: String,
        /// The ID of the saved snapshot.
        id: SnapshotId,
    },
    /// A secondary repository was searched for its newest restorable snapshot.
    NewestInSecondary {
        /// The name of the repository.
        repository: String,
        /// The newest restorable snapshot, or `None` if the repository has none for this etcd
        /// cluster.
        snapshot: Option<Candidate>,
    },
    /// A secondary repository was removed from the configuration.
    CopiesForgotten {
        /// The name of the removed repository.
        repository: String,
    },
    /// A read from or a write to the storage backend failed.
    StoreFailed {
        /// The error message.
        error: String,
        /// Advice on how to fix the error.
        next: Message,
        /// `true` if writing a snapshot failed, and `false` if a read failed.
        write: bool,
        /// Whether the bucket or the repository's metadata is missing.
        gone: bool,
    },
    /// A request to the storage backend succeeded.
    StoreAnswered,
    /// The size in bytes of the change archive and all else that is not snapshot data.
    OtherSize(u64),
    /// Requests are waiting for the storage backend, or have stopped waiting.
    StoreWait(StoreWait),
    /// The storage backend was tested for conditional writes (create only if absent).
    WriteCondition {
        /// Whether the backend supports conditional writes. Without them, agents cannot use locks
        /// to exclude each other.
        kept: bool,
        /// Whether support was expected, because `etcdr init` either confirmed it or did not test
        /// it.
        expected: bool,
    },
    /// The encryption recipients for new snapshots were determined.
    Recipients {
        /// The recipients in use. An empty list means that snapshots are not encrypted, and `None`
        /// means that no trusted list is available.
        used: Option<Vec<String>>,
        /// A warning that `etcdr.json` differs from this host's local state, with advice.
        changed: Option<Message>,
        /// An informational note on how this host's setup affects the recipients.
        note: Option<String>,
    },
    /// The agents of this cluster that use different recipients than this agent.
    OtherRecipients(Vec<AgentRecipients>),
    /// The names of the voting members that have no agent, each with the time at which its agent
    /// was last seen.
    WithoutAgent(Vec<(String, Option<DateTime<Utc>>)>),
    /// The configured key pairs whose two keys do not match.
    KeyFaults(Vec<KeyFault>),
    /// Descriptions of recent snapshots that this host has seen and that are now missing or
    /// modified.
    SnapshotsMissing(Vec<String>),
    /// The entries of the preceding [`Event::SnapshotsMissing`], with codes and typed commands.
    MissingSnapshotNotices(Vec<Notice>),
    /// A task of the agent panicked and will be restarted.
    TaskFailed {
        /// The name of the task: a schedule name, or an internal name that starts with `_`.
        task: String,
        /// The panic message.
        error: String,
    },
    /// The agent tried to acquire, or lost, the lock for a scheduled run.
    Claim {
        /// The name of the schedule.
        schedule: String,
        /// The time for which the run was scheduled.
        tick: DateTime<Utc>,
        /// The result of the attempt.
        outcome: ClaimOutcome,
        /// The name of the agent that holds the lock, if it is another agent.
        holder: Option<String>,
    },
    /// A snapshot is waiting for a round of defragmentation to finish.
    SaveWaits {
        /// The name of the schedule, or `None` for an on-demand snapshot.
        schedule: Option<String>,
        /// The name of the agent that runs the defragmentation.
        holder: String,
    },
    /// The agent started to take a snapshot.
    SaveBegan {
        /// The name of the schedule, or `None` for an on-demand snapshot.
        schedule: Option<String>,
    },
    /// A snapshot was saved.
    Saved(Box<SavedSnapshot>),
    /// An attempt to take a snapshot failed, and no snapshot was recorded.
    SaveFailed {
        /// The name of the schedule, or `None` for an on-demand snapshot.
        schedule: Option<String>,
        /// The error message.
        error: String,
        /// The component that failed.
        cause: FailureCause,
        /// Whether the agent will retry within the same scheduled run.
        again: bool,
    },
    /// The result of a consistency check, which compares the hashes of the members' data.
    Dissent {
        /// The members whose hash differs from the majority's. Empty if there is no mismatch.
        members: Vec<MemberId>,
        /// The revision at which the hashes were compared.
        revision: Revision,
    },
    /// A snapshot was verified.
    Verified {
        /// The ID of the verified snapshot.
        id: SnapshotId,
        /// The verification level.
        level: Level,
        /// The result of the verification.
        verdict: VerifyVerdict,
    },
    /// New drill reports were read from the repository.
    Drills(Arc<StoredDrills>),
    /// This agent started a drill.
    DrillBegan,
    /// A drill was delayed or interrupted by an operation with higher priority. The drill restarts
    /// afterward.
    DrillGivesWay {
        /// The operation that takes priority.
        to: String,
    },
    /// A drill run by this agent ended without a verdict.
    DrillFailed {
        /// The error message.
        error: String,
    },
    /// The retention policy was applied.
    Pruned(PruneSummary),
    /// The entire prune run failed.
    PruneFailed {
        /// The error message.
        error: String,
    },
    /// An attempt to defragment a member finished.
    Defragmented {
        /// The ID of the member.
        member: MemberId,
        /// The database file size in bytes before and after defragmentation, or the error message.
        result: Result<(u64, u64), String>,
        /// The time for which the member was busy.
        took: Duration,
    },
    /// A round of defragmentation was skipped or stopped early.
    DefragmentSkipped {
        /// The reason for skipping or stopping.
        reason: String,
    },
    /// An attempt to compact old revisions finished.
    Compacted {
        /// The revision up to which etcd was compacted, or the error message.
        result: Result<Revision, String>,
    },
    /// The TLS certificates that this host presents. Emitted when they change, and every hour.
    Certificates(Vec<CertificateStatus>),
    /// The progress or failure of continuous backup to the change archive.
    Stream(ArchiveUpdate),
    /// A forecast of when the database will reach its quota at the current growth rate.
    Quota {
        /// The quota in bytes.
        quota: u64,
        /// The size of the largest member's database file, in bytes.
        size: u64,
        /// The time until the quota is reached, or `None` if there is no forecast.
        left: Option<Duration>,
    },
    /// A request to the heartbeat URL (a dead man's switch) finished.
    Heartbeat {
        /// The error message, or `None` if the request succeeded.
        failure: Option<String>,
    },
    /// The configuration was reloaded.
    Reloaded,
    /// The reloaded configuration was rejected, and the previous one remains in use.
    ReloadRefused {
        /// The problems found in the new configuration.
        problems: Vec<Problem>,
    },
    /// Another running agent has the same name as this one.
    NameTwice {
        /// The duplicate agent name.
        name: String,
    },
    /// This host's clock was compared with the storage backend's clock.
    ClockSkew {
        /// This host's time minus the storage backend's time, in seconds.
        seconds: i64,
    },
    /// The agent is shutting down.
    Stopping,
}

/// The component that caused a snapshot to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The data could not be read from etcd.
    Etcd,
    /// The storage backend failed. An [`Event::StoreFailed`] with advice follows.
    Store,
    /// The failure has another cause.
    Other,
}

impl FailureCause {
    /// Classifies an error by the component that caused it.
    #[must_use]
    pub const fn from_error(error: &crate::Error) -> Self {
        match error {
            crate::Error::Setup(etcdr_setup::Error::Node(_)) => Self::Etcd,
            error if error.storage_failure_kind().is_some() => Self::Store,
            _ => Self::Other,
        }
    }
}

/// The current state of a snapshot schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleState {
    /// The name of the schedule.
    pub name: String,
    /// The cron expression of the schedule.
    pub cron: String,
    /// The time of the next run, including jitter and splay. `None` if the schedule is paused or
    /// never runs again.
    pub next: Option<DateTime<Utc>>,
    /// Whether the schedule is paused.
    pub paused: bool,
    /// The pause that applies to this schedule on all agents, if any.
    pub paused_for_all: Option<SharedPause>,
}

/// A summary of this cluster's snapshots, from a listing of the repository.
#[derive(Debug, Clone, Default)]
pub struct CatalogSummary {
    /// The total number of snapshots.
    pub snapshots: u64,
    /// The size of the stored snapshot data, with and without a manifest.
    pub images: ImageBytes,
    /// The oldest snapshot that is complete and not known to be corrupt.
    pub oldest: Option<SnapshotId>,
    /// A bounded list of deliberately deleted snapshots, most recent first.
    pub deleted: Vec<DeletedSnapshot>,
    /// A bounded list of the newest snapshots, newest first.
    pub newest: Vec<ListedSnapshot>,
    /// The etcd clusters that have snapshots under this cluster name.
    pub clusters: Clusters,
    /// The last snapshots before the latest losses, which may be older than those in `newest`.
    pub lost_ends: Vec<Candidate>,
    /// The evidence about the lineages of the snapshots in `newest` and `lost_ends`.
    pub states: SnapshotStates,
    /// The last snapshots before the losses that an operator has accepted.
    pub accepted_losses: Vec<SnapshotId>,
}

/// A snapshot in a listing of the repository.
#[derive(Debug, Clone)]
pub struct ListedSnapshot {
    /// The properties that determine whether this is the newest restorable snapshot.
    pub candidate: Candidate,
    /// The name of the schedule for which the snapshot was taken, if known.
    pub schedule: Option<String>,
    /// The time of the last full consistency check of the members, as recorded in the snapshot's
    /// manifest.
    pub compared_at: Option<DateTime<Utc>>,
}

/// The result of an attempt to acquire the lock for a scheduled run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClaimOutcome {
    /// This agent acquired the lock.
    Won,
    /// Another agent holds the lock.
    Lost,
    /// This agent took the lock over from an agent that stopped renewing it.
    TakenOver,
    /// The snapshot for this scheduled run already exists.
    Done,
    /// This agent lost the lock during the run.
    LostLater,
    /// The request to the repository failed.
    Failed,
}

/// A snapshot that this agent has just saved.
#[derive(Debug, Clone)]
pub struct SavedSnapshot {
    /// The name of the schedule, or `None` for an on-demand snapshot.
    pub schedule: Option<String>,
    /// The snapshot manifest.
    pub manifest: Manifest,
    /// The duration of each stage of the save.
    pub stages: Stages,
    /// The warnings raised while the snapshot was taken.
    pub notices: Vec<Notice>,
    /// Warnings and notes about the etcd clusters that are backed up under this cluster name.
    pub lineage: Option<Notice>,
    /// Whether the cluster had no quorum.
    pub without_quorum: bool,
    /// Whether the snapshot was saved to a secondary repository because the primary is down.
    pub failed_over: bool,
}

/// The totals of a prune run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneSummary {
    /// The number of snapshots retained.
    pub kept: u64,
    /// The number of snapshots deleted.
    pub deleted: u64,
    /// The number of objects without a manifest that garbage collection deleted.
    pub swept: u64,
    /// The number of bytes freed.
    pub bytes: u64,
    /// The number of objects that could not be deleted, because of bucket retention or missing
    /// permissions.
    pub withheld: u64,
}

impl From<&PruneReport> for PruneSummary {
    fn from(report: &PruneReport) -> Self {
        let totals = &report.totals;
        Self {
            kept: totals.kept,
            deleted: totals.deleted,
            swept: totals.swept,
            // Deleting a manifest frees no space until its snapshot data is garbage collected.
            bytes: totals.swept_bytes,
            withheld: totals.withheld,
        }
    }
}

/// An update on the state of the change archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveUpdate {
    /// The current progress of archiving.
    Archived(ArchiveProgress),
    /// The time ranges that the change archive in the repository covers.
    Kept(ArchivedTimes),
    /// The hash that members reported for an archived revision.
    Compared(StreamHash),
    /// Archiving failed with this error.
    Failed(String),
    /// Changes that were reported as archived are no longer in the repository. Contains the reason.
    Lost(String),
    /// Continuous backup was disabled in the configuration.
    Off,
}

// Members.

/// Returns the etcd cluster ID reported by the local member, or else by any other reachable member.
#[must_use]
pub(crate) fn cluster_of(members: &[ObservedMember]) -> Option<ClusterId> {
    let find_cluster_id = |is_local| {
        let mut matching = members.iter().filter(move |member| member.own == is_local);
        matching.find_map(|member| Some(member.state.as_ref().ok()?.cluster_id))
    };
    find_cluster_id(true).or_else(|| find_cluster_id(false))
}

// Replication to secondary repositories.

/// The progress of snapshot replication to a secondary repository.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotReplication {
    /// The name of the secondary repository.
    pub repository: String,
    /// The URL of the secondary repository.
    pub url: String,
    /// The newest snapshot in the secondary repository.
    pub newest: Option<SnapshotId>,
    /// The number of snapshots that have not been copied yet.
    pub missing: u64,
    /// The save time of the oldest pending snapshot that is newer than [`Self::newest`].
    pub waiting_since: Option<DateTime<Utc>>,
    /// The target for the maximum replication lag.
    pub within: Duration,
    /// The error from the last attempt to read or write the repository, if that attempt failed.
    pub failure: Option<CopyFailure>,
}

/// A replication error, with advice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyFailure {
    /// The error message.
    pub error: String,
    /// Advice on how to fix the error.
    pub next: Message,
}

/// The progress of change archive replication to a secondary repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveReplication {
    /// The name of the secondary repository.
    pub repository: String,
    /// `true` if this agent replicates the change archive, and `false` if another agent does.
    pub copies: bool,
    /// The time up to which the replicated archive is complete, or `None` if it was not determined.
    pub until: Option<DateTime<Utc>>,
    /// The error from the last replication attempt, if that attempt failed.
    pub error: Option<String>,
}

//! What happens in a running agent, as one closed list. The loop emits events; log lines, metrics,
//! the status page and the admin interface are made of them and of nothing else. Failures are text
//! in them: an event is copied, kept and shown.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_operations::archive::{Archived, ArchivedTimes};
use etcdr_operations::capture::{LineageRemarks, Stages};
use etcdr_operations::drill_reports::KeptDrills;
use etcdr_operations::key_pairs::KeyFault;
use etcdr_repository::{Candidate, Clusters, DeletedSnapshot, ImageBytes, StoreWait};
use etcdr_schemas::config::Problem;
use etcdr_schemas::manifest::{Alarm, Manifest};
use etcdr_schemas::pause::SharedPause;
use etcdr_schemas::report::{CertificateStatus, Level, PruneReport, Verdict};
use etcdr_schemas::repository::AgentRecipients;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{ClusterId, MemberId, MessagePart, Notice, Quorum, Revision, SnapshotId};

pub use etcdr_operations::maintenance::{MemberSeen, MemberState};

/// Something that happened.
#[derive(Debug, Clone)]
pub enum Event {
    /// The members were asked how they are.
    Members(Vec<MemberSeen>),
    /// Whether the cluster has quorum; `None` while nobody says.
    Quorum(Option<Quorum>),
    /// A member has fallen silent, or is silent when it is first asked.
    MemberSilent {
        /// The member.
        member: MemberSeen,
        /// Why it does not answer.
        reason: String,
    },
    /// A member answers again.
    MemberBack {
        /// The member.
        member: MemberSeen,
    },
    /// Quorum was lost, or is there again.
    QuorumChanged(Quorum),
    /// The alarms that are raised now.
    Alarms(Vec<Alarm>),
    /// The schedules and when they fire next.
    Schedules(Vec<ScheduleSeen>),
    /// What is paused for all agents: it has changed, or lasts. Empty: nothing any more.
    PausedForAll(Vec<SharedPause>),
    /// The repository's list was read.
    Catalog(CatalogSeen),
    /// How far the copies in a further repository are.
    Copies(CopiesSeen),
    /// How far the changes between the snapshots are copied into a further repository.
    ChangesCopied(ChangesSeen),
    /// Snapshots were copied into one.
    SnapshotsCopied {
        /// Its name.
        repository: String,
        /// How many.
        snapshots: u64,
        /// Bytes of their images.
        bytes: u64,
    },
    /// The first store is down, and some agent has saved a snapshot into a further repository.
    FailedOver {
        /// Its name.
        repository: String,
        /// The snapshot.
        id: SnapshotId,
    },
    /// A secondary repository was searched for its newest restorable snapshot.
    NewestInSecondary {
        /// The name of the repository.
        repository: String,
        /// The snapshot, if it has one of this etcd cluster.
        snapshot: Option<Candidate>,
    },
    /// The configuration has a further repository no more.
    CopiesForgotten {
        /// Its name.
        repository: String,
    },
    /// The store could not be read or written.
    StoreFailed {
        /// Why.
        error: String,
        /// What to do about it.
        next: String,
        /// The parts of `next`; empty if it is plain text.
        next_parts: Vec<MessagePart>,
        /// Whether a snapshot could not be written; else something could not be read.
        write: bool,
        /// Whether the bucket, or what makes it a repository, is not there.
        gone: bool,
    },
    /// The store gave what it was asked for.
    StoreAnswered,
    /// Requests wait for the store, or no longer.
    StoreWait(StoreWait),
    /// Whether the store keeps the condition of a write that there is no such object yet, as it was
    /// tried.
    WriteCondition {
        /// `false`: agents cannot exclude one another.
        kept: bool,
        /// Whether `init` found it kept, or has not tried.
        expected: bool,
    },
    /// The recipients of new snapshots were decided.
    Recipients {
        /// They; empty: snapshots are not encrypted. `None` where nobody knows whom to trust.
        used: Option<Vec<String>>,
        /// How `etcdr.json` differs from what this machine knows, and what to do.
        changed: Option<String>,
        /// The parts of `changed`; empty if it is plain text.
        changed_parts: Vec<MessagePart>,
        /// What follows from how this machine is set up.
        note: Option<String>,
    },
    /// Agents of the cluster that encrypt to others than this one.
    OtherRecipients(Vec<AgentRecipients>),
    /// Voting members without an agent beside them, by name, each with when one was heard of last.
    WithoutAgent(Vec<(String, Option<DateTime<Utc>>)>),
    /// Keys of the configuration that do not belong together.
    KeyFaults(Vec<KeyFault>),
    /// The newest snapshots that this machine has seen and that are not there as they were.
    SnapshotsMissing(Vec<String>),
    /// The entries of the preceding [`Event::SnapshotsMissing`], with codes and typed commands.
    MissingSnapshotNotices(Vec<Notice>),
    /// A task of the agent ended in a panic. It is started again.
    TaskFailed {
        /// Its name: a schedule's, or one that begins with `_`.
        task: String,
        /// What it said.
        error: String,
    },
    /// Who takes a tick was decided.
    Claim {
        /// The schedule.
        schedule: String,
        /// The time it was for.
        tick: DateTime<Utc>,
        /// What became of it.
        outcome: ClaimOutcome,
        /// The agent that has it, where another one does.
        holder: Option<String>,
    },
    /// A capture waits until a round of defragmentation is over.
    CaptureWaits {
        /// The schedule; `None` on demand.
        schedule: Option<String>,
        /// The agent that carries the round out.
        holder: String,
    },
    /// A capture begins.
    CaptureBegan {
        /// The schedule; `None` on demand.
        schedule: Option<String>,
    },
    /// A snapshot exists.
    Captured(Box<Captured>),
    /// A capture failed. No snapshot was recorded.
    CaptureFailed {
        /// The schedule; `None` on demand.
        schedule: Option<String>,
        /// Why.
        error: String,
        /// What failed.
        cause: FailureCause,
        /// Whether it is tried again for this tick.
        again: bool,
    },
    /// Members hold other data than the majority.
    Dissent {
        /// Those members.
        members: Vec<MemberId>,
        /// The revision they were compared at.
        revision: Revision,
    },
    /// A snapshot was verified.
    Verified {
        /// Which.
        id: SnapshotId,
        /// How deep.
        level: Level,
        /// What came of it.
        verdict: Verdict,
    },
    /// The reports of drills were read: there are new ones.
    Drills(Arc<KeptDrills>),
    /// A drill of this agent begins.
    DrillBegan,
    /// A drill waits, or was ended, because something else comes first. It begins anew afterwards.
    DrillGivesWay {
        /// To what.
        to: String,
    },
    /// A drill of this agent came to no verdict.
    DrillFailed {
        /// Why.
        error: String,
    },
    /// The retention was carried out.
    Pruned(PruneSeen),
    /// Pruning failed as a whole.
    PruneFailed {
        /// Why.
        error: String,
    },
    /// A member was defragmented, or should have been.
    Defragmented {
        /// Which.
        member: MemberId,
        /// File size before and after in bytes, or why not.
        result: Result<(u64, u64), String>,
        /// How long the member was busy.
        took: Duration,
    },
    /// A round of defragmentation was not begun, or ended early.
    DefragmentSkipped {
        /// Why.
        reason: String,
    },
    /// Revisions were compacted, or should have been.
    Compacted {
        /// Up to where, or why not.
        result: Result<Revision, String>,
    },
    /// The certificates that this machine shows to others: when they have changed, and every hour.
    Certificates(Vec<CertificateStatus>),
    /// How far the archive of changes is, or why it does not go on.
    Stream(ArchiveSeen),
    /// When the database reaches its quota, if it grows as before.
    Quota {
        /// The quota in bytes.
        quota: u64,
        /// Bytes of the largest member's database file.
        size: u64,
        /// Time that is left; `None` when there is no forecast.
        left: Option<Duration>,
    },
    /// The dead man's switch was called, or should have been.
    Heartbeat {
        /// Why it was not.
        failure: Option<String>,
    },
    /// The configuration was read again.
    Reloaded,
    /// The configuration was read again and refused: the old one stays.
    ReloadRefused {
        /// What is wrong with it.
        problems: Vec<Problem>,
    },
    /// Another agent of the same name is alive.
    NameTwice {
        /// The name.
        name: String,
    },
    /// The clock of this machine and that of the store or of etcd are apart.
    ClockSkew {
        /// By so many seconds, ours minus theirs.
        seconds: i64,
    },
    /// The agent stops.
    Stopping,
}

/// What a capture failed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// etcd did not give its data.
    Etcd,
    /// The store; a [`Event::StoreFailed`] follows and says what to do.
    Store,
    /// Anything else.
    Other,
}

impl FailureCause {
    /// That of an error.
    #[must_use]
    pub const fn of(error: &crate::Error) -> Self {
        match error {
            crate::Error::Operation(etcdr_operations::Error::Node(_)) => Self::Etcd,
            error if error.store_fault().is_some() => Self::Store,
            _ => Self::Other,
        }
    }
}

/// One schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleSeen {
    /// Its name.
    pub name: String,
    /// Its cron expression.
    pub cron: String,
    /// When it fires next, jitter and splay included; `None` when never or paused.
    pub next: Option<DateTime<Utc>>,
    /// Whether it is paused.
    pub paused: bool,
    /// The pause that holds for all agents, where there is one.
    pub paused_for_all: Option<SharedPause>,
}

/// What the repository holds of this cluster.
#[derive(Debug, Clone, Default)]
pub struct CatalogSeen {
    /// Number of snapshots.
    pub snapshots: u64,
    /// Bytes of images: theirs, and those besides.
    pub images: ImageBytes,
    /// Snapshots that were deleted on purpose, the latest first, a bounded number.
    pub deleted: Vec<DeletedSnapshot>,
    /// The newest ones, newest first, a bounded number.
    pub newest: Vec<SnapshotSeen>,
    /// The etcd clusters behind the name.
    pub clusters: Clusters,
}

/// One snapshot of the repository.
#[derive(Debug, Clone)]
pub struct SnapshotSeen {
    /// What decides whether it is the newest that can be restored.
    pub candidate: Candidate,
    /// The schedule it was taken for, where known.
    pub schedule: Option<String>,
    /// When the members of its cluster were last compared by all their rows, as it says.
    pub compared_at: Option<DateTime<Utc>>,
}

/// What became of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClaimOutcome {
    /// This agent has it.
    Won,
    /// Another agent has it.
    Lost,
    /// This agent took it over from one that gave no sign of life.
    TakenOver,
    /// The tick's snapshot exists already.
    Done,
    /// This agent lost it while it worked.
    LostLater,
    /// The repository could not be asked.
    Failed,
}

/// A snapshot that was taken.
#[derive(Debug, Clone)]
pub struct Captured {
    /// The schedule; `None` on demand.
    pub schedule: Option<String>,
    /// Its manifest.
    pub manifest: Manifest,
    /// How long each stage took.
    pub stages: Stages,
    /// Warnings that came with it.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// What it says of the etcd clusters behind the name.
    pub lineage: LineageRemarks,
    /// Whether the cluster had no quorum.
    pub without_quorum: bool,
    /// Whether it is in a further repository, because the first store is down.
    pub failed_over: bool,
}

/// What a prune did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneSeen {
    /// Snapshots that stay.
    pub kept: u64,
    /// Snapshots that are gone.
    pub deleted: u64,
    /// Objects without a manifest that are gone.
    pub swept: u64,
    /// Bytes of what is gone.
    pub bytes: u64,
    /// Objects that the store keeps (retention of the store, no right).
    pub withheld: u64,
}

impl From<&PruneReport> for PruneSeen {
    fn from(report: &PruneReport) -> Self {
        let totals = &report.totals;
        Self {
            kept: totals.kept,
            deleted: totals.deleted,
            swept: totals.swept,
            // Deleting a manifest gives no room back yet.
            bytes: totals.swept_bytes,
            withheld: totals.withheld,
        }
    }
}

/// What is known of the archive of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveSeen {
    /// How far it is.
    Archived(Archived),
    /// Of which times it is in the repository.
    Kept(ArchivedTimes),
    /// What members hold at one of its revisions.
    Compared(StreamHash),
    /// Why it does not go on.
    Failed(String),
    /// Changes that were reported as archived are no longer in the repository, and why.
    Lost(String),
    /// Changes are not archived any more: that was configured.
    Off,
}

#[doc(hidden)]
pub use ArchiveSeen as StreamSeen;

// What is known of the members.

/// The etcd cluster of the members: that of the own one, else that of another that answers.
#[must_use]
pub fn cluster_of(members: &[MemberSeen]) -> Option<ClusterId> {
    let answering = |own| {
        let mut found = members.iter().filter(move |one| one.own == own);
        found.find_map(|one| Some(one.state.as_ref().ok()?.cluster_id))
    };
    answering(true).or_else(|| answering(false))
}

// What is seen of the copies in further repositories.

/// How far the copies in a further repository are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopiesSeen {
    /// Its name.
    pub repository: String,
    /// Where it is.
    pub url: String,
    /// The newest snapshot that is there.
    pub newest: Option<SnapshotId>,
    /// How many snapshots are still to be copied.
    pub missing: u64,
    /// When the oldest of those that are newer than the newest copy was saved.
    pub waiting_since: Option<DateTime<Utc>>,
    /// Time within which a new snapshot is to be there.
    pub within: Duration,
    /// Why it could not be looked at or written, the last time.
    pub failure: Option<CopyFailure>,
}

/// Why copies cannot be brought up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyFailure {
    /// What happened.
    pub error: String,
    /// What to do about it.
    pub next: String,
    /// The parts of `next`; empty if it is plain text.
    pub next_parts: Vec<MessagePart>,
}

/// How far the changes between the snapshots are copied into a further repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesSeen {
    /// Its name.
    pub repository: String,
    /// Whether this agent copies them, or another one does.
    pub copies: bool,
    /// Up to this time nothing is missing there; `None` where that was not found out.
    pub until: Option<DateTime<Utc>>,
    /// Why they could not be copied, the last time.
    pub error: Option<String>,
}

etcdr_schemas::has_notices!(Captured { warnings: Warning });

//! Types that name a recovery point and describe how to restore it.

use std::fmt;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{ListedSegment, Loss, SnapshotName};
use etcdr_schemas::lineage::BreakKind;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{AccountsState, Position, SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterId, Notice, NoticeKind, Revision, SnapshotId};
use etcdr_setup::backup_cache::NextChange;

use super::timeline_records::describe_unverified_record;
use crate::save::import::TakenAt;

/// A recovery point as specified by the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointName {
    /// The newest archived recovery point.
    Now,
    /// The state at a specific revision.
    Revision(Revision),
    /// The last revision at or before a time.
    At(DateTime<Utc>),
}

impl PointName {
    /// Returns the recovery point that `name` refers to, or `None` if `name` is `latest` or a
    /// snapshot ID.
    #[must_use]
    pub fn from_snapshot_name(name: &SnapshotName) -> Option<Self> {
        let revision = name.revision().map(Self::Revision);
        let now = name.is_now().then_some(Self::Now);
        revision.or_else(|| name.time().map(Self::At)).or(now)
    }
}

impl fmt::Display for PointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now => f.write_str("now"),
            Self::Revision(revision) => write!(f, "@r{revision}"),
            Self::At(time) if time.timestamp_subsec_millis() > 0 => {
                write!(f, "@{}", time.format("%Y-%m-%dT%H:%M:%S%.3fZ"))
            }
            Self::At(time) => write!(f, "@{}", time.format("%Y-%m-%dT%H:%M:%SZ")),
        }
    }
}

/// The timelines in which a recovery point is searched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchScope {
    /// The timelines of one etcd cluster, or of all of them.
    Cluster(Option<ClusterId>),
    /// The timeline that a pinned name specifies.
    Timeline(TimelineId),
}

impl SearchScope {
    pub(crate) const fn cluster_id(self) -> Option<ClusterId> {
        match self {
            Self::Cluster(cluster_id) => cluster_id,
            Self::Timeline(timeline) => Some(timeline.cluster_id),
        }
    }

    pub(crate) fn includes(self, timeline: TimelineId) -> bool {
        match self {
            Self::Cluster(cluster_id) => cluster_id.is_none_or(|id| id == timeline.cluster_id),
            Self::Timeline(own) => own == timeline,
        }
    }
}

/// A recovery point that has been located in the repository.
#[derive(Debug, Clone)]
pub struct FoundPoint {
    /// The name by which the recovery point was requested.
    pub name: PointName,
    /// The timeline that contains the recovery point.
    pub timeline: TimelineId,
    /// The revision of the recovery point.
    pub revision: Revision,
    /// The snapshot from which the recovery point is rebuilt.
    pub base: SnapshotId,
    /// The time at which the revision was archived. `None` if the revision comes from the snapshot
    /// itself, or if the time is unreadable.
    pub at: Option<DateTime<Utc>>,
    /// The change that follows the recovery point. Set only if the point was requested by time.
    pub next: Option<NextChange>,
    /// The newest revision in the archive.
    pub newest: Revision,
    /// The last change before the cluster was rolled back, if it was. Set only for the newest
    /// recovery point.
    pub set_back: Option<LastChange>,
    /// The segments to replay on the base snapshot, in order.
    pub segments: Vec<(ListedSegment, SegmentHeader)>,
    /// The manifest of `base`, if the search has kept it for a replay.
    pub(crate) base_manifest: Option<Arc<Manifest>>,
    /// The position in `timeline` that the base snapshot is known to contain.
    pub(in crate::archive) base_position: Option<Position>,
    /// Whether neither a save nor the records show that the base snapshot belongs to `timeline`.
    pub(crate) is_base_unproved: bool,
    /// Whether the recovery point is a snapshot that is not known to belong to `timeline`.
    pub(in crate::archive) is_outside_timeline: bool,
    /// Whether nothing signed confirms the record of `timeline`, although a public key is set.
    pub(in crate::archive) is_record_unverified: bool,
    /// The data across a rollback or reset that the user may have meant, and whether the alarm for
    /// that loss is active.
    pub(in crate::archive) other_side: Option<Box<(OtherSide, bool)>>,
    /// The losses before the recovery point whose alarm is active, unless its name was pinned.
    pub(crate) alarms: Vec<Loss>,
    pub(in crate::archive) accounts: AccountsEvidence,
}

/// What is known about the users and roles between a point's revision and the next one. Only a
/// time can select a moment within that period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::archive) enum AccountsEvidence {
    None,
    /// The state that an agent had seen when it archived the next change.
    AtNextChange(AccountsState),
    /// This later snapshot has the same revision but other accounts, so it is not the base.
    ChangedBy(SnapshotId),
    /// The base was taken after the requested time, and no earlier one could be compared with it.
    BaseIsLater,
}

/// The side of a rollback or reset that a name did not resolve to.
#[derive(Debug, Clone)]
pub(in crate::archive) enum OtherSide {
    /// The data before the loss.
    Before {
        loss: Loss,
        /// The pinned name of the requested revision, if that side has it too.
        same_revision: Option<SnapshotName>,
    },
    /// The pinned name of the requested revision after the loss.
    After(SnapshotName),
}

impl FoundPoint {
    /// Creates the recovery point at the revision of snapshot `base`, which needs no segments.
    pub(in crate::archive) const fn from_snapshot(
        timeline: TimelineId,
        base: SnapshotId,
        name: PointName,
    ) -> Self {
        Self {
            name,
            timeline,
            revision: base.revision(),
            base,
            at: None,
            next: None,
            newest: base.revision(),
            set_back: None,
            segments: Vec::new(),
            base_manifest: None,
            base_position: None,
            is_base_unproved: false,
            is_outside_timeline: false,
            is_record_unverified: false,
            other_side: None,
            alarms: Vec::new(),
            accounts: AccountsEvidence::None,
        }
    }

    /// Returns the name to use in a printed command. It means this data on every host and at any
    /// later time, even after the cluster has reused the revision.
    #[must_use]
    pub fn pinned_name(&self) -> String {
        if self.is_outside_timeline {
            self.base.to_string()
        } else if matches!(self.accounts, AccountsEvidence::ChangedBy(_)) {
            // The revision would select the later snapshot's accounts.
            format!("{}@{}", self.name, self.timeline.cluster_id)
        } else {
            SnapshotName::in_timeline(self.revision, self.timeline).to_string()
        }
    }

    /// Returns the requested name for a report, with `now` replaced by the revision. A rollback can
    /// change its meaning, so a command needs [`Self::pinned_name`].
    #[must_use]
    pub fn lasting_name(&self) -> PointName {
        match self.name {
            PointName::Now => PointName::Revision(self.revision),
            name => name,
        }
    }

    /// Returns the number of segments to replay on the base snapshot.
    #[must_use]
    pub const fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Returns the total size in bytes of the records in the segments to replay.
    #[must_use]
    pub fn changed_bytes(&self) -> u64 {
        self.segments.iter().map(|(_, header)| header.sum.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the source description for the manifest of a snapshot that is created from this
    /// recovery point.
    #[must_use]
    pub fn label(&self) -> String {
        if self.uses_later_snapshot() {
            format!("revision {}, out of {}", self.revision, self.base)
        } else {
            format!("revision {} of the stream, after {}", self.revision, self.base)
        }
    }

    /// Returns `true` if the recovery point is extracted from a snapshot with a later revision.
    #[must_use]
    pub(crate) fn uses_later_snapshot(&self) -> bool {
        self.base.revision() > self.revision
    }

    /// Returns the time to record for a snapshot that is created from this recovery point.
    #[must_use]
    pub fn taken_at(&self) -> TakenAt {
        TakenAt::Said(self.at.unwrap_or_else(|| self.base.time()))
    }

    /// Returns the warnings and notes about the timeline of this recovery point.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        let unverified = self.is_record_unverified.then(|| {
            NoticeKind::ArchiveRecordUnverified.with(describe_unverified_record(self.timeline))
        });
        self.rollback_notice().into_iter().chain(unverified).collect()
    }

    /// Returns the loss that precedes the recovery point, unless its name was pinned.
    pub(crate) fn loss(&self) -> Option<Loss> {
        match self.other_side.as_deref()? {
            (OtherSide::Before { loss, .. }, _) => Some(*loss),
            (OtherSide::After(_), _) => None,
        }
    }

    /// Returns a notice if the user may want the other side of a rollback or reset. It is a warning
    /// while the alarm is active, and a note afterward.
    pub(crate) fn rollback_notice(&self) -> Option<Notice> {
        let (other_side, is_active) = self.other_side.as_deref()?;
        let text = match other_side {
            OtherSide::Before { loss, .. } if loss.origin.kind == BreakKind::Fork => format!(
                "two copies of the cluster have written to this repository, and the other one ends \
                 at `{}`. `etcdr recover` compares both sides",
                loss.pinned_name()
            ),
            OtherSide::Before { loss, same_revision } => {
                let name = loss.pinned_name();
                let revision = self.revision;
                let same_revision = same_revision
                    .as_ref()
                    .map(|name| format!(", or `{name}` for its earlier revision {revision}"));
                format!(
                    "the cluster was rolled back from revision {}. To restore its state from \
                     before the rollback, use `{name}`{}",
                    loss.revision(),
                    same_revision.unwrap_or_default()
                )
            }
            OtherSide::After(name) => format!(
                "{} resolves to the state before the cluster was rolled back. To restore that \
                 revision from after the rollback, use `{name}`",
                self.name
            ),
        };
        let kind = if *is_active { NoticeKind::RevisionWentBack } else { NoticeKind::LineageBreak };
        Some(kind.with(text))
    }
}

/// The last archived change of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastChange {
    /// The ID of the etcd cluster in which the change was made.
    pub cluster_id: ClusterId,
    /// The revision of the change.
    pub revision: Revision,
    /// The time at which the change was received.
    pub at: DateTime<Utc>,
}

impl LastChange {
    /// Returns the last point that was backed up before `loss`.
    pub(super) fn before(loss: &Loss) -> Option<Self> {
        Some(Self { cluster_id: loss.cluster_id?, revision: loss.revision(), at: loss.time() })
    }

    /// Returns the name that selects this change as a recovery point, given the ID of the etcd
    /// cluster that is currently backed up.
    #[must_use]
    pub fn name(&self, current_cluster: ClusterId) -> String {
        if self.cluster_id == current_cluster {
            PointName::At(self.at).to_string()
        } else {
            format!("{}@{}", PointName::At(self.at), self.cluster_id)
        }
    }
}

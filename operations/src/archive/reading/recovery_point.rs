//! A moment of a cluster: how people name it, and what is known of it when it was found.

use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{ListedSegment, SnapshotName};
use etcdr_schemas::stream::{HistoryId, SegmentHead};
use etcdr_schemas::{ClusterId, Notice, NoticeKind, Revision, SnapshotId};

use crate::backup::import::TakenAt;

pub use crate::setup::trust::known::NextChange;

/// How long a state that was lost is told of where the cluster has come farther since.
const TOLD: TimeDelta = TimeDelta::days(1);

/// A moment as a person names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MomentName {
    /// The newest that is archived.
    Now,
    /// A revision.
    Revision(Revision),
    /// The last revision at or before a time.
    At(DateTime<Utc>),
}

impl MomentName {
    /// The moment that a name means, where it means one: `latest` and ids are snapshots.
    #[must_use]
    pub fn of(name: &SnapshotName) -> Option<Self> {
        let revision = name.revision().map(Self::Revision);
        let now = name.is_now().then_some(Self::Now);
        revision.or_else(|| name.time().map(Self::At)).or(now)
    }
}

impl fmt::Display for MomentName {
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

/// A moment that was found.
#[derive(Debug, Clone)]
pub struct FoundMoment {
    /// As it was asked for.
    pub name: MomentName,
    /// The history that has it.
    pub history: HistoryId,
    /// Its revision.
    pub revision: Revision,
    /// The snapshot before it.
    pub base: SnapshotId,
    /// When that revision was archived; absent where it is that of the snapshot.
    pub at: Option<DateTime<Utc>>,
    /// Where a time was asked for: when the next change was received.
    pub next: Option<NextChange>,
    /// The newest revision of the archive.
    pub newest: Revision,
    /// Of the newest moment: the last change before the cluster was set back, where it was.
    pub set_back: Option<LastChange>,
    /// What leads from the snapshot to it.
    pub(crate) segments: Vec<(ListedSegment, SegmentHead)>,
}

impl FoundMoment {
    /// The moment of a snapshot.
    pub(super) const fn of_snapshot(
        history: HistoryId,
        base: SnapshotId,
        name: MomentName,
    ) -> Self {
        Self {
            name,
            history,
            revision: base.revision(),
            base,
            at: None,
            next: None,
            newest: base.revision(),
            set_back: None,
            segments: Vec::new(),
        }
    }

    /// Its name for ever: `now` is another moment tomorrow.
    #[must_use]
    pub fn lasting_name(&self) -> MomentName {
        match self.name {
            MomentName::Now => MomentName::Revision(self.revision),
            name => name,
        }
    }

    /// How many segments lead from the snapshot to it.
    #[must_use]
    pub const fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Bytes of the changes since the snapshot.
    #[must_use]
    pub fn changed_bytes(&self) -> u64 {
        self.segments.iter().map(|(_, head)| head.sum.bytes).fold(0, u64::saturating_add)
    }

    /// What the manifest of a snapshot that is made of this moment names as its source.
    #[must_use]
    pub fn label(&self) -> String {
        if self.is_cut_back() {
            format!("revision {}, out of {}", self.revision, self.base)
        } else {
            format!("revision {} of the stream, after {}", self.revision, self.base)
        }
    }

    /// Whether it comes out of a snapshot that was taken later.
    #[must_use]
    pub fn is_cut_back(&self) -> bool {
        self.base.revision() > self.revision
    }

    /// When a snapshot that is made of it counts as taken.
    #[must_use]
    pub fn taken_at(&self) -> TakenAt {
        TakenAt::Said(self.at.unwrap_or_else(|| self.base.time()))
    }

    /// Says that the cluster was set back, where it was: the newest moment may not be what somebody
    /// wants who has lost it.
    pub(crate) fn set_back_warning(&self) -> Option<Notice> {
        let lost = self.set_back?;
        Some(NoticeKind::RevisionWentBack.with(format!(
            "the cluster was rolled back from revision {}. To restore its state from before the \
             rollback, use `{}`",
            lost.revision,
            lost.name(self.history.cluster_id)
        )))
    }
}

/// The last change that is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastChange {
    /// The etcd cluster.
    pub cluster_id: ClusterId,
    /// Its revision.
    pub revision: Revision,
    /// When it was received.
    pub at: DateTime<Utc>,
}

impl LastChange {
    /// Whether somebody must still hear of this state, which was lost, of a cluster that has
    /// reached a revision since.
    #[must_use]
    pub fn is_told(&self, reached: Option<Revision>, now: DateTime<Utc>) -> bool {
        Some(self.revision) > reached || now - self.at < TOLD
    }

    /// The name of this moment, for whoever saves this etcd cluster now.
    #[must_use]
    pub fn name(&self, own: ClusterId) -> String {
        if self.cluster_id == own {
            MomentName::At(self.at).to_string()
        } else {
            format!("{}@{}", MomentName::Now, self.cluster_id)
        }
    }
}

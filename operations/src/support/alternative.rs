//! The other restorable data that a moving name, such as `now`, could have meant.

use etcdr_repository::Loss;
use etcdr_schemas::Revision;

/// A recovery point, under a name that always means the same data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedPoint {
    /// A snapshot ID, a revision of a timeline, or the name of an external file.
    pub name: String,
    /// The secondary repository that has the data, if the name alone does not find it.
    pub repository: Option<String>,
    /// The revision of the data.
    pub revision: Revision,
}

impl PinnedPoint {
    pub(crate) fn new(name: &impl ToString, revision: Revision) -> Self {
        Self { name: name.to_string(), repository: None, revision }
    }
}

/// Restorable data with writes that the chosen data lacks, or may lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alternative {
    /// The data.
    pub point: PinnedPoint,
    /// Its relation to the chosen data.
    pub kind: AlternativeKind,
}

/// The relation of an [`Alternative`] to the chosen data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AlternativeKind {
    /// It is the other side of the break that this text describes, and the alarm is active.
    Lost(String),
    /// It continues the chosen data.
    Newer,
    /// It continues the chosen data, but must first be uploaded from this host's spool.
    Spooled,
    /// The dates suggest one order and the revisions the other, and nothing proves either.
    Disputed,
}

impl From<&Loss> for Alternative {
    fn from(loss: &Loss) -> Self {
        Self {
            point: PinnedPoint::new(&loss.pinned_name(), loss.revision()),
            kind: AlternativeKind::Lost(loss.origin.to_string()),
        }
    }
}

//! The other restorable data that a moving name, such as `now`, could have meant.

use etcdr_repository::Loss;
use etcdr_schemas::{Message, Revision};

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
    /// Creates a point of the primary repository.
    pub fn new(name: &impl ToString, revision: Revision) -> Self {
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
    /// It is the other side of a break whose alarm is active.
    Lost {
        /// The description of the break.
        cause: String,
        /// The way to end the alarm, if it may never expire.
        acceptance: Option<Message>,
    },
    /// It continues the chosen data.
    Newer,
    /// It continues the chosen data, but must first be uploaded from this host's spool.
    Spooled,
    /// The dates suggest one order and the revisions the other, and nothing proves either.
    Disputed,
}

impl AlternativeKind {
    /// Returns the reason to offer such data.
    #[must_use]
    pub fn cause(&self) -> &str {
        match self {
            Self::Lost { cause, .. } => cause,
            Self::Newer => "the backups have newer data",
            Self::Spooled => "this host has changes that were not uploaded",
            Self::Disputed => "the dates and the revisions disagree about which backup is newer",
        }
    }

    /// Returns the words for such data in a list of choices.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Lost { .. } => "the data that the cluster has lost",
            Self::Newer => "the newer data",
            Self::Spooled => "the changes on this host",
            Self::Disputed => "the other backup",
        }
    }
}

impl From<&Loss> for Alternative {
    fn from(loss: &Loss) -> Self {
        Self {
            point: PinnedPoint::new(&loss.pinned_name(), loss.revision()),
            kind: AlternativeKind::Lost {
                cause: loss.origin.to_string(),
                acceptance: loss.acceptance_advice(),
            },
        }
    }
}

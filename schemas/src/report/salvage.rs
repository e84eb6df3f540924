//! The result of replaying a member's WAL, including the data that could not be recovered.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Named;
use crate::ids::{ClusterId, MemberId, RaftIndex, Term};
use crate::message::json::{Describe, NextFields};
use crate::notice::Unevaluated;
use crate::revision::Revision;
use crate::{Message, Notice, NoticeKind};

/// The result of replaying a WAL on a base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Salvage {
    /// The database that the replay starts from.
    pub base: SalvageBase,
    /// The consistent index of the base.
    pub base_index: RaftIndex,
    /// The revision of the base.
    pub base_revision: Revision,
    /// The index of the last entry that the result contains.
    pub last_index: RaftIndex,
    /// The revision of the result.
    pub revision: Revision,
    /// The number of replayed entries that the WAL does not record as committed.
    pub uncommitted_entries: u64,
    /// Why the replay stopped early; absent if it reached the end of an intact WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<ReplayStop>,
    /// Revisions that are known to have existed and are missing or incomplete in the result.
    pub lost_revisions: Vec<RevisionRange>,
    /// The bases that could not be used.
    pub rejected_bases: Vec<RejectedBase>,
}

/// A database that a WAL can be replayed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SalvageBase {
    /// `member/snap/db`, if it is intact.
    Database,
    /// `member/snap/db`, if only its stored freelist is corrupt.
    DatabaseWithoutFreelist,
    /// A `*.snap.db` file that the leader sent, if it is intact and matches the WAL.
    SnapDb,
    /// The tree of the previous bbolt transaction, if it is intact, has no revision gaps and
    /// matches the WAL.
    OlderMetaPage,
    /// An empty database, if the WAL starts at entry 1 and the cluster was never restored.
    Empty,
    /// With `--replay`: an unmodified snapshot, not a point in time, that matches the WAL.
    /// Otherwise the command exits with code 21.
    Snapshot,
    /// Every readable record of a corrupt database. No WAL is replayed on it.
    ReadableRecords,
}

/// A base that could not be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RejectedBase {
    /// The kind of base.
    pub base: SalvageBase,
    /// Why the base was rejected.
    pub reason: String,
}

/// Why a replay stopped before the end of the WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplayStop {
    /// The kind of problem.
    pub reason: StopReason,
    /// The problem and its location.
    pub message: String,
    /// The number of later entries that are known to exist. Corruption can hide more.
    pub entries_left: u64,
}

/// A kind of problem that stops a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StopReason {
    /// The WAL is missing or cannot be read.
    Unreadable,
    /// A record is corrupt.
    CorruptRecord,
    /// A record was only partly written.
    TornRecord,
    /// There is data after the apparent end of a segment.
    DataAfterEnd,
    /// Entries are missing.
    Gap,
    /// The WAL does not belong to the base.
    Mismatch,
    /// The effect of a request cannot be reproduced exactly.
    NotReproducible,
    /// A backup contradicts the uncommitted entries.
    Overwritten,
    /// The base is incomplete, so requests could have other effects than they had in etcd.
    IncompleteBase,
}

/// An inclusive range of revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevisionRange {
    /// The first revision.
    pub first: Revision,
    /// The last revision.
    pub last: Revision,
}

/// The owner and last position of a WAL. When comparing two members, the one with the higher last
/// term has the newer log; if the terms are equal, the higher last index wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WalPosition {
    /// The ID of the member that wrote the WAL.
    pub member_id: MemberId,
    /// The etcd cluster ID.
    pub cluster_id: ClusterId,
    /// The term of the last readable entry.
    pub last_term: Term,
    /// The index of the last readable entry.
    pub last_index: RaftIndex,
    /// The highest recorded commit index.
    pub commit: RaftIndex,
}

/// What can be recovered from a data directory, and how.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe(
    "next",
    "The command that recovers the most data, and what it would lose."
))]
pub struct SalvageAdvice {
    /// The position of the directory's WAL, if any of it is readable.
    pub wal: Option<WalPosition>,
    /// What can be recovered from the directory without a backup and without `--allow-data-loss`.
    pub salvage: Option<Salvage>,
    /// The command that recovers the most data, and what it would lose.
    #[serde(flatten, with = "NextFields")]
    pub next: Message,
}

/// A report, together with what its WAL replay assumed for lack of evidence.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WithAssumptions<T> {
    /// The report itself.
    #[serde(flatten)]
    pub report: T,
    /// The assumptions, one sentence each; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assumptions: Vec<String>,
    /// The data that could not be evaluated and may be newer than the source; absent if there is
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unevaluated: Vec<Unevaluated>,
}

impl<T> WithAssumptions<T> {
    /// Adds the assumptions and the unevaluated data among `notices` to a report.
    #[must_use]
    pub fn new(report: T, notices: &[Notice]) -> Self {
        let assumed = notices.iter().filter(|notice| notice.is(NoticeKind::SalvageAssumed));
        let assumptions = assumed.map(|notice| notice.text.to_string()).collect();
        Self { report, assumptions, unevaluated: Unevaluated::among(notices) }
    }
}

impl<T: Named> Named for WithAssumptions<T> {
    const THING: &'static str = T::THING;
}

//! Relates two states of a cluster's data, from the evidence that each of them offers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BreakKind, Fingerprint, LineageRecord, RecordRange};
use crate::ids::{ClusterId, RaftIndex, SnapshotId};
use crate::manifest::Manifest;
use crate::revision::Revision;
use crate::stream::TimelineCheck;

/// The smallest increase of the revision that counts as a revision bump if no bump record was seen.
const MIN_ASSUMED_BUMP: i64 = 100_000_000;

/// The last revision of the range that must differ for two states to count as unrelated.
const MAX_FIRST_RANGE_END: Revision = Revision(64);

/// The observations about one state of a cluster's data: a snapshot, an archived point, a data
/// directory or a live cluster. Anything that was not observed keeps its default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The etcd cluster ID.
    pub cluster_id: Option<ClusterId>,
    /// The revision.
    pub revision: Revision,
    /// The raft index of the last applied entry, or of any later entry.
    pub raft_index: Option<RaftIndex>,
    /// The revision of the last compaction, whether or not it has finished.
    pub compact_revision: Option<Revision>,
    /// The summary of the records. Only ranges that both states have measured are compared.
    pub fingerprint: Fingerprint,
    /// Whether the state is known to include everything that was acknowledged when the state that
    /// it is compared with was read, as a linearizable read that began later does. Otherwise, lower
    /// counters prove nothing, because the member may lag.
    pub is_current: bool,
    /// For a snapshot in a repository, its ID and its lineage record without the fingerprint.
    pub snapshot: Option<(SnapshotId, Option<LineageRecord>)>,
    /// For a snapshot in a repository, its recorded comparisons with timelines.
    pub timeline_checks: Vec<TimelineCheck>,
    /// For a snapshot in a repository, a checksum of each member's first peer URL, in ascending
    /// order.
    pub hosts: Vec<u32>,
    /// For a re-encrypted copy of a snapshot, the ID of the original.
    pub replaces: Option<SnapshotId>,
}

impl State {
    /// Creates a state of which only the counters are known.
    #[must_use]
    pub fn new(
        cluster_id: Option<ClusterId>,
        revision: Revision,
        raft_index: Option<RaftIndex>,
    ) -> Self {
        Self { cluster_id, revision, raft_index, ..Self::default() }
    }

    /// Returns what a manifest records about its snapshot.
    #[must_use]
    pub fn from_manifest(manifest: &Manifest) -> Self {
        let urls = manifest.members.iter().filter_map(|member| member.peer_urls.first());
        let mut hosts: Vec<_> = urls.map(|url| crc32c::crc32c(url.as_bytes())).collect();
        hosts.sort_unstable();

        let mut record = manifest.lineage();
        let fingerprint = record.as_mut().map(|record| std::mem::take(&mut record.fingerprint));
        Self {
            compact_revision: manifest.compact_revision,
            fingerprint: fingerprint.unwrap_or_default(),
            snapshot: Some((manifest.id, record)),
            timeline_checks: manifest.timeline_checks(),
            hosts,
            replaces: manifest.replaces,
            ..Self::new(manifest.cluster_id, manifest.revision, manifest.raft_index)
        }
    }

    /// Returns the state with [`State::is_current`] set.
    #[must_use]
    pub fn current(self) -> Self {
        Self { is_current: true, ..self }
    }

    /// Returns the lineage record of a snapshot.
    #[must_use]
    pub fn record(&self) -> Option<&LineageRecord> {
        self.snapshot.as_ref()?.1.as_ref()
    }

    /// Returns `true` if both states have a cluster ID and the IDs differ.
    #[must_use]
    pub fn is_other_cluster(&self, other: &Self) -> bool {
        self.cluster_id.zip(other.cluster_id).is_some_and(|(own, other)| own != other)
    }

    /// Returns the number of revisions that were written since `earlier`, or `None` if a break lies
    /// in between. Use this instead of subtracting revisions: a raised revision is not a write.
    #[must_use]
    pub fn revisions_since(&self, earlier: &Self) -> Option<u64> {
        let difference = self.revision.0.saturating_sub(earlier.revision.0);
        (!relate(earlier, self).is_break()).then(|| u64::try_from(difference).unwrap_or(0))
    }

    /// Returns `true` if the raft log is long enough to have produced every revision, which rules
    /// out a recent restore from a snapshot.
    fn can_have_started_empty(&self) -> bool {
        let writes = u64::try_from(self.revision.0.saturating_sub(1)).unwrap_or(0);
        writes == 0 || self.raft_index.is_some_and(|index| index.0 >= writes)
    }

    /// Returns `true` if compaction may have removed records in `range` that `other` still has.
    /// Each member compacts on its own, some time after the request.
    fn may_lack_records(&self, range: &RecordRange, other: &Self) -> bool {
        self.compact_revision >= Some(range.first)
            && other.fingerprint.finished_compaction < self.compact_revision
    }
}

/// The relation of a state to an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Relation {
    /// The later state includes the whole history of the earlier one.
    Continues,
    /// A break lies between the states. They may share some of their history.
    Diverged,
    /// A break lies between the states, and the later one started without data.
    Unrelated,
    /// Nothing proves either a break or its absence.
    Unknown,
}

impl Relation {
    /// Returns `true` if the states are proved to belong to different lineages.
    #[must_use]
    pub const fn is_break(self) -> bool {
        matches!(self, Self::Diverged | Self::Unrelated)
    }
}

/// The observation that a [`RelationVerdict`] rests on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// There is no evidence.
    None,
    /// MVCC records at revisions that both states have passed match or differ.
    Records,
    /// The UID of the `kube-system` namespace differs.
    KubernetesUid,
    /// A restore raised the revision.
    RevisionBump,
    /// The revision decreased.
    RevisionDecreased,
    /// The raft index decreased, or grew by less than the revision.
    RaftLog,
    /// The etcd cluster ID differs.
    ClusterId,
}

/// The relation between two states, with its evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RelationVerdict {
    /// The relation of the later state to the earlier one.
    pub relation: Relation,
    /// The observation that the relation rests on.
    pub evidence: Evidence,
    /// A revision up to which both states are known to have the same records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_until: Option<Revision>,
}

impl RelationVerdict {
    /// Returns `true` if the states are proved to belong to different lineages.
    #[must_use]
    pub const fn is_break(&self) -> bool {
        self.relation.is_break()
    }

    /// Classifies the break between the states that were related, if there is one.
    #[must_use]
    pub fn break_kind(&self, earlier: &State, later: &State) -> Option<BreakKind> {
        let is_new_cluster = later.is_other_cluster(earlier);
        let lacks_nothing = self.shared_until >= Some(earlier.revision);
        Some(match (self.relation, self.evidence) {
            (Relation::Continues | Relation::Unknown, _) => return None,
            (Relation::Unrelated, _) => BreakKind::Reset,
            (_, Evidence::RevisionBump) if is_new_cluster || lacks_nothing => BreakKind::Restore,
            // Another Kubernetes cluster counts as related only if its revision was raised.
            (_, Evidence::KubernetesUid) if is_new_cluster => BreakKind::Restore,
            (_, Evidence::RaftLog) if lacks_nothing => BreakKind::Restore,
            _ if is_new_cluster && later.revision >= earlier.revision => BreakKind::Replacement,
            _ => BreakKind::Rollback,
        })
    }
}

/// Determines whether `later` continues `earlier`.
///
/// A break is symmetric, so it is found even if the states are passed in the wrong order. Only
/// [`Relation::Continues`] depends on the order: if `later` merely lags, the result is
/// [`Relation::Unknown`], and the call with the states exchanged can prove it.
#[must_use]
pub fn relate(earlier: &State, later: &State) -> RelationVerdict {
    if let Some(verdict) = recorded_verdict(earlier, later) {
        return verdict;
    }

    let records = compare_records(earlier, later);
    let is_complete = earlier.revision <= Revision::FIRST
        || !records.has_conflict && records.shared_until >= Some(earlier.revision);
    let uids = earlier.fingerprint.kube_system.as_ref().zip(later.fingerprint.kube_system.as_ref());
    let is_bumped = is_bumped_after(earlier, later) || is_bumped_after(later, earlier);
    let went_back = later.is_current && later.revision < earlier.revision;
    let has_conflict = records.has_conflict
        || records.has_difference
            && !is_complete
            && (lacks_compaction_of(later, earlier) || lacks_compaction_of(earlier, later));

    let observations = [
        (uids.is_some_and(|(earlier, later)| earlier != later), Evidence::KubernetesUid),
        (is_bumped && !went_back, Evidence::RevisionBump),
        (went_back, Evidence::RevisionDecreased),
        (has_conflict, Evidence::Records),
        (has_other_raft_log(earlier, later, is_complete), Evidence::RaftLog),
        (later.is_other_cluster(earlier), Evidence::ClusterId),
    ];
    let found = observations.into_iter().find_map(|(seen, evidence)| seen.then_some(evidence));

    let (relation, evidence) = match found {
        Some(evidence) if started_empty(earlier, later, &records, evidence) => {
            (Relation::Unrelated, evidence)
        }
        Some(evidence) => (Relation::Diverged, evidence),
        None if is_complete => (Relation::Continues, Evidence::Records),
        None => (Relation::Unknown, Evidence::None),
    };
    let shared_until = if is_complete { Some(earlier.revision) } else { records.shared_until };
    let shared_until = shared_until.filter(|_| relation != Relation::Unrelated);
    RelationVerdict { relation, evidence, shared_until }
}

/// Returns the verdict that the saves stored for these two snapshots or their lineages. A save saw
/// the records, which the manifests only summarize.
fn recorded_verdict(earlier: &State, later: &State) -> Option<RelationVerdict> {
    let stored_in = |state: &State, other: &State| {
        let (other_id, other_record) = other.snapshot.as_ref()?;
        let record = state.record()?;
        if let Some(check) = record.checks.iter().find(|check| check.snapshot == *other_id) {
            return Some(check.verdict);
        }

        if other_record.as_ref().is_some_and(|other| other.id == record.id) {
            let (relation, evidence) = (Relation::Unknown, Evidence::None);
            return Some(RelationVerdict { relation, evidence, shared_until: None });
        }

        let origin = record.origin?;
        let is_parent = origin.previous == *other_id
            || other_record.as_ref().is_some_and(|other| Some(other.id) == origin.parent);
        let is_reset = origin.kind == BreakKind::Reset;
        is_parent.then_some(RelationVerdict {
            relation: if is_reset { Relation::Unrelated } else { Relation::Diverged },
            evidence: origin.evidence,
            shared_until: origin.shared_until,
        })
    };
    stored_in(later, earlier)
        .or_else(|| stored_in(earlier, later).filter(RelationVerdict::is_break))
}

/// Returns `true` if a restore raised the revision of `later` above that of `earlier`.
fn is_bumped_after(earlier: &State, later: &State) -> bool {
    let increase = later.revision.0.saturating_sub(earlier.revision.0);
    later.fingerprint.last_bump > Some(earlier.revision)
        || increase >= MIN_ASSUMED_BUMP && can_follow_in_log(earlier, later) != Some(true)
}

/// Returns `true` if `state` has more writes than `other`, but not its compaction. Members apply
/// both in the same order, so that compaction cannot explain why their records differ.
fn lacks_compaction_of(state: &State, other: &State) -> bool {
    state.revision > other.revision && state.compact_revision < other.compact_revision
}

/// Returns `true` if no single raft log can contain both states. `is_complete` means that `later`
/// has all records of `earlier`.
fn has_other_raft_log(earlier: &State, later: &State, is_complete: bool) -> bool {
    let is_impossible = can_follow_in_log(earlier, later) == Some(false)
        && (later.is_current || can_follow_in_log(later, earlier) == Some(false));

    // The index can fall slightly short although no write is missing. `--force-new-cluster` drops
    // the entries that the survivor had not received, and etcd 3.4 stores the index of entries
    // without a write only now and then. A restore, in contrast, starts the log again.
    let may_fall_short = is_complete
        || later.revision == earlier.revision && later.compact_revision > earlier.compact_revision;
    let index = |state: &State| i128::from(state.raft_index.unwrap_or_default().0);
    let writes = i128::from(later.revision.0) - i128::from(earlier.revision.0);
    let has_restarted =
        earlier.revision > Revision::FIRST && index(later) - writes < index(earlier) / 2;
    is_impossible && (has_restarted || !may_fall_short)
}

/// Returns whether one raft log can lead from `earlier` to `later`, given that each revision needs
/// at least one entry. Returns `None` if an index is unknown.
fn can_follow_in_log(earlier: &State, later: &State) -> Option<bool> {
    let entries = i128::from(later.raft_index?.0) - i128::from(earlier.raft_index?.0);
    let revisions = i128::from(later.revision.0) - i128::from(earlier.revision.0);
    Some((0..=entries).contains(&revisions))
}

/// Returns `true` if the break between the states is a start without data.
fn started_empty(
    earlier: &State,
    later: &State,
    records: &RecordComparison,
    evidence: Evidence,
) -> bool {
    if evidence == Evidence::KubernetesUid {
        // A restore can bring back another Kubernetes cluster.
        return !is_bumped_after(earlier, later);
    }

    // A reverted disk also has a complete raft log, but keeps its cluster ID and its first records.
    let is_behind = later.revision < earlier.revision;
    let is_new_from_the_start = records.first_records_differ
        || is_behind && (later.revision <= Revision::FIRST || later.is_other_cluster(earlier));
    is_new_from_the_start && records.shared_until.is_none() && later.can_have_started_empty()
}

/// The result of comparing the ranges that two states have both measured.
#[derive(Debug, Default)]
struct RecordComparison {
    /// Whether a range differs. Both states have then been read, with their compact revisions.
    has_difference: bool,
    /// Whether a range differs in a way that compaction cannot explain.
    has_conflict: bool,
    /// Whether the range with the first writes of the cluster is one of those.
    first_records_differ: bool,
    /// The end of the last matching range before the first conflict.
    shared_until: Option<Revision>,
}

/// Compares the records at revisions that both states have passed. MVCC records never change, and
/// only compaction removes them.
fn compare_records(earlier: &State, later: &State) -> RecordComparison {
    let mut ranges: Vec<_> = earlier.fingerprint.ranges.iter().collect();
    ranges.retain(|range| range.last <= earlier.revision.min(later.revision));
    ranges.sort_unstable_by_key(|range| range.last);

    let mut comparison = RecordComparison::default();
    for range in ranges {
        let mut measured = later.fingerprint.ranges.iter();
        let Some(other) = measured.find(|other| other.is_comparable_with(range)) else { continue };
        if other == range {
            comparison.shared_until =
                comparison.shared_until.max((range.records > 0).then_some(range.last));
            continue;
        }

        comparison.has_difference = true;
        let earlier_may_lack = earlier.may_lack_records(range, later);
        let later_may_lack = later.may_lack_records(range, earlier);
        let is_explained = match other.records.cmp(&range.records) {
            std::cmp::Ordering::Less => later_may_lack,
            std::cmp::Ordering::Equal => earlier_may_lack && later_may_lack,
            std::cmp::Ordering::Greater => earlier_may_lack,
        };
        if !is_explained {
            comparison.has_conflict = true;
            comparison.first_records_differ = range.first <= Revision::FIRST
                && range.last <= MAX_FIRST_RANGE_END
                && range.last < earlier.revision;
            break;
        }
    }
    comparison
}

#[cfg(test)]
mod tests;

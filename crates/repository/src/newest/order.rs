//! Orders snapshots by their data, and by their dates only where the data does not decide.
//!
//! A date says when a file was written, by some host's clock. It does not say how recent the data
//! is: a member that was cut off saves old data, a copy gets a new date, and a clock can be wrong.
//! Within one etcd cluster, the order by date is therefore corrected in two ways:
//!
//! - The snapshots of one lineage are ordered by revision.
//! - An imported or suspect snapshot, which belongs to no lineage, never outranks the higher
//!   revisions just before it. That is a guess, because the cluster may have been rolled back, so
//!   [`disputes`] reports it.
//!
//! Only dates order different lineages, and the loss alarm reports a decrease between them.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use etcdr_schemas::ClusterId;
use etcdr_schemas::lineage::{LineageId, LineageRecord};

use super::{Candidate, VerificationStatus};

/// The place of a snapshot among the saves of one lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LineagePlace {
    /// The name of the lineage.
    pub id: LineageId,
    /// The number of earlier saves that this one knew of. Concurrent saves share a number.
    pub number: u64,
}

impl From<&LineageRecord> for LineagePlace {
    fn from(record: &LineageRecord) -> Self {
        Self { id: record.id, number: record.number }
    }
}

impl Candidate {
    /// Returns `true` if the records show that this snapshot has more of the same history.
    #[must_use]
    pub fn is_proved_newer_than(&self, other: &Self) -> bool {
        let (Some(own_place), Some(other_place)) = (self.lineage, other.lineage) else {
            return false;
        };
        own_place.id == other_place.id
            && own_place.number >= other_place.number
            && self.id.revision() > other.id.revision()
    }

    /// Returns `true` if the data may have been out of date when the snapshot got its date.
    fn may_be_stale(&self) -> bool {
        // A snapshot without a cluster ID has an unusable manifest, which shows nothing.
        let is_suspect = self.cluster_id.is_some() && !self.proof.is_healthy();
        self.lineage.is_none() && (self.imported || is_suspect)
    }
}

/// Compares the dates of two snapshots. The later one is greater.
#[must_use]
pub fn compare_dates(a: &Candidate, b: &Candidate) -> Ordering {
    (a.taken.sort_key(), a.id).cmp(&(b.taken.sort_key(), b.id))
}

/// Sorts snapshots by date alone, latest first.
pub fn sort_by_date(snapshots: &mut [Candidate]) {
    snapshots.sort_unstable_by(|a, b| compare_dates(b, a));
}

/// Sorts snapshots from the newest data to the oldest.
pub fn sort(snapshots: &mut [Candidate]) {
    sort_by_date(snapshots);

    let mut clusters: BTreeMap<Option<ClusterId>, Vec<usize>> = BTreeMap::new();
    let mut lineages: BTreeMap<LineageId, Vec<usize>> = BTreeMap::new();
    for (position, snapshot) in snapshots.iter().enumerate() {
        clusters.entry(snapshot.cluster_id).or_default().push(position);
        if let Some(place) = snapshot.lineage {
            lineages.entry(place.id).or_default().push(position);
        }
    }

    for positions in lineages.values() {
        rearrange(snapshots, positions, sort_by_revision);
    }
    for positions in clusters.values() {
        rearrange(snapshots, positions, move_stale_behind_higher_revisions);
    }
}

/// Changes the order of the snapshots at `positions`, and leaves the others where they are.
fn rearrange(snapshots: &mut [Candidate], positions: &[usize], arrange: fn(&mut [Candidate])) {
    let mut group: Vec<_> =
        positions.iter().filter_map(|position| snapshots.get(*position)).copied().collect();
    arrange(&mut group);

    for (position, snapshot) in positions.iter().zip(group) {
        if let Some(slot) = snapshots.get_mut(*position) {
            *slot = snapshot;
        }
    }
}

/// The sort is stable, so dates break ties.
fn sort_by_revision(snapshots: &mut [Candidate]) {
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.id.revision()));
}

fn move_stale_behind_higher_revisions(snapshots: &mut [Candidate]) {
    for start in (0..snapshots.len()).rev() {
        let Some([snapshot, older @ ..]) = snapshots.get(start..) else { continue };
        if !snapshot.may_be_stale() {
            continue;
        }

        let revision = snapshot.id.revision();
        let higher = older.iter().take_while(|other| other.id.revision() > revision).count();
        if let Some(passed) = snapshots.get_mut(start..=start + higher) {
            passed.rotate_left(1);
        }
    }
}

/// Returns `true` if the dates and the revisions of two snapshots suggest different orders, and
/// nothing shows which is right. Either snapshot may then have writes that the other lacks.
#[must_use]
pub fn disputes(a: &Candidate, b: &Candidate) -> bool {
    let (earlier, later) = if compare_dates(a, b).is_le() { (a, b) } else { (b, a) };
    if earlier.cluster_id != later.cluster_id || earlier.id.revision() <= later.id.revision() {
        return false;
    }
    if a.proof == VerificationStatus::Damaged || b.proof == VerificationStatus::Damaged {
        return false;
    }

    match (earlier.lineage, later.lineage) {
        (Some(one), Some(other)) => one.id == other.id && !earlier.is_proved_newer_than(later),
        _ => earlier.may_be_stale() || later.may_be_stale(),
    }
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::{Revision, SnapshotId};

    use super::*;
    use crate::newest::{SnapshotTime, protected, restorable};

    /// Parses snapshots in the order of their dates. `a2:30` is the save number 2 of lineage `a`,
    /// at revision 30. Without a number, `s` is suspect, `i` imported, `o` from a version that
    /// recorded no lineage, `f` a save of `a` that is dated in the future, and `x` of another etcd
    /// cluster.
    fn parse(pattern: &str) -> Vec<Candidate> {
        let time = |minute: i64| DateTime::from_timestamp(1_795_000_000 + 60 * minute, 0).unwrap();
        let mut snapshots = Vec::new();
        for (minute, word) in (0..).zip(pattern.split(' ')) {
            let (label, revision) = word.split_once(':').unwrap();
            let (kind, number) = label.split_at(1);
            let name = |nonce| LineageId::starting_at(SnapshotId::new(time(0), Revision(1), nonce));
            snapshots.push(Candidate {
                id: SnapshotId::new(time(minute), Revision(revision.parse().unwrap()), 0),
                taken: match kind {
                    "f" => SnapshotTime::Ahead { stored_at: None },
                    _ => SnapshotTime::At(time(minute)),
                },
                cluster_id: Some(ClusterId(if kind == "x" { 2 } else { 1 })),
                imported: kind == "i",
                stored_size: 1,
                proof: match kind {
                    "s" => VerificationStatus::Suspect,
                    _ => VerificationStatus::ReadBack,
                },
                lineage: number
                    .parse()
                    .ok()
                    .map(|number| LineagePlace { id: name(u32::from(kind == "b")), number }),
            });
        }
        snapshots
    }

    #[test]
    fn data_orders_snapshots_and_an_unproved_order_is_disputed() {
        // The snapshots, their revisions from newest to oldest, and those that dispute the newest.
        let cases: [(&str, &[i64], &[i64]); 14] = [
            ("a0:5 a1:9", &[9, 5], &[]),
            ("a1:9 a0:5", &[9, 5], &[]),
            ("a0:5 f1:9", &[9, 5], &[]),
            ("a0:5 b0:3", &[3, 5], &[]),
            ("b1:4 a0:9 b0:3", &[4, 9, 3], &[]),
            ("o:9 o:5", &[5, 9], &[]),
            ("a0:9 a1:5", &[9, 5], &[5]),
            ("a0:108 s:2", &[108, 2], &[2]),
            ("a0:108 s:2 s:3", &[108, 3, 2], &[3, 2]),
            ("a0:108 s:2 a1:109", &[109, 108, 2], &[]),
            ("a0:1 a1:22 i:2", &[22, 2, 1], &[2]),
            ("a0:5 s:9 a1:7", &[7, 9, 5], &[9]),
            ("a0:100 b0:50 i:70", &[70, 50, 100], &[100]),
            ("a0:22 x:30 i:2", &[22, 30, 2], &[2]),
        ];
        for (pattern, expected_order, expected_disputes) in cases {
            let mut snapshots = parse(pattern);
            sort(&mut snapshots);
            let order: Vec<_> = snapshots.iter().map(|other| other.id.revision().0).collect();
            assert_eq!(order, expected_order, "{pattern}");

            let disputing = snapshots.iter().filter(|other| disputes(&snapshots[0], other));
            let revisions: Vec<_> = disputing.map(|other| other.id.revision().0).collect();
            assert_eq!(revisions, expected_disputes, "{pattern}");
        }
    }

    #[test]
    fn both_sides_of_a_dispute_are_protected() {
        let cases: [(&str, &[i64]); 4] = [
            ("a0:1 a1:22 i:2", &[2, 22]),
            ("a0:108 s:2 s:3", &[3, 108]),
            ("a0:1 i:90 i:80 a1:7", &[7, 80, 90]),
            ("a0:108 s:2 a1:109", &[109]),
        ];
        for (pattern, expected) in cases {
            let kept = protected(&parse(pattern));
            let mut revisions: Vec<_> = kept.iter().map(|(id, _)| id.revision().0).collect();
            revisions.sort_unstable();
            revisions.dedup();
            assert_eq!(revisions, expected, "{pattern}");
        }
    }

    #[test]
    fn newest_data_is_as_recent_as_the_snapshots_that_it_continues() {
        for (pattern, newest, dated) in
            [("a1:9 a0:5", 0, 1), ("a0:5 f1:9", 1, 0), ("a0:9 i:5", 0, 0)]
        {
            let snapshots = parse(pattern);
            let found = restorable(&snapshots, Some(ClusterId(1))).unwrap();
            assert_eq!(found.id, snapshots[newest].id, "{pattern}");
            assert_eq!(found.taken, snapshots[dated].taken, "{pattern}");
        }
    }
}

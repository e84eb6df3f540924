//! Determines the order, health and age of snapshots.
//!
//! These functions are pure. Name resolution, the agent, its status page and metrics, retention and
//! audits all use them, so that they agree with each other.
//!
//! `order` decides which snapshot has the newest data. Where dates decide, a snapshot that is dated
//! in the future, or was imported without a time, ranks below all others: its age is unknown.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::{ClusterId, ClusterName, SnapshotId};

mod order;

pub use order::{LineagePlace, compare_dates, disputes, sort, sort_by_date};

/// The tolerated clock skew between hosts. A time up to this far in the future is treated as now.
pub const SKEW: Duration = Duration::minutes(5);

/// The tolerated clock skew between a host and the storage backend.
///
/// A snapshot that is dated more than this long after it was stored was taken with a wrong clock,
/// even if its date has since passed.
pub const STORE_SKEW: Duration = Duration::hours(1);

/// The number of recent manifests that are read to find the etcd clusters that share a cluster
/// name. Older manifests are ignored, because reading them all would slow down every save.
pub const WINDOW: usize = 32;

/// The time at which a snapshot was taken, if it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotTime {
    /// The snapshot was taken at this time.
    At(DateTime<Utc>),
    /// The snapshot is dated in the future because a clock was wrong, so its real time is unknown.
    Ahead {
        /// The time at which the snapshot was stored, if known. The snapshot was taken before then.
        stored_at: Option<DateTime<Utc>>,
    },
    /// The snapshot was imported from a file without a time.
    Unknown,
}

impl SnapshotTime {
    /// Determines when a non-imported snapshot was taken from its ID. `stored_at` is the time at
    /// which its manifest was written, according to the storage backend's clock.
    #[must_use]
    pub fn saved(id: &SnapshotId, stored_at: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        let add_skew = |time: DateTime<Utc>, skew| time.checked_add_signed(skew).unwrap_or(time);
        let is_ahead = id.time() > add_skew(now, SKEW)
            || stored_at.is_some_and(|stored_at| id.time() > add_skew(stored_at, STORE_SKEW));
        if is_ahead { Self::Ahead { stored_at } } else { Self::At(id.time().min(now)) }
    }

    /// Determines when an imported snapshot was taken from the `taken_at` field of its manifest.
    #[must_use]
    pub fn imported(taken_at: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        let limit = now.checked_add_signed(SKEW).unwrap_or(now);
        match taken_at {
            None => Self::Unknown,
            Some(time) if time > limit => Self::Ahead { stored_at: None },
            Some(time) => Self::At(time.min(now)),
        }
    }

    /// Determines when a snapshot was taken from its manifest.
    #[must_use]
    pub fn from_manifest(
        manifest: &Manifest,
        stored_at: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Self {
        match manifest.kind {
            ImageKind::Full => Self::saved(&manifest.id, stored_at, now),
            ImageKind::Imported => Self::imported(manifest.taken_at, now),
        }
    }

    /// Returns the time at which the snapshot was taken, or `None` if it is unknown.
    #[must_use]
    pub const fn time(self) -> Option<DateTime<Utc>> {
        match self {
            Self::At(time) => Some(time),
            Self::Ahead { .. } | Self::Unknown => None,
        }
    }

    /// Returns the time by which to order the snapshot among others. For a snapshot that is dated
    /// in the future, this is the time at which it was stored.
    pub(crate) const fn ordering_time(self) -> Option<DateTime<Utc>> {
        match self {
            Self::At(time) => Some(time),
            Self::Ahead { stored_at } => stored_at,
            Self::Unknown => None,
        }
    }

    /// Returns the snapshot's age, or `None` if its time is unknown. The age is never negative.
    #[must_use]
    pub fn age(self, now: DateTime<Utc>) -> Option<Duration> {
        self.time().map(|time| (now - time).max(Duration::zero()))
    }

    /// Returns a sort key that is greater for newer snapshots.
    const fn sort_key(self) -> (u8, Option<DateTime<Utc>>) {
        match self {
            Self::At(time) => (2, Some(time)),
            Self::Ahead { stored_at } => (1, stored_at),
            Self::Unknown => (0, None),
        }
    }
}

/// The verification status of a snapshot, ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum VerificationStatus {
    /// The most recent audit of the snapshot found corruption.
    Damaged,
    /// The manifest lists reasons why the snapshot may be outdated or inconsistent.
    Suspect,
    /// The snapshot was read back when it was saved, which equals verification level `object`.
    ReadBack,
    /// The snapshot passed an audit at level `object` or higher.
    Audited,
}

impl VerificationStatus {
    /// Returns `true` if the snapshot is healthy, meaning neither corrupt nor suspect.
    #[must_use]
    pub const fn is_healthy(self) -> bool {
        matches!(self, Self::ReadBack | Self::Audited)
    }
}

/// A summary of a snapshot, with the facts needed to select it for a restore or for retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The time at which the snapshot was taken.
    pub taken: SnapshotTime,
    /// The ID of the etcd cluster that the snapshot came from, if known.
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot was imported from a file.
    pub imported: bool,
    /// The stored size of the snapshot data, in bytes.
    pub stored_size: u64,
    /// The verification status of the snapshot.
    pub proof: VerificationStatus,
    /// The lineage that the save recorded, if any.
    pub lineage: Option<LineagePlace>,
}

impl Candidate {
    /// Summarizes a manifest. `stored_at` is the time at which the manifest was written, according
    /// to the storage backend's clock.
    #[must_use]
    pub fn from_manifest(
        manifest: &Manifest,
        stored_at: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Self {
        let is_healthy = manifest.suspect.is_empty();
        Self {
            id: manifest.id,
            taken: SnapshotTime::from_manifest(manifest, stored_at, now),
            cluster_id: manifest.cluster_id,
            imported: manifest.kind == ImageKind::Imported,
            stored_size: manifest.image.stored_size,
            proof: if is_healthy {
                VerificationStatus::ReadBack
            } else {
                VerificationStatus::Suspect
            },
            lineage: manifest.lineage().as_ref().map(LineagePlace::from),
        }
    }
}

/// Returns the first [`WINDOW`] snapshots of a list that is sorted newest first.
#[must_use]
pub fn window(sorted: &[Candidate]) -> &[Candidate] {
    sorted.get(..WINDOW).unwrap_or(sorted)
}

/// Returns the snapshot with the newest data among those that satisfy `predicate`. `snapshots` may
/// be in any order.
#[must_use]
pub fn newest(
    snapshots: &[Candidate],
    predicate: impl Fn(&Candidate) -> bool,
) -> Option<Candidate> {
    let mut matching: Vec<_> = snapshots.iter().copied().filter(predicate).collect();
    sort(&mut matching);
    matching.first().copied()
}

/// Returns the snapshot with the latest date among those that satisfy `predicate`.
#[must_use]
pub fn last_dated(
    snapshots: &[Candidate],
    predicate: impl Fn(&Candidate) -> bool,
) -> Option<&Candidate> {
    snapshots.iter().filter(|snapshot| predicate(snapshot)).max_by(|a, b| compare_dates(a, b))
}

/// Returns the newest healthy snapshot of an etcd cluster, which is the one that a restore should
/// use. If a wrong clock dated it, it takes the time of the last snapshot that it continues.
#[must_use]
pub fn restorable(snapshots: &[Candidate], cluster_id: Option<ClusterId>) -> Option<Candidate> {
    let best =
        newest(snapshots, |other| other.cluster_id == cluster_id && other.proof.is_healthy())?;
    let last =
        last_dated(snapshots, |other| other.id == best.id || best.is_proved_newer_than(other))?;
    Some(Candidate { taken: last.taken, ..best })
}

/// Returns the snapshots that retention must keep because a restore would use them, with reasons.
///
/// For each etcd cluster, these are the newest healthy snapshot, the newest one that passed an
/// audit, and those that [dispute](disputes) the first. If no snapshot is healthy, the newest one
/// that is not known to be corrupt is protected instead, or failing that, the newest of all.
#[must_use]
pub fn protected(snapshots: &[Candidate]) -> Vec<(SnapshotId, &'static str)> {
    let mut sorted = snapshots.to_vec();
    sort(&mut sorted);

    let mut clusters: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for snapshot in sorted {
        clusters.entry(snapshot.cluster_id).or_default().push(snapshot);
    }
    clusters.values().flat_map(|own| protected_in_cluster(own)).collect()
}

/// `sorted` has the snapshots of one etcd cluster, newest first.
fn protected_in_cluster(sorted: &[Candidate]) -> Vec<(SnapshotId, &'static str)> {
    let mut protected = Vec::new();
    if let Some(audited) = sorted.iter().find(|other| other.proof == VerificationStatus::Audited) {
        protected.push((audited.id, "newest snapshot that passed an audit"));
    }

    let healthy = sorted.iter().find(|other| other.proof.is_healthy());
    let intact = sorted.iter().find(|other| other.proof != VerificationStatus::Damaged);
    let Some(best) = healthy.or(intact).or(sorted.first()) else { return protected };
    let reason = match healthy {
        Some(_) => "newest healthy snapshot",
        None => "newest snapshot (none is known to be good)",
    };
    protected.push((best.id, reason));

    // A member that stays cut off disputes it in every run, so only the extremes are kept.
    let rivals: Vec<_> = sorted.iter().copied().filter(|other| disputes(best, other)).collect();
    let highest = rivals.iter().max_by_key(|rival| (rival.id.revision(), rival.id));
    for rival in highest.into_iter().chain(last_dated(&rivals, |_| true)) {
        protected.push((rival.id, "its date and revision disagree with the newest snapshot's"));
    }
    protected
}

// Detection of several etcd clusters under one cluster name.
//
// A restored cluster has a new ID, and all its snapshots come after those of the old cluster. Two
// IDs that alternate indicate two live clusters, whose snapshots must not be confused.

/// A cluster name in the repository, together with the etcd cluster that is backed up under it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lineage {
    /// The cluster name under which the backups are stored.
    pub name: ClusterName,
    /// The cluster ID assigned by etcd, or `None` if it is not known yet.
    pub cluster_id: Option<ClusterId>,
}

/// The etcd clusters that appear in the recent snapshots under one cluster name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clusters {
    /// The etcd cluster of the newest snapshot.
    pub current: Option<ClusterId>,
    /// The etcd clusters whose snapshots alternate. The set is empty or has at least two members.
    pub interleaved: BTreeSet<ClusterId>,
}

/// The relation of a new snapshot's etcd cluster to the existing snapshots under its cluster name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Succession {
    /// The snapshot is the first one, or comes from the same etcd cluster as the previous one.
    Same,
    /// The snapshot comes from an etcd cluster that is new under this cluster name.
    Switched {
        /// The etcd cluster of the previous snapshot.
        from: ClusterId,
    },
    /// Other live etcd clusters also save snapshots under this cluster name.
    Interleaved {
        /// All etcd clusters whose snapshots alternate.
        clusters: BTreeSet<ClusterId>,
    },
}

impl Clusters {
    /// Finds the etcd clusters in the given recent snapshots, which may be in any order, by their
    /// IDs alone. `Lineages::clusters` also uses the evidence in the manifests.
    #[must_use]
    pub fn from_snapshots(snapshots: &[Candidate]) -> Self {
        let ids: Vec<_> = recent_snapshots(snapshots).into_iter().map(|(_, id)| id).collect();
        Self { current: current_cluster_id(snapshots), interleaved: find_alternating(&ids) }
    }

    /// Returns the interleaved etcd clusters if they make a name such as `latest` ambiguous.
    #[must_use]
    pub fn ambiguous(&self) -> Option<&BTreeSet<ClusterId>> {
        let current = self.current.as_ref()?;
        self.interleaved.contains(current).then_some(&self.interleaved)
    }
}

/// Determines how a new snapshot of `cluster_id` relates to the existing `snapshots`, which may be
/// in any order and must not include the new one.
#[must_use]
pub fn succession(snapshots: &[Candidate], cluster_id: Option<ClusterId>) -> Succession {
    // The new snapshot is the most recent, regardless of the dates on the existing ones.
    let earlier = recent_snapshots(snapshots).into_iter().map(|(_, id)| id);
    let ids: Vec<_> = cluster_id.into_iter().chain(earlier).collect();
    let clusters = find_alternating(&ids);
    match (cluster_id, ids.get(1)) {
        (Some(id), _) if clusters.contains(&id) => Succession::Interleaved { clusters },
        (Some(id), Some(from)) if *from != id => Succession::Switched { from: *from },
        _ => Succession::Same,
    }
}

/// Returns the etcd cluster of the newest snapshot. Imported snapshots do not show which cluster is
/// live, so they are used only as a fallback.
pub(crate) fn current_cluster_id(snapshots: &[Candidate]) -> Option<ClusterId> {
    let has_cluster_id = |snapshot: &Candidate| snapshot.cluster_id.is_some();
    let not_imported =
        last_dated(snapshots, |snapshot| !snapshot.imported && has_cluster_id(snapshot));
    not_imported.or_else(|| last_dated(snapshots, has_cluster_id))?.cluster_id
}

/// Returns the newest [`WINDOW`] non-imported snapshots and their etcd clusters, newest first.
pub(crate) fn recent_snapshots(snapshots: &[Candidate]) -> Vec<(SnapshotId, ClusterId)> {
    let not_imported = snapshots.iter().filter(|snapshot| !snapshot.imported);
    let mut by_time: Vec<_> = not_imported
        .filter_map(|snapshot| {
            Some((snapshot.taken.ordering_time()?, snapshot.id, snapshot.cluster_id?))
        })
        .collect();
    by_time.sort_unstable_by(|a, b| b.cmp(a));
    by_time.into_iter().take(WINDOW).map(|(_, id, cluster_id)| (id, cluster_id)).collect()
}

/// Returns the IDs that reappear after a different ID, along with the IDs in between.
pub(crate) fn find_alternating<T: Copy + Ord>(ids: &[T]) -> BTreeSet<T> {
    let mut alternating = BTreeSet::new();
    for (index, id) in ids.iter().enumerate() {
        let rest = ids.get(index + 1..).unwrap_or_default();
        let Some(last_occurrence) = rest.iter().rposition(|other| other == id) else { continue };
        let between = rest.get(..last_occurrence).unwrap_or_default();
        if between.iter().any(|other| other != id) {
            alternating.insert(*id);
            alternating.extend(between);
        }
    }
    alternating
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::{Revision, SnapshotId};

    use super::{SnapshotTime, VerificationStatus, *};

    const NOW: i64 = 1_795_000_000;
    const DAY: i64 = 86_400;

    /// Returns the time that is `seconds` after [`NOW`].
    fn time_at(seconds: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(NOW + seconds, 0).unwrap()
    }

    fn id(seconds: i64) -> SnapshotId {
        SnapshotId::new(time_at(seconds), Revision(1), 0)
    }

    #[test]
    fn snapshot_time_ignores_dates_from_a_wrong_clock() {
        use SnapshotTime::At;
        let ahead = |stored: i64| SnapshotTime::Ahead { stored_at: Some(time_at(stored)) };
        // The time in the ID and the time of storage, in seconds from now, and the expected result.
        let cases = [
            ("taken and stored just now", 0, Some(1), At(time_at(0))),
            ("ten days old", -10 * DAY, Some(-10 * DAY), At(time_at(-10 * DAY))),
            ("a clock that is a little ahead counts as now", 300, Some(0), At(time_at(0))),
            ("a clock that is further ahead", 301, Some(0), ahead(0)),
            ("a month ahead", 30 * DAY, Some(0), ahead(0)),
            ("a month ahead, and its date has come", -DAY, Some(-31 * DAY), ahead(-31 * DAY)),
            ("stored by a store whose clock is behind", -60, Some(-3_660), At(time_at(-60))),
            ("copied to another store later", -30 * DAY, Some(0), At(time_at(-30 * DAY))),
            ("nobody knows when it was stored", -DAY, None, At(time_at(-DAY))),
        ];
        for (name, dated, stored, expected) in cases {
            let taken = SnapshotTime::saved(&id(dated), stored.map(time_at), time_at(0));
            assert_eq!(taken, expected, "{name}");
            assert!(taken.age(time_at(0)).is_none_or(|age| age >= Duration::zero()), "{name}");
        }

        let imports = [
            ("an old file", Some(-DAY), At(time_at(-DAY))),
            ("no time at all is not now", None, SnapshotTime::Unknown),
            ("a file from the future", Some(DAY), SnapshotTime::Ahead { stored_at: None }),
        ];
        for (name, taken_at, expected) in imports {
            assert_eq!(
                SnapshotTime::imported(taken_at.map(time_at), time_at(0)),
                expected,
                "{name}"
            );
        }
        assert_eq!(ahead(0).age(time_at(0)), None, "a month ahead is no age of 0");
    }

    fn candidate(
        seconds: i64,
        taken: SnapshotTime,
        cluster: u64,
        proof: VerificationStatus,
    ) -> Candidate {
        let cluster_id = Some(ClusterId(cluster));
        Candidate {
            id: id(seconds),
            taken,
            cluster_id,
            imported: false,
            lineage: None,
            stored_size: 1,
            proof,
        }
    }

    #[test]
    fn restorable_prefers_healthy_snapshots_with_a_known_time() {
        let dated =
            |seconds, proof| candidate(seconds, SnapshotTime::At(time_at(seconds)), 7, proof);
        let ahead = |seconds| {
            candidate(
                seconds,
                SnapshotTime::Ahead { stored_at: None },
                7,
                VerificationStatus::ReadBack,
            )
        };
        let unknown =
            |seconds| candidate(seconds, SnapshotTime::Unknown, 7, VerificationStatus::ReadBack);
        let healthy = dated(-20, VerificationStatus::ReadBack);
        let cases: [(&str, Vec<Candidate>, i64); 5] = [
            ("the later one", vec![healthy, dated(-30, VerificationStatus::Audited)], -20),
            ("not the one from the future", vec![ahead(99), healthy, unknown(-1)], -20),
            ("not a suspect one", vec![dated(-1, VerificationStatus::Suspect), healthy], -20),
            ("not a damaged one", vec![healthy, dated(-1, VerificationStatus::Damaged)], -20),
            ("one from the future before one without a time", vec![unknown(-1), ahead(99)], 99),
        ];
        for (name, snapshots, expected) in cases {
            let selected = restorable(&snapshots, Some(ClusterId(7))).map(|snapshot| snapshot.id);
            assert_eq!(selected, Some(id(expected)), "{name}");
        }
        assert_eq!(restorable(&[healthy], Some(ClusterId(8))), None, "another cluster's");
        let mut snapshots =
            vec![unknown(-1), ahead(99), dated(-30, VerificationStatus::ReadBack), healthy];
        sort(&mut snapshots);
        let ids: Vec<_> = snapshots.iter().map(|snapshot| snapshot.id).collect();
        assert_eq!(ids, [id(-20), id(-30), id(99), id(-1)]);
    }

    /// Builds snapshots from a pattern, oldest first. `a` is a snapshot of cluster a, `A` is an
    /// imported snapshot of that cluster, and `!a` is dated in the future.
    fn snapshots_from_pattern(pattern: &str) -> Vec<Candidate> {
        let mut snapshots = Vec::new();
        let mut is_ahead = false;
        for (n, letter) in pattern.chars().enumerate() {
            if letter == '!' {
                is_ahead = true;
                continue;
            }
            let time = DateTime::from_timestamp(1_795_000_000 + n as i64 * 60, 0).unwrap();
            let future = SnapshotTime::Ahead { stored_at: Some(time) };
            let taken = if is_ahead { future } else { SnapshotTime::At(time) };
            snapshots.push(Candidate {
                id: SnapshotId::new(time, Revision(1), 0),
                taken,
                cluster_id: Some(ClusterId(u64::from(letter.to_ascii_lowercase()))),
                imported: letter.is_ascii_uppercase(),
                lineage: None,
                stored_size: 1,
                proof: VerificationStatus::ReadBack,
            });
            is_ahead = false;
        }
        snapshots
    }

    fn cluster_letters<'a>(ids: impl IntoIterator<Item = &'a ClusterId>) -> String {
        ids.into_iter().map(|id| char::from(id.0.to_le_bytes()[0])).collect()
    }

    #[test]
    fn alternating_cluster_ids_are_reported_as_interleaved() {
        // The pattern, the current cluster, the interleaved clusters, and whether `latest` is
        // ambiguous.
        let cases = [
            ("", "", "", false),
            ("aaa", "a", "", false),
            ("aab", "b", "", false),
            ("aabbb", "b", "", false),
            ("aba", "a", "ab", true),
            ("abbbbba", "a", "ab", true),
            ("ababc", "c", "ab", false),
            ("ababcb", "b", "abc", true),
            ("abc", "c", "", false),
            ("aBa", "a", "", false),
            ("aaB", "a", "", false),
            ("BB", "b", "", false),
            ("aaa!b", "a", "", false),
            ("aaa!ba", "a", "ab", true),
            ("!baa", "a", "", false),
        ];
        for (pattern, current, interleaved, ambiguous) in cases {
            let clusters = Clusters::from_snapshots(&snapshots_from_pattern(pattern));
            assert_eq!(cluster_letters(&clusters.current), current, "{pattern}");
            assert_eq!(cluster_letters(&clusters.interleaved), interleaved, "{pattern}");
            assert_eq!(clusters.ambiguous().is_some(), ambiguous, "{pattern}");
        }
        let long = format!("ab{}", "a".repeat(WINDOW));
        assert!(
            Clusters::from_snapshots(&snapshots_from_pattern(&long)).interleaved.is_empty(),
            "beyond the window"
        );
    }

    #[test]
    fn switch_is_reported_once_and_interleaving_every_time() {
        let describe_succession = |pattern: &str, new_cluster: char| match succession(
            &snapshots_from_pattern(pattern),
            Some(ClusterId(u64::from(new_cluster))),
        ) {
            Succession::Same => "same".to_owned(),
            Succession::Switched { from } => format!("from {}", cluster_letters(&[from])),
            Succession::Interleaved { clusters } => {
                format!("beside {}", cluster_letters(&clusters))
            }
        };
        let cases = [
            ("", 'a', "same"),
            ("aa", 'a', "same"),
            ("aa", 'b', "from a"),
            ("aab", 'b', "same"),
            ("aabb", 'a', "beside ab"),
            ("aba", 'b', "beside ab"),
            ("aba", 'c', "from a"),
            ("aB", 'a', "same"),
            ("B", 'a', "same"),
            ("a!b", 'a', "beside ab"),
            ("ab!a", 'b', "beside ab"),
        ];
        for (pattern, new_cluster, expected) in cases {
            assert_eq!(
                describe_succession(pattern, new_cluster),
                expected,
                "{new_cluster} after {pattern}"
            );
        }
    }
}

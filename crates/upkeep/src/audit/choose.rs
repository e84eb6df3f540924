//! Selects and orders the snapshots to verify, and tracks the audit's budget. Performs no I/O.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{AuditOrder, AuditSample, AuditSettings, Level};
use etcdr_schemas::{Sha256Digest, SnapshotId};

/// The audit options that the user specified. An unset option is taken from the resumed audit, or
/// has its default value.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection {
    /// The verification level. Defaults to `object`.
    pub level: Option<Level>,
    /// The order in which snapshots are verified. Defaults to newest first.
    pub order: Option<AuditOrder>,
    /// The size of the sample. Defaults to all snapshots.
    pub sample: Option<AuditSample>,
    /// The seed that determines the sample. Defaults to a random value.
    pub seed: Option<u64>,
}

impl Selection {
    /// Returns the settings for a new audit, with defaults for the unset options.
    pub(super) fn audit_settings(&self, fresh_seed: u64) -> AuditSettings {
        AuditSettings {
            level: self.level.unwrap_or(Level::Object),
            order: self.order.unwrap_or(AuditOrder::Newest),
            sample: self.sample.unwrap_or(AuditSample::All),
            seed: format_seed(self.seed.unwrap_or(fresh_seed)),
        }
    }

    /// Returns `true` if `settings` has the same value for every option that is set.
    #[must_use]
    pub fn matches(&self, settings: &AuditSettings) -> bool {
        self.level.is_none_or(|level| level == settings.level)
            && self.order.is_none_or(|order| order == settings.order)
            && self.sample.is_none_or(|sample| sample == settings.sample)
            && self.seed.is_none_or(|seed| format_seed(seed) == settings.seed)
    }
}

fn format_seed(seed: u64) -> String {
    format!("{seed:016x}")
}

/// Returns the number of snapshots in a sample drawn from `total` snapshots.
pub(super) fn sample_size(sample: AuditSample, total: usize) -> usize {
    match sample {
        AuditSample::All => total,
        AuditSample::Count(count) => usize::try_from(count).unwrap_or(usize::MAX).min(total),
        AuditSample::PerMille(per_mille) => {
            let size = (total as u128).saturating_mul(u128::from(per_mille)).div_ceil(1_000);
            usize::try_from(size).unwrap_or(usize::MAX).min(total)
        }
    }
}

/// Returns the snapshots to verify, in order. `verified` contains the time at which each snapshot
/// last passed an audit.
///
/// A sample is drawn by the hash of the seed and the snapshot ID. The same seed therefore
/// reproduces the sample, and adding or removing a snapshot barely changes it.
pub(super) fn select_snapshots(
    ids: &[SnapshotId],
    settings: &AuditSettings,
    verified: &BTreeMap<SnapshotId, DateTime<Utc>>,
) -> Vec<SnapshotId> {
    let count = sample_size(settings.sample, ids.len());
    let mut chosen = ids.to_vec();
    if count < chosen.len() {
        chosen.sort_by_cached_key(|id| sample_sort_key(&settings.seed, id));
        chosen.truncate(count);
    }

    match settings.order {
        AuditOrder::Newest => chosen.sort_unstable_by(|a, b| b.cmp(a)),
        // Snapshots that were never verified (`None`) sort first. Ties are broken newest first.
        AuditOrder::OldestVerified => chosen
            .sort_unstable_by(|a, b| verified.get(a).cmp(&verified.get(b)).then_with(|| b.cmp(a))),
    }
    chosen
}

/// Returns a pseudorandom sort key. The snapshots with the lowest keys form the sample.
fn sample_sort_key(seed: &str, id: &SnapshotId) -> Sha256Digest {
    Sha256Digest::of(format!("{seed} {id}").as_bytes())
}

/// Returns the number of stored bytes that a verification at `level` is expected to read: the whole
/// snapshot data once for each level above `manifest`.
pub(super) fn verification_read_bytes(level: Level, stored_size: u64) -> u64 {
    let passes =
        Level::ALL.iter().filter(|other| **other > Level::Manifest && **other <= level).count();
    stored_size.saturating_mul(passes as u64)
}

/// The remaining size and time limits of a run, shared by all clusters.
#[derive(Debug, Clone, Copy, Default)]
pub struct Budget {
    /// The number of stored bytes that may still be read, or `None` for no limit.
    pub bytes: Option<u64>,
    /// The time after which no further snapshot is started, or `None` for no limit.
    pub until: Option<DateTime<Utc>>,
    /// The number of bytes read so far, counted even if there is no limit.
    pub used: u64,
}

impl Budget {
    /// Returns `true` if a verification that reads `cost` bytes may start at `now`.
    pub(super) fn allows_read(&self, cost: u64, now: DateTime<Utc>) -> bool {
        self.bytes.is_none_or(|remaining| cost <= remaining)
            && self.until.is_none_or(|until| now < until)
    }

    /// Returns `true` if any bytes have been read.
    pub(super) const fn has_read_bytes(&self) -> bool {
        self.used > 0
    }

    /// Deducts `cost` bytes from the budget.
    pub(super) fn deduct_bytes(&mut self, cost: u64) {
        self.used = self.used.saturating_add(cost);
        self.bytes = self.bytes.map(|remaining| remaining.saturating_sub(cost));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use etcdr_schemas::Revision;
    use proptest::prelude::*;

    use super::*;

    fn ids(count: u32) -> Vec<SnapshotId> {
        let time = |n: u32| DateTime::from_timestamp(1_700_000_000 + i64::from(n) * 60, 0).unwrap();
        (0..count).rev().map(|n| SnapshotId::new(time(n), Revision(n.into()), n)).collect()
    }

    fn settings(order: AuditOrder, sample: AuditSample, seed: u64) -> AuditSettings {
        let selection =
            Selection { order: Some(order), sample: Some(sample), ..Selection::default() };
        selection.audit_settings(seed)
    }

    #[test]
    fn samples_have_the_requested_size() {
        let cases = [
            (AuditSample::All, 7, 7),
            (AuditSample::PerMille(100), 100, 10),
            (AuditSample::PerMille(100), 101, 11),
            (AuditSample::PerMille(1), 5, 1),
            (AuditSample::PerMille(1_000), 5, 5),
            (AuditSample::PerMille(100), 0, 0),
            (AuditSample::PerMille(u32::MAX), 5, 5),
            (AuditSample::Count(3), 7, 3),
            (AuditSample::Count(u64::MAX), 7, 7),
        ];
        for (sample, total, expected) in cases {
            assert_eq!(sample_size(sample, total), expected, "{sample:?} of {total}");
        }
    }

    /// Each of 50 snapshots should appear in one fifth of the samples of size 10. Over 2,000 seeds,
    /// that is 400 times, with a standard deviation of 18. A bound of six standard deviations is
    /// exceeded by a bias, but not by chance.
    #[test]
    fn sampling_is_uniform_and_reproducible() {
        let ids = ids(50);
        let mut hits: BTreeMap<SnapshotId, i64> = BTreeMap::new();
        for seed in 0..2_000 {
            let settings = settings(AuditOrder::Newest, AuditSample::Count(10), seed);
            let chosen = select_snapshots(&ids, &settings, &BTreeMap::new());
            let mut shuffled = ids.clone();
            shuffled.reverse();
            assert_eq!(chosen, select_snapshots(&shuffled, &settings, &BTreeMap::new()));
            assert_eq!(chosen.len(), 10);
            chosen.into_iter().for_each(|id| *hits.entry(id).or_default() += 1);
        }

        assert_eq!(hits.len(), 50);
        assert!(hits.values().all(|hits| (hits - 400).abs() < 108), "{hits:?}");
    }

    #[test]
    fn read_cost_depends_on_the_level() {
        assert_eq!(verification_read_bytes(Level::Manifest, 100), 0);
        assert_eq!(verification_read_bytes(Level::Object, 100), 100);
        assert_eq!(verification_read_bytes(Level::Content, 100), 200);
        assert_eq!(verification_read_bytes(Level::Structure, u64::MAX), u64::MAX);
    }

    #[test]
    fn resumed_audit_must_match_the_selection() {
        let earlier = settings(AuditOrder::Newest, AuditSample::Count(3), 7);
        assert!(Selection::default().matches(&earlier));
        assert!(
            Selection { seed: Some(7), level: Some(Level::Object), ..Selection::default() }
                .matches(&earlier)
        );
        for other in [
            Selection { level: Some(Level::Content), ..Selection::default() },
            Selection { order: Some(AuditOrder::OldestVerified), ..Selection::default() },
            Selection { sample: Some(AuditSample::All), ..Selection::default() },
            Selection { seed: Some(8), ..Selection::default() },
        ] {
            assert!(!other.matches(&earlier), "{other:?}");
        }
    }

    proptest! {
        #[test]
        fn selection_is_sorted_and_has_no_duplicates(
            count in 0u32..60,
            per_mille in 0u32..1_100,
            seed: u64,
            times in prop::collection::btree_map(0usize..60, 0i64..1_000, 0..60),
        ) {
            let ids = ids(count);
            let verified: BTreeMap<_, _> = times
                .into_iter()
                .filter_map(|(index, time)| {
                    Some((*ids.get(index)?, DateTime::from_timestamp(time, 0)?))
                })
                .collect();
            let sample = AuditSample::PerMille(per_mille);
            let by_time = settings(AuditOrder::Newest, sample, seed);
            let newest = select_snapshots(&ids, &by_time, &verified);
            let by_age = settings(AuditOrder::OldestVerified, sample, seed);
            let oldest = select_snapshots(&ids, &by_age, &verified);

            prop_assert!(newest.is_sorted_by(|a, b| a > b));
            let in_order = |a: &SnapshotId, b: &SnapshotId| {
                match (verified.get(a), verified.get(b)) {
                    (None, Some(_)) => true,
                    (Some(_), None) => false,
                    (left, right) => left < right || (left == right && a > b),
                }
            };
            prop_assert!(oldest.is_sorted_by(in_order));

            let set: BTreeSet<_> = newest.iter().copied().collect();
            prop_assert_eq!(&set, &oldest.iter().copied().collect::<BTreeSet<_>>());
            prop_assert_eq!(set.len(), sample_size(sample, ids.len()));
            prop_assert!(set.iter().all(|id| ids.contains(id)));
        }

        #[test]
        fn budget_is_never_exceeded(
            limit in 0u64..1_000,
            costs in prop::collection::vec(0u64..300, 0..20),
        ) {
            let mut budget = Budget { bytes: Some(limit), ..Budget::default() };
            let mut spent = 0;
            for cost in costs {
                if !budget.allows_read(cost, DateTime::UNIX_EPOCH) {
                    break;
                }
                budget.deduct_bytes(cost);
                spent += cost;
            }
            prop_assert!(spent <= limit);
        }
    }
}

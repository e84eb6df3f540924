//! Decides whether a member may compute a hash, and how a save compares the members, without I/O.
//!
//! A full HashKV briefly blocks writes, whereas the hashes that etcd caches during compaction cost
//! nothing to read.

use std::fmt;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::config::AgreementConfig;
use etcdr_schemas::manifest::{AgreementKind, FullAgreement};
use etcdr_schemas::units::Span;

/// The rules for choosing between a full HashKV comparison and cached compaction hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgreementPolicy {
    /// The method that the user requested, or `None` to choose one based on the other fields.
    pub asked: Option<AgreementKind>,
    /// The minimum time between two full comparisons.
    pub full_every: Duration,
    /// The maximum time for which a full comparison may block writes on a member, outside the
    /// window.
    pub max_stall: Duration,
    /// Whether the current time is within `agreement.window`, where `max_stall` does not apply.
    pub in_window: bool,
}

impl AgreementPolicy {
    /// Creates a policy from the `agreement` settings. `in_window` specifies whether the current
    /// time is within the configured window.
    #[must_use]
    pub const fn new(config: &AgreementConfig, in_window: bool) -> Self {
        let full_every = config.full_every.0;
        let max_stall = config.max_stall.0;
        Self { asked: None, full_every, max_stall, in_window }
    }

    /// Decides whether a member with `bytes_in_use` may be made to compute a hash. Every HashKV on
    /// a live cluster passes this gate, unless etcd is certain to answer it without computing.
    ///
    /// # Errors
    /// Returns the estimated stall if it is too long, and the user did not request the comparison.
    pub fn permit_hash(
        &self,
        timing: Option<HashTiming>,
        bytes_in_use: u64,
    ) -> Result<(), ExcessiveStall> {
        let estimate = estimate_write_stall(timing, bytes_in_use);
        if self.asked.is_some() || self.in_window || estimate <= self.max_stall {
            return Ok(());
        }
        Err(ExcessiveStall { estimate, max_stall: self.max_stall })
    }
}

/// The measured duration of a full HashKV on the slowest member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashTiming {
    pub(crate) duration: Duration,
    pub(crate) bytes_in_use: u64,
}

impl HashTiming {
    /// Returns the timing that a manifest records for the last full comparison.
    pub(crate) fn from_last_full(
        last_full: Option<&FullAgreement>,
        now: DateTime<Utc>,
    ) -> Option<Self> {
        let duration = Duration::from_millis(last_full?.slowest_ms?);
        let age = (now - last_full?.at).abs().to_std().ok()?;
        Self { duration, bytes_in_use: last_full?.db_size_in_use? }.unless_expired(age)
    }

    /// Forgets an old measurement that is slower than the default. It may have been an outlier, and
    /// can prevent the hash that would correct it.
    pub(crate) fn unless_expired(self, age: Duration) -> Option<Self> {
        let is_slow = self.duration > estimate_write_stall(None, self.bytes_in_use);
        (!is_slow || age < SLOW_TIMING_LIFETIME).then_some(self)
    }
}

/// The reason for skipping a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExcessiveStall {
    pub estimate: Duration,
    max_stall: Duration,
}

impl fmt::Display for ExcessiveStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a full comparison would block writes for about {} ms, which exceeds \
             agreement.max_stall ({})",
            self.estimate.as_millis(),
            Span(self.max_stall),
        )
    }
}

/// The comparison method chosen for one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HashComparisonPlan {
    pub(crate) method: AgreementKind,
    /// The reason why the policy did not choose a full comparison. `None` if it did, or if the user
    /// chose the method.
    pub(crate) method_reason: Option<String>,
}

/// The assumed duration of a full HashKV per GiB in use, until the cluster's own duration has been
/// measured. In a benchmark, 1.35 GB in use blocked writes for 0.54 s.
const WRITE_STALL_PER_GIB: Duration = Duration::from_millis(400);
const GIB: u64 = 1 << 30;
const SLOW_TIMING_LIFETIME: Duration = Duration::from_secs(7 * 86_400);

/// Estimates the time for which a full HashKV blocks writes on the slowest member, by scaling the
/// duration of the last full comparison to the current database size.
pub(crate) fn estimate_write_stall(timing: Option<HashTiming>, bytes_in_use: u64) -> Duration {
    let (sample_millis, sample_bytes) = match timing {
        // Do not extrapolate from a small database, because that would multiply the fixed costs.
        Some(timing) if timing.bytes_in_use >= GIB / 16 => {
            (timing.duration.as_millis(), timing.bytes_in_use)
        }
        _ => (WRITE_STALL_PER_GIB.as_millis(), GIB),
    };

    let millis = sample_millis.saturating_mul(u128::from(bytes_in_use)) / u128::from(sample_bytes);
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Chooses the comparison method. `bytes_in_use` is the used size of the source member's database.
pub(crate) fn plan_hash_comparison(
    policy: &AgreementPolicy,
    last_full: Option<&FullAgreement>,
    bytes_in_use: u64,
    now: DateTime<Utc>,
) -> HashComparisonPlan {
    if let Some(method) = policy.asked {
        return HashComparisonPlan { method, method_reason: None };
    }

    let cached =
        |reason| HashComparisonPlan { method: AgreementKind::Cached, method_reason: Some(reason) };
    // If the last comparison is dated in the future, its age is unknown and a new one is due.
    let age = last_full.and_then(|last| (now - last.at).to_std().ok());
    // After a mismatch, keep running full comparisons until the members match again.
    let had_mismatch = last_full.is_some_and(|last| last.dissent);
    if let Some(age) = age.filter(|age| *age < policy.full_every && !had_mismatch) {
        let age = Span(Duration::from_secs(age.as_secs()));
        return cached(format!("the last full comparison was only {age} ago"));
    }

    if let Err(stall) = policy.permit_hash(HashTiming::from_last_full(last_full, now), bytes_in_use)
    {
        return cached(stall.to_string());
    }

    HashComparisonPlan { method: AgreementKind::Full, method_reason: None }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    fn policy(asked: Option<AgreementKind>, in_window: bool) -> AgreementPolicy {
        AgreementPolicy { asked, ..AgreementPolicy::new(&AgreementConfig::default(), in_window) }
    }

    fn last_full(hours_ago: i64, slowest_ms: u64, in_use: u64, dissent: bool) -> FullAgreement {
        let at = DateTime::UNIX_EPOCH - TimeDelta::hours(hours_ago);
        let snapshot = etcdr_schemas::SnapshotId::new(at, etcdr_schemas::Revision(1), 1);
        FullAgreement {
            snapshot,
            at,
            slowest_ms: Some(slowest_ms),
            db_size_in_use: Some(in_use),
            dissent,
        }
    }

    #[test]
    fn only_a_slow_measurement_expires() {
        for (millis, days, is_kept) in [(3000, 6, true), (3000, 7, false), (100, 90, true)] {
            let timing = HashTiming { duration: Duration::from_millis(millis), bytes_in_use: GIB };
            let kept = timing.unless_expired(Duration::from_secs(days * 86_400));
            assert_eq!(kept.is_some(), is_kept, "{millis} ms, {days} days");
        }
    }

    #[test]
    fn hash_is_permitted_only_if_it_is_short_requested_or_in_the_window() {
        const MB: u64 = 1_000_000;
        let took = |millis, bytes_in_use| {
            Some(HashTiming { duration: Duration::from_millis(millis), bytes_in_use })
        };
        // Requested method, in window, last timing, bytes in use, and the verdict.
        for (asked, in_window, timing, bytes_in_use, expected) in [
            (None, false, None, 440 * MB, true),
            (None, false, None, 600 * MB, false),
            (None, false, took(500, 440 * MB), 440 * MB, false),
            (None, false, took(500, 440 * MB), 170 * MB, true),
            (None, true, took(500, 440 * MB), 440 * MB, true),
            (Some(AgreementKind::Cached), false, took(500, 440 * MB), 440 * MB, true),
        ] {
            let verdict = policy(asked, in_window).permit_hash(timing, bytes_in_use);
            assert_eq!(verdict.is_ok(), expected, "{asked:?} {in_window} {timing:?} {verdict:?}");
        }
    }

    #[test]
    fn full_comparison_runs_only_when_due_and_within_the_stall_limit() {
        use AgreementKind::{Cached, Full, None as Nothing};
        const MIB: u64 = 1 << 20;
        let table = [
            // Requested method, in window, last full comparison, bytes in use, expected method.
            (None, false, None, 10 * MIB, Full),
            (None, false, None, 511 * MIB, Full),
            (None, false, None, 600 * MIB, Cached), // about 230 ms
            (None, true, None, 8 * GIB, Full),
            (None, false, Some(last_full(1, 10, 100 * MIB, false)), 100 * MIB, Cached),
            (None, true, Some(last_full(1, 10, 100 * MIB, false)), 100 * MIB, Cached),
            (None, false, Some(last_full(25, 10, 100 * MIB, false)), 100 * MIB, Full),
            // A slow disk, a fast host, and a sample that is too small to extrapolate from.
            (None, false, Some(last_full(25, 90, 100 * MIB, false)), 300 * MIB, Cached),
            (None, false, Some(last_full(25, 90, GIB, false)), 2 * GIB, Full),
            (None, false, Some(last_full(25, 50, MIB, false)), 100 * MIB, Full),
            // The last comparison found a mismatch.
            (None, false, Some(last_full(1, 10, 100 * MIB, true)), 100 * MIB, Full),
            (None, false, Some(last_full(1, 900, GIB, true)), GIB, Cached),
            // The last comparison is dated in the future.
            (None, false, Some(last_full(-5, 10, 100 * MIB, false)), 100 * MIB, Full),
            // The user requested a method.
            (Some(Full), false, Some(last_full(1, 9000, GIB, false)), 8 * GIB, Full),
            (Some(Cached), true, None, MIB, Cached),
            (Some(Nothing), true, None, MIB, Nothing),
        ];

        for (requested, in_window, last, in_use, expected) in table {
            let policy = policy(requested, in_window);
            let plan = plan_hash_comparison(&policy, last.as_ref(), in_use, DateTime::UNIX_EPOCH);
            assert_eq!(
                plan.method, expected,
                "{requested:?} {in_window} {last:?} {in_use} {plan:?}"
            );
            let is_explained =
                requested.is_some() || plan.method == Full || plan.method_reason.is_some();
            assert!(is_explained, "{plan:?}");
        }
    }
}

//! Decides how the members are compared before a capture: the full HashKV, which stops writes for a
//! moment, or the hashes that etcd keeps of compactions, which cost nothing. Pure.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::config::AgreementConfig;
use etcdr_schemas::manifest::{AgreementKind, FullAgreement};
use etcdr_schemas::units::Span;

/// How the members are to be compared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgreementPolicy {
    /// What was asked for; `None`: as the rest says.
    pub asked: Option<AgreementKind>,
    /// Time after the last full comparison from which on another one is made.
    pub full_every: Duration,
    /// Longest time for which a member may let no write through, outside the window.
    pub max_stall: Duration,
    /// Whether it is now a time at which it may take longer.
    pub in_window: bool,
}

impl AgreementPolicy {
    /// That of a configuration, at a time that is in its window or not.
    #[must_use]
    pub const fn of(config: &AgreementConfig, in_window: bool) -> Self {
        let (full_every, max_stall) = (config.full_every.0, config.max_stall.0);
        Self { asked: None, full_every, max_stall, in_window }
    }
}

/// How they are compared, and why it is not the full HashKV where that could be expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) how: AgreementKind,
    pub(crate) reason: Option<String>,
}

/// Time of the full HashKV for each GiB in use, where it was not measured yet. (Measured: 1.35 GB
/// in use stop writes for 0.54 s.)
const STALL_PER_GIB: Duration = Duration::from_millis(400);
const GIB: u64 = 1 << 30;

/// For how long the slowest member will let no write through, from what the last comparison took.
pub(crate) fn stall(last: Option<&FullAgreement>, in_use: u64) -> Duration {
    let measured = last.and_then(|last| Some((last.slowest_ms?, last.db_size_in_use?)));
    let (took, of) = match measured {
        // A small database says nothing of a large one: fixed costs would be multiplied.
        Some((took, of)) if of >= GIB / 16 => (u128::from(took), of),
        _ => (STALL_PER_GIB.as_millis(), GIB),
    };
    let millis = took.saturating_mul(u128::from(in_use)) / u128::from(of);
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Decides. `in_use`: bytes of the source's database that are in use.
pub(crate) fn decide(
    policy: &AgreementPolicy,
    last: Option<&FullAgreement>,
    in_use: u64,
    now: DateTime<Utc>,
) -> Plan {
    if let Some(how) = policy.asked {
        return Plan { how, reason: None };
    }
    let cached = |reason| Plan { how: AgreementKind::Cached, reason: Some(reason) };
    // A date in the future is no age: then it is due.
    let age = last.and_then(|last| (now - last.at).to_std().ok());
    // Members that were found to differ are compared in full until they no longer do.
    let differ = last.is_some_and(|last| last.dissent);
    if let Some(age) = age.filter(|age| *age < policy.full_every && !differ) {
        let age = Span(Duration::from_secs(age.as_secs()));
        return cached(format!("the last full comparison was only {age} ago"));
    }
    let stall = stall(last, in_use);
    if stall > policy.max_stall && !policy.in_window {
        return cached(format!(
            "a full comparison would block writes for about {} ms, which exceeds \
             agreement.max_stall ({})",
            stall.as_millis(),
            Span(policy.max_stall),
        ));
    }
    Plan { how: AgreementKind::Full, reason: None }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    fn policy(asked: Option<AgreementKind>, in_window: bool) -> AgreementPolicy {
        AgreementPolicy { asked, ..AgreementPolicy::of(&AgreementConfig::default(), in_window) }
    }

    fn last(hours: i64, slowest_ms: u64, in_use: u64, dissent: bool) -> FullAgreement {
        let at = DateTime::UNIX_EPOCH - TimeDelta::hours(hours);
        let snapshot = etcdr_schemas::SnapshotId::new(at, etcdr_schemas::Revision(1), 1);
        let (slowest_ms, db_size_in_use) = (Some(slowest_ms), Some(in_use));
        FullAgreement { snapshot, at, slowest_ms, db_size_in_use, dissent }
    }

    #[test]
    fn the_full_hash_is_rare_and_never_dear_outside_the_window() {
        use AgreementKind::{Cached, Full, None as Nothing};
        const MIB: u64 = 1 << 20;
        let table = [
            // Asked, in the window, last one, bytes in use, expected.
            (None, false, None, 10 * MIB, Full),
            (None, false, None, 511 * MIB, Full),
            (None, false, None, 600 * MIB, Cached), // some 230 ms
            (None, true, None, 8 * GIB, Full),
            (None, false, Some(last(1, 10, 100 * MIB, false)), 100 * MIB, Cached),
            (None, true, Some(last(1, 10, 100 * MIB, false)), 100 * MIB, Cached),
            (None, false, Some(last(25, 10, 100 * MIB, false)), 100 * MIB, Full),
            (None, false, Some(last(25, 90, 100 * MIB, false)), 300 * MIB, Cached), // slow disk
            (None, false, Some(last(25, 90, GIB, false)), 2 * GIB, Full),           // fast machine
            (None, false, Some(last(25, 50, MIB, false)), 100 * MIB, Full), // too small to tell
            (None, false, Some(last(1, 10, 100 * MIB, true)), 100 * MIB, Full), // they differ
            (None, false, Some(last(1, 900, GIB, true)), GIB, Cached),
            (None, false, Some(last(-5, 10, 100 * MIB, false)), 100 * MIB, Full), // the future
            (Some(Full), false, Some(last(1, 9000, GIB, false)), 8 * GIB, Full),
            (Some(Cached), true, None, MIB, Cached),
            (Some(Nothing), true, None, MIB, Nothing),
        ];
        for (asked, in_window, last, in_use, expected) in table {
            let policy = policy(asked, in_window);
            let plan = decide(&policy, last.as_ref(), in_use, DateTime::UNIX_EPOCH);
            assert_eq!(plan.how, expected, "{asked:?} {in_window} {last:?} {in_use} {plan:?}");
            let explained = asked.is_some() || plan.how == Full || plan.reason.is_some();
            assert!(explained, "{plan:?}");
        }
    }
}

//! The report of `etcdr drill history` for a period.

use chrono::{DateTime, NaiveDate, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuditTotals, DrillCheck, DrillSummary, Level, UpkeepOutcome};
use crate::ids::{AuditId, ClusterName, DrillId};

/// The report of `etcdr drill history` for a period: the drills of each day, and the audits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillPeriod {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// When the reports were read.
    pub at: DateTime<Utc>,
    /// The first day, in UTC.
    pub from: NaiveDate,
    /// The last day, in UTC.
    pub to: NaiveDate,
    /// The most severe result of any day or audit. `no_drill` if no day has a result yet.
    pub result: PeriodResult,
    /// The IDs of the public keys with which drill reports were checked.
    pub drill_keys: Vec<String>,
    /// The IDs of the public keys with which audit reports were checked.
    pub audit_keys: Vec<String>,
    /// Every day of the period, oldest first.
    pub days: Vec<DrillDay>,
    /// The last report of each audit that ran in the period, oldest first.
    pub audits: Vec<AuditEvidence>,
}

/// The result of a drill, an audit, a day or a period, from least to most severe.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum PeriodResult {
    /// The day is not over, and has no drill yet.
    Pending,
    /// Every report has a valid signature, and shows a success.
    Passed,
    /// A success with warnings, or a success beside a drill or an audit that is `not_tested`.
    Warnings,
    /// A success according to a report that is not signed, or whose signature was not checked.
    Unverified,
    /// No drill has verified a restore, or the audit did not finish.
    NotTested,
    /// There is no drill report.
    NoDrill,
    /// A report cannot be read or is not trusted. It may be that of a failure.
    Unknown,
    /// A drill or an audit found a bad backup.
    Failed,
}

/// The drills that started on one day.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillDay {
    /// The day, in UTC.
    pub date: NaiveDate,
    /// The result. A later success does not cancel a failure.
    pub result: PeriodResult,
    /// The longest recovery time of the drills that passed, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_seconds: Option<f64>,
    /// The greatest potential data loss at the start of those drills, in seconds; absent if one is
    /// unknown. For the rest of the day, see `unprotected`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_loss_seconds: Option<u64>,
    /// The longest time without protection that includes a part of this day. It ends with the day
    /// at the latest, and may start on an earlier day of the period. Absent if the backups cannot
    /// be listed, or the repository is younger than the day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<UnprotectedTime>,
    /// The reports, oldest first.
    pub drills: Vec<DrillEvidence>,
}

/// A time in which the repository shows no backup. It is an upper bound on the potential data loss,
/// because an idle cluster and expired changes leave no evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnprotectedTime {
    /// The start.
    pub from: DateTime<Utc>,
    /// The end.
    pub to: DateTime<Utc>,
}

/// One stored drill report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillEvidence {
    /// The drill ID in the report's object key.
    pub drill: DrillId,
    /// The result of the drill.
    pub result: PeriodResult,
    /// The state of the report's signature.
    pub signature: ReportSignature,
    /// The contents of the report; absent if there is a `problem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<DrillSummary>,
    /// The report's checks that have the outcome `warning`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<DrillCheck>,
    /// The reason why the report cannot be read or is not trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The last stored report of one audit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditEvidence {
    /// The audit ID in the report's object key.
    pub audit: AuditId,
    /// The result of the audit.
    pub result: PeriodResult,
    /// The state of the report's signature.
    pub signature: ReportSignature,
    /// The contents of the report; absent if there is a `problem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<AuditSummary>,
    /// The reason why the report cannot be read or is not trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A summary of one audit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditSummary {
    /// When the audit wrote this report.
    pub written_at: DateTime<Utc>,
    /// The outcome of the audit.
    pub outcome: UpkeepOutcome,
    /// The verification level.
    pub level: Level,
    /// The number of selected snapshots, by outcome.
    pub totals: AuditTotals,
}

/// The state of a stored report's signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReportSignature {
    /// One of the public keys verifies the signature.
    Valid,
    /// None of the public keys verifies the signature.
    Invalid,
    /// The report has no signature.
    Unsigned,
    /// There is no public key, or the report or its signature cannot be read.
    NotChecked,
}

impl DrillPeriod {
    /// Returns the drill reports of all days, oldest first.
    pub fn drills(&self) -> impl Iterator<Item = &DrillEvidence> {
        self.days.iter().flat_map(|day| &day.drills)
    }

    /// Returns the longest time without protection, or `None` if it is unknown.
    #[must_use]
    pub fn longest_unprotected(&self) -> Option<UnprotectedTime> {
        self.days.iter().filter_map(|day| day.unprotected).max_by_key(UnprotectedTime::seconds)
    }

    /// Returns the number of reports with a valid signature, and the number of all reports.
    #[must_use]
    pub fn count_signatures(&self) -> (usize, usize) {
        let audits = self.audits.iter().map(|audit| audit.signature);
        let all: Vec<_> = self.drills().map(|drill| drill.signature).chain(audits).collect();
        (all.iter().filter(|signature| **signature == ReportSignature::Valid).count(), all.len())
    }
}

impl UnprotectedTime {
    /// Returns the length in seconds.
    #[must_use]
    pub fn seconds(&self) -> u64 {
        (self.to - self.from).num_seconds().max(0).unsigned_abs()
    }
}

impl PeriodResult {
    /// Returns `true` if the result is a success, verified or not.
    #[must_use]
    pub const fn is_success(self) -> bool {
        matches!(self, Self::Passed | Self::Warnings | Self::Unverified)
    }
}

//! Summaries of past drills, and the report of `etcdr drill history`.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drill::{
    DrillOutcome, DrillReport, DrillRpo, DrillRun, DrillStage, DrillStep, DrillVerdict,
    DrilledSnapshot,
};
use crate::ids::{ClusterName, DrillId};
use crate::scenario::DrillScenario;

/// The report of `etcdr drill history`, built from a cluster's drill reports in the repository.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillHistory {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The drills, newest first.
    pub drills: Vec<DrillSummary>,
    /// The untrusted reports, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub doubtful: Vec<DoubtfulReport>,
    /// The number of older reports that were not read.
    #[serde(default)]
    pub earlier: u64,
}

/// An untrusted drill report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DoubtfulReport {
    /// The drill ID in the report's object key.
    pub drill: DrillId,
    /// Why the report is not trusted.
    pub reason: String,
}

/// A summary of one drill.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillSummary {
    /// The drill ID.
    pub drill: DrillId,
    /// The verdict of the drill.
    pub verdict: DrillVerdict,
    /// A one-sentence summary of the verdict.
    pub summary: String,
    /// When the drill started.
    pub started_at: DateTime<Utc>,
    /// When the drill finished.
    pub ended_at: DateTime<Utc>,
    /// The agent that ran the drill; absent if it was run from the command line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The scenarios that ran.
    pub scenarios: Vec<DrillScenario>,
    /// The successful restore; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven: Option<ProvenRestore>,
}

/// A restore that a drill completed and verified.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProvenRestore {
    /// The restored snapshot.
    pub snapshot: DrilledSnapshot,
    /// The measured recovery time: seconds until the restored cluster was healthy.
    pub rto_seconds: f64,
    /// The recovery steps, in order. Their durations add up to the recovery time.
    pub steps: Vec<DrillStep>,
    /// The potential data loss if the cluster had failed when the drill started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo: Option<DrillRpo>,
    /// The number of members in the restored cluster.
    pub members: u32,
    /// The version of etcd that was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_version: Option<String>,
    /// The number of checks that ran.
    pub checks: u64,
    /// The number of checks whose actual value differed from the expected value.
    pub differences: u64,
}

impl DrillVerdict {
    /// All verdicts, from best to worst.
    pub const ALL: [Self; 4] =
        [Self::Proven, Self::ProvenWithWarnings, Self::NotCarriedOut, Self::BackupBad];

    /// Returns `true` if the drill restored and verified the backup, with or without warnings.
    #[must_use]
    pub const fn is_proven(self) -> bool {
        matches!(self, Self::Proven | Self::ProvenWithWarnings)
    }

    /// Returns the name used in JSON and in metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Proven => "proven",
            Self::ProvenWithWarnings => "proven_with_warnings",
            Self::NotCarriedOut => "not_carried_out",
            Self::BackupBad => "backup_bad",
        }
    }
}

impl DrillStage {
    /// Returns the name used in JSON and in metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Fetch => "fetch",
            Self::Write => "write",
            Self::Prove => "prove",
            Self::Boot => "boot",
            Self::Healthy => "healthy",
            Self::Checks => "checks",
        }
    }

    /// Returns `true` if the step counts toward the recovery time. Only the final checks do not.
    #[must_use]
    pub const fn is_recovery_step(self) -> bool {
        !matches!(self, Self::Checks)
    }
}

impl DrillRun {
    /// Returns the restore that this scenario verified, or `None` if the scenario found the backup
    /// to be bad or ended before the cluster was healthy.
    #[must_use]
    pub fn proven(&self) -> Option<ProvenRestore> {
        let rto_seconds = self.rto_seconds.filter(|_| self.verdict.is_proven())?;
        let count_checks = |predicate: fn(DrillOutcome) -> bool| {
            self.checks.iter().filter(|check| predicate(check.outcome)).count() as u64
        };

        Some(ProvenRestore {
            snapshot: self.snapshot.clone()?,
            rto_seconds,
            steps: self
                .steps
                .iter()
                .copied()
                .filter(|timing| timing.step.is_recovery_step())
                .collect(),
            rpo: self.rpo,
            members: self.members,
            etcd_version: self.etcd_version.clone(),
            checks: count_checks(|outcome| outcome != DrillOutcome::Unchecked),
            differences: count_checks(|outcome| {
                matches!(outcome, DrillOutcome::Warning | DrillOutcome::Failed)
            }),
        })
    }
}

impl DrillReport {
    /// Returns the first restore that the drill verified, or `None` if there is none or any
    /// scenario found the backup to be bad.
    #[must_use]
    pub fn proven(&self) -> Option<ProvenRestore> {
        if self.verdict == DrillVerdict::BackupBad {
            return None;
        }
        self.scenarios.iter().find_map(DrillRun::proven)
    }

    /// Returns the scenario that determines the verdict and the summary of the drill.
    #[must_use]
    pub fn deciding_run(&self) -> Option<&DrillRun> {
        self.scenarios.iter().find(|run| run.verdict == self.verdict)
    }

    /// Returns a summary of the drill.
    #[must_use]
    pub fn summarised(&self) -> DrillSummary {
        DrillSummary {
            drill: self.drill,
            verdict: self.verdict,
            summary: self.summary.clone(),
            started_at: self.started_at,
            ended_at: self.ended_at,
            by: self.by.clone(),
            scenarios: self.scenarios.iter().map(|run| run.scenario).collect(),
            proven: self.proven(),
        }
    }
}

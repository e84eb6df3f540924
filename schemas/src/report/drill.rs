//! The report of `etcdr drill`. A signed copy of the same JSON is stored in the repository.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, ClusterName, DrillId, SnapshotId};
use crate::revision::Revision;
use crate::scenario::DrillScenario;

/// The report of `etcdr drill`, also stored as `<cluster>/reports/drills/<drill>.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillReport {
    /// The drill ID.
    pub drill: DrillId,
    /// The repository ID.
    pub repository_id: String,
    /// The name of the cluster whose snapshots were restored.
    pub cluster: ClusterName,
    /// The overall verdict: the worst of all scenarios.
    pub verdict: DrillVerdict,
    /// A one-sentence summary of the verdict.
    pub summary: String,
    /// When the drill started.
    pub started_at: DateTime<Utc>,
    /// When the drill finished cleaning up.
    pub ended_at: DateTime<Utc>,
    /// The etcdr version.
    pub tool_version: String,
    /// The agent that ran the drill; absent if it was run from the command line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The last verdict sent to the `notify` webhook by this or an earlier drill; absent if none
    /// was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notified: Option<DrillVerdict>,
    /// The result of each scenario, in the order they ran.
    pub scenarios: Vec<DrillRun>,
}

impl DrillReport {
    /// Returns the report without the custom commands and their output, which may contain secrets.
    /// Every form of the report that is stored or shared starts from this one.
    #[must_use]
    pub fn without_command_output(&self) -> Self {
        let mut report = self.clone();
        for check in report.scenarios.iter_mut().flat_map(|run| &mut run.checks) {
            if check.name == DrillCheck::EXEC {
                check.note = None;
            }
        }
        report
    }
}

/// The verdict of a drill. A drill that could not run does not indicate whether the backup is good.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DrillVerdict {
    /// The cluster was restored and all checks passed.
    Proven,
    /// The cluster was restored, but something needs attention.
    ProvenWithWarnings,
    /// The drill could not run, for example because etcd, disk space or a key was missing, or a
    /// request timed out. The backup was not tested.
    NotCarriedOut,
    /// The backup is corrupt, or the restored cluster differs from the original.
    BackupBad,
}

/// The result of one drill scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillRun {
    /// The scenario that ran.
    pub scenario: DrillScenario,
    /// The verdict for this scenario.
    pub verdict: DrillVerdict,
    /// A one-sentence explanation of the verdict.
    pub summary: String,
    /// The snapshot that was restored; absent if none was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<DrilledSnapshot>,
    /// The version of etcd that was started, such as `3.5.30`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_version: Option<String>,
    /// The number of members in the restored cluster.
    pub members: u32,
    /// The checks, in the order they ran.
    pub checks: Vec<DrillCheck>,
    /// The duration of each step, in order.
    pub steps: Vec<DrillStep>,
    /// The measured recovery time: seconds from the start until the restored cluster was healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rto_seconds: Option<f64>,
    /// The potential data loss if the cluster had failed when the drill started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo: Option<DrillRpo>,
    /// The commands that were run, in order, for scenarios that rehearse a manual procedure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
}

/// The snapshot that a drill restored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrilledSnapshot {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The restored recovery point, such as `@2026-11-29T02:41:07Z` or `@r190411`. If set, `id` is
    /// the base snapshot and the other fields describe the recovery point. Absent if only a
    /// snapshot was restored.
    #[serde(rename = "moment", default, skip_serializing_if = "Option::is_none")]
    pub point: Option<String>,
    /// The file name, for an external snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The restored revision.
    pub revision: Revision,
    /// When the snapshot was taken; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// The ID of the source etcd cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The database size, in bytes.
    pub db_size: u64,
}

/// One check in a drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillCheck {
    /// The stable name of the check, such as `hashkv.manifest`.
    pub name: String,
    /// The outcome of the check.
    pub outcome: DrillOutcome,
    /// The expected value.
    pub expected: String,
    /// The actual value.
    pub found: String,
    /// Additional detail, such as why the check did not run or what to investigate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// For the outcome `unchecked`: `true` if there was nothing to compare with, `false` if an
    /// error prevented the check. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<bool>,
}

impl DrillCheck {
    /// The name of the check that runs a custom command.
    pub const EXEC: &str = "exec";

    /// Returns `true` if the check was skipped because there was nothing to compare with.
    #[must_use]
    pub fn is_skipped(&self) -> bool {
        // Stored reports that lack `skipped` mark a skipped check with this value of `found`. The
        // text is part of their format.
        const LEGACY_SKIPPED_TEXT: &str = "not compared";

        self.outcome == DrillOutcome::Unchecked
            && self.skipped.unwrap_or(self.found == LEGACY_SKIPPED_TEXT)
    }
}

/// The outcome of a drill check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DrillOutcome {
    /// The actual value matches the expected value.
    Passed,
    /// The values differ, but the backup is not the cause.
    Warning,
    /// The values differ: the backup or the restored data is bad.
    Failed,
    /// The values could not be compared.
    Unchecked,
}

/// The duration of one drill step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillStep {
    /// The step.
    pub step: DrillStage,
    /// The duration, in seconds.
    pub seconds: f64,
}

/// A step of a drill. The steps up to and including `healthy` add up to the recovery time.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DrillStage {
    /// Find the snapshot in the repository and open it.
    List,
    /// Download and verify the snapshot data, and write it as a database.
    Fetch,
    /// Write the data directories of all members.
    Write,
    /// Read the data directories back and verify them.
    Prove,
    /// Start the members.
    Boot,
    /// Wait until the cluster has a leader and serves reads.
    Healthy,
    /// Run the checks on the restored cluster.
    Checks,
}

/// The potential data loss measured by a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillRpo {
    /// The age of the restored recovery point when the drill started, in seconds; absent if its
    /// time is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_seconds: Option<u64>,
    /// The number of revisions by which the live cluster is ahead of that point; absent if the
    /// cluster could not be queried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revisions_behind: Option<i64>,
}

/// The report of `etcdr drill --break all`, which tests whether a drill detects defects injected
/// into its sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillDefects {
    /// The result for each injected defect, in order.
    pub defects: Vec<PlantedDefect>,
    /// Whether no defect was missed.
    pub ok: bool,
}

/// The result for one injected defect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlantedDefect {
    /// The name of the defect, as passed to `--break`.
    pub name: String,
    /// A description of the defect.
    pub what: String,
    /// The check that must detect the defect.
    pub check: String,
    /// Whether that check detected the defect.
    pub outcome: DefectOutcome,
    /// The output of that check.
    pub said: String,
    /// The verdict of the drill.
    pub verdict: DrillVerdict,
}

/// The outcome for an injected defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DefectOutcome {
    /// The check detected the defect.
    Found,
    /// The check did not detect the defect, so it cannot be relied on.
    Missed,
    /// The snapshot has no data that the check applies to.
    NotApplicable,
}

//! What a drill proved. The same JSON is kept in the repository, signed.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, ClusterName, DrillId, SnapshotId};
use crate::revision::Revision;
use crate::scenario::DrillScenario;

/// `etcdr drill`, and `<cluster>/reports/drills/<drill>.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillReport {
    /// The drill.
    pub drill: DrillId,
    /// Id of the repository.
    pub repository_id: String,
    /// The cluster whose snapshots were restored.
    pub cluster: ClusterName,
    /// What all scenarios come to: the worst of them.
    pub verdict: DrillVerdict,
    /// The verdict in one sentence for people.
    pub summary: String,
    /// When the drill began.
    pub started_at: DateTime<Utc>,
    /// When everything was torn down.
    pub ended_at: DateTime<Utc>,
    /// Version of etcdr.
    pub tool_version: String,
    /// The agent that ran it; absent for a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// What the webhook of `notify` was told last, by this drill or one before it; absent when
    /// nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notified: Option<DrillVerdict>,
    /// One for each scenario, in the order in which they ran.
    pub scenarios: Vec<DrillRun>,
}

/// What a drill comes to. That a drill could not be carried out says nothing about the backup.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DrillVerdict {
    /// The cluster was restored, and every check passed.
    Proven,
    /// The cluster was restored; something needs a look.
    ProvenWithWarnings,
    /// It could not be carried out: no etcd, no room, no key, no answer. No verdict on the backup.
    NotCarriedOut,
    /// The backup is bad: damaged, or the restored cluster differs from what was saved.
    BackupBad,
}

/// One scenario of a drill.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillRun {
    /// What was rehearsed.
    pub scenario: DrillScenario,
    /// What it comes to.
    pub verdict: DrillVerdict,
    /// Why, in one sentence for people.
    pub summary: String,
    /// The snapshot that was restored; absent where none was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<DrilledSnapshot>,
    /// Version of the etcd that was started, such as `3.5.30`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_version: Option<String>,
    /// Members of the restored cluster.
    pub members: u32,
    /// What was compared, in order.
    pub checks: Vec<DrillCheck>,
    /// How long each step took, in order.
    pub steps: Vec<DrillStep>,
    /// Seconds from the start until the restored cluster was healthy: the measured RTO.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rto_seconds: Option<f64>,
    /// What would have been lost if the cluster had died when the drill began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo: Option<DrillRpo>,
    /// What was typed, where the scenario is one that a person types, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
}

/// The snapshot that a drill restored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrilledSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// The moment of the stream that was restored, such as `@2026-11-29T02:41:07Z` or `@r190411`:
    /// the snapshot is the one before it, and what follows is of that moment. Absent for a snapshot
    /// alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moment: Option<String>,
    /// The name of its file, in a repository of other programs' files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Its revision.
    pub revision: Revision,
    /// When it was taken; absent where nobody knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<DateTime<Utc>>,
    /// The etcd cluster that it was taken from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Bytes of its database.
    pub db_size: u64,
}

/// One comparison of a drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillCheck {
    /// Stable name, such as `hashkv.manifest`.
    pub name: String,
    /// What came out.
    pub outcome: DrillOutcome,
    /// What was expected.
    pub expected: String,
    /// What was found.
    pub found: String,
    /// What a person must know besides: why it was not checked, or where to look.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// For an unchecked check: `true` if there was nothing to compare with, `false` if an error
    /// prevented it. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<bool>,
}

impl DrillCheck {
    /// Returns whether the check was skipped because there was nothing to compare with.
    #[must_use]
    pub fn is_skipped(&self) -> bool {
        // Stored reports without `skipped` have this value. It is part of their format.
        const LEGACY_FOUND: &str = "not compared";

        self.outcome == DrillOutcome::Unchecked
            && self.skipped.unwrap_or(self.found == LEGACY_FOUND)
    }
}

/// What came out of one comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DrillOutcome {
    /// As expected.
    Passed,
    /// Different, and no fault of the backup.
    Warning,
    /// Different: the backup, or what was restored from it, is bad.
    Failed,
    /// Could not be compared.
    Unchecked,
}

/// How long one step took.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillStep {
    /// The step.
    pub step: DrillStage,
    /// Seconds.
    pub seconds: f64,
}

/// A step of a drill. Those up to `healthy` are the way back: their sum is the RTO.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DrillStage {
    /// The snapshot is found in the repository and opened.
    List,
    /// The image is fetched, verified, and written as a database.
    Fetch,
    /// The data directories of all members are written.
    Write,
    /// What was written is read back and proven.
    Prove,
    /// The members are started.
    Boot,
    /// The cluster has a leader and answers reads.
    Healthy,
    /// The checks.
    Checks,
}

/// What would have been lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillRpo {
    /// Age of the snapshot when the drill began, in seconds; absent where its time is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_seconds: Option<u64>,
    /// Revisions of the live cluster after the snapshot's; absent where it could not be asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revisions_behind: Option<i64>,
}

/// `etcdr drill --break all`: whether a drill finds the defects that it plants in its own sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrillDefects {
    /// One for each defect, in order.
    pub defects: Vec<PlantedDefect>,
    /// Whether none was missed.
    pub ok: bool,
}

/// One defect, and what became of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlantedDefect {
    /// Its name, as it is typed.
    pub name: String,
    /// What was planted.
    pub what: String,
    /// The check that must find it.
    pub check: String,
    /// Whether that check found it.
    pub outcome: DefectOutcome,
    /// What that check said.
    pub said: String,
    /// What the drill came to.
    pub verdict: DrillVerdict,
}

/// What became of a planted defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DefectOutcome {
    /// The check found it.
    Found,
    /// The check did not find it: it is worth nothing.
    Missed,
    /// This snapshot has nothing that the check could compare.
    NotApplicable,
}

//! The reports of commands that run with `--all-clusters`.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuditVerdict, CopyReport, DrillReport, DrillVerdict, Upkeep};
use crate::Notice;
use crate::ids::ClusterName;

/// The report of `etcdr status --all-clusters`, which an agent in monitor-only mode also serves as
/// `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClustersReport {
    /// The reference time for all ages.
    pub at: DateTime<Utc>,
    /// The repositories that were queried.
    pub repositories: Vec<RepositoryStatus>,
    /// The clusters, with the most severe problems first.
    pub clusters: Vec<ClusterStatus>,
    // One entry for each of `clusters`, in the same order.
    /// The last prune, audit and drill. Null if the repository has not been read, and absent in
    /// reports from older agents.
    pub upkeep: Vec<ClusterUpkeep>,
    /// Notes on the tasks that are not recorded or have stopped.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

impl ClustersReport {
    /// Returns each cluster with its upkeep.
    pub fn rows(&self) -> impl Iterator<Item = (&ClusterStatus, Upkeep)> {
        self.clusters.iter().enumerate().map(|(index, cluster)| {
            (cluster, self.upkeep.get(index).map(|entry| entry.upkeep).unwrap_or_default())
        })
    }
}

/// The status of a queried repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryStatus {
    /// The configured name of the repository, or its URL if it has no name.
    pub name: String,
    /// Whether the repository contains external snapshots (files written by other tools).
    pub files: bool,
    /// When the repository was last listed; absent if it never was.
    pub listed_at: Option<DateTime<Utc>>,
    /// Why the repository cannot be listed. If set, its clusters are shown in their last known
    /// state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Notes on what was not examined, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The warnings and notes, each with a stable code.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// The backup status of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// The name of the cluster's repository.
    pub repository: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The problems that need attention, most severe first.
    pub problems: Vec<ClusterProblem>,
    /// The ID or file name of the newest snapshot with no known problems.
    pub newest: Option<String>,
    /// When that snapshot was taken.
    pub taken_at: Option<DateTime<Utc>>,
    /// The age of that snapshot, in seconds.
    pub age_seconds: Option<u64>,
    /// The maximum acceptable snapshot age, in seconds.
    pub target_age_seconds: u64,
    /// The time up to which changes after that snapshot are archived.
    pub archived_until: Option<DateTime<Utc>>,
    /// The upper bound on potential data loss, in seconds; absent if all data would be lost.
    pub loss_seconds: Option<u64>,
    /// The time of the last successful drill.
    pub proven_at: Option<DateTime<Utc>>,
    /// When the last drill started.
    pub drilled_at: Option<DateTime<Utc>>,
    /// The verdict of the last drill.
    pub drill: Option<DrillVerdict>,
    /// When the last audit wrote its report.
    pub audited_at: Option<DateTime<Utc>>,
    /// The verdict of the last audit.
    pub audit: Option<AuditVerdict>,
    /// Whether the newest snapshot is unsigned. Always `false` for external snapshots.
    pub unsigned: bool,
    /// The number of snapshots.
    pub snapshots: u64,
    /// How many of the newest snapshots are corrupt or unreadable.
    pub unreadable: u64,
    /// The stored size of the newest snapshot, in bytes.
    pub newest_bytes: Option<u64>,
    /// The total size of the cluster's stored objects, in bytes; 0 with `--no-size`.
    pub bytes: u64,
    /// When the cluster was last seen in the repository.
    pub seen_at: DateTime<Utc>,
    /// Warnings and notes about external snapshots. Each warning also appears in `problems`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<Notice>,
}

/// The last prune, audit and drill of one of several clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterUpkeep {
    /// The name of the cluster's repository.
    pub repository: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The last run of each task.
    #[serde(flatten)]
    pub upkeep: Upkeep,
}

impl ClusterUpkeep {
    /// Creates the entry for a cluster.
    #[must_use]
    pub fn new(status: &ClusterStatus, upkeep: Upkeep) -> Self {
        Self { repository: status.repository.clone(), cluster: status.cluster.clone(), upkeep }
    }
}

/// A problem that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterProblem {
    /// The kind of problem.
    pub kind: ProblemKind,
    /// A human-readable description.
    pub text: String,
}

/// The kinds of problem, most severe first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// This host has seen backups of the cluster, but none are left. The cluster stays listed for
    /// three days.
    Gone,
    /// The last drill or audit found corruption.
    Damaged,
    /// There is no snapshot, or the latest usable snapshot is older than `watch.target_age` (2
    /// hours), `watch.files_target_age` (26 hours, for external snapshots) or `--max-age`. External
    /// snapshots are also stale if they contain old data or a node has stopped writing them.
    Stale,
    /// Two etcd clusters are saving under the same name. This is not detected for external
    /// snapshots.
    TwoClusters,
    /// One of the latest 3 snapshots (or, for external snapshots, the latest 16 files) is
    /// truncated, unreadable or not a snapshot. This problem is also reported if etcdr skipped a
    /// newer file that may be a backup.
    Unreadable,
    /// The latest snapshot is less than half the median size of the previous 7 snapshots.
    Shrunk,
    /// No drill has succeeded within `drills.target_age` (2 days).
    Unproven,
}

impl ProblemKind {
    /// All kinds of problem, most severe first.
    pub const ALL: [Self; 7] = [
        Self::Gone,
        Self::Damaged,
        Self::Stale,
        Self::TwoClusters,
        Self::Unreadable,
        Self::Shrunk,
        Self::Unproven,
    ];

    /// Returns the name used in JSON and in metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Gone => "gone",
            Self::Damaged => "damaged",
            Self::Stale => "stale",
            Self::TwoClusters => "two_clusters",
            Self::Unreadable => "unreadable",
            Self::Shrunk => "shrunk",
            Self::Unproven => "unproven",
        }
    }
}

impl ClusterStatus {
    /// Returns `true` if the cluster has a problem of the given kind.
    #[must_use]
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }

    /// Adds a problem, keeping the list sorted by severity.
    pub fn add(&mut self, kind: ProblemKind, text: impl Into<String>) {
        let index = self.problems.partition_point(|problem| problem.kind <= kind);
        self.problems.insert(index, ClusterProblem { kind, text: text.into() });
    }
}

/// The report of `etcdr drill --all-clusters`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DrillSet {
    /// One report per cluster. A restarted shard also includes the reports from before the restart.
    pub drills: Vec<DrillReport>,
    /// The clusters for which no report was produced.
    pub failures: Vec<ClusterFailure>,
}

/// The report of `etcdr copy --all-clusters`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CopySet {
    /// One report per cluster.
    pub copies: Vec<CopyReport>,
    /// The clusters whose copy did not finish.
    pub failures: Vec<ClusterFailure>,
}

/// A cluster for which a command failed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFailure {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The error message.
    pub error: String,
}

crate::has_notices!(RepositoryStatus { notes: Note });

//! Results of commands that work on all clusters.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuditVerdict, CopyReport, DrillReport, DrillVerdict};
use crate::Notice;
use crate::ids::ClusterName;

/// `etcdr status --all-clusters`, and `/status.json` of an agent without etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClustersReport {
    /// The time that ages are counted to.
    pub at: DateTime<Utc>,
    /// The repositories that were asked.
    pub repositories: Vec<RepositoryStatus>,
    /// The worst first.
    pub clusters: Vec<ClusterStatus>,
}

/// A repository that was asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RepositoryStatus {
    /// Its name in the configuration, else its URL.
    pub name: String,
    /// Whether it is a folder of other programs' files.
    pub files: bool,
    /// When it was last listed; absent if never.
    pub listed_at: Option<DateTime<Utc>>,
    /// Why it cannot be listed now. Its clusters are then shown as they were seen last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What was not looked at, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// How the backups of one cluster are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// The name of its repository.
    pub repository: String,
    /// The cluster.
    pub cluster: ClusterName,
    /// What needs a look, the worst first.
    pub problems: Vec<ClusterProblem>,
    /// The newest snapshot that nothing speaks against: its id, or the name of its file.
    pub newest: Option<String>,
    /// When that was taken.
    pub taken_at: Option<DateTime<Utc>>,
    /// Its age.
    pub age_seconds: Option<u64>,
    /// The age that it is not to exceed.
    pub target_age_seconds: u64,
    /// Up to when later changes are archived.
    pub archived_until: Option<DateTime<Utc>>,
    /// The changes of so many seconds would be lost now, at most; absent where all would be.
    pub loss_seconds: Option<u64>,
    /// When a drill last proved a restore.
    pub proven_at: Option<DateTime<Utc>>,
    /// When the last drill began.
    pub drilled_at: Option<DateTime<Utc>>,
    /// What it came to.
    pub drill: Option<DrillVerdict>,
    /// When the last audit wrote its report.
    pub audited_at: Option<DateTime<Utc>>,
    /// What it came to.
    pub audit: Option<AuditVerdict>,
    /// Whether the newest snapshot has no signature; never said of files.
    pub unsigned: bool,
    /// Number of snapshots.
    pub snapshots: u64,
    /// How many of the newest ones are damaged or cannot be read.
    pub unreadable: u64,
    /// Bytes of the newest one as it is stored.
    pub newest_bytes: Option<u64>,
    /// Bytes of everything that is stored.
    pub bytes: u64,
    /// When the cluster was last found in the repository.
    pub seen_at: DateTime<Utc>,
    /// Warnings and notes about external snapshots. Each warning is also among the problems.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<Notice>,
}

/// Something that needs a look.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterProblem {
    /// Which kind.
    pub kind: ProblemKind,
    /// What was found, for people.
    pub text: String,
}

/// Kinds of problems, the worst first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The cluster was in the repository, and is not any more.
    Gone,
    /// The last drill or audit found damage.
    Damaged,
    /// The newest snapshot is too old or holds old data, or there is none.
    Stale,
    /// Two etcd clusters save under this name in turns.
    TwoClusters,
    /// One of the newest snapshots is damaged or cannot be read.
    Unreadable,
    /// The newest snapshot is less than half as large as those before it.
    Shrunk,
    /// No drill has proven a restore lately.
    Unproven,
}

impl ProblemKind {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::Gone,
        Self::Damaged,
        Self::Stale,
        Self::TwoClusters,
        Self::Unreadable,
        Self::Shrunk,
        Self::Unproven,
    ];

    /// As in JSON, and as a label of metrics.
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
    /// Whether it has a problem of this kind.
    #[must_use]
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }

    /// Adds a problem, in its order.
    pub fn add(&mut self, kind: ProblemKind, text: impl Into<String>) {
        let at = self.problems.partition_point(|problem| problem.kind <= kind);
        self.problems.insert(at, ClusterProblem { kind, text: text.into() });
    }
}

/// `etcdr drill --all-clusters`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DrillSet {
    /// One for each cluster; of a shard that was started again, also those from before.
    pub drills: Vec<DrillReport>,
    /// Clusters without a report.
    pub failures: Vec<ClusterFailure>,
}

/// `etcdr copy --all-clusters`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CopySet {
    /// One for each cluster.
    pub copies: Vec<CopyReport>,
    /// Clusters whose copy did not come to its end.
    pub failures: Vec<ClusterFailure>,
}

/// A cluster for which a command has failed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFailure {
    /// The cluster.
    pub cluster: ClusterName,
    /// What happened.
    pub error: String,
}

crate::has_notices!(RepositoryStatus { notes: Note });

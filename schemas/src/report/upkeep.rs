//! The last prune, audit and drill of a cluster, according to its repository.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DamagedChanges;

/// The last prune, audit and drill of a cluster, on any host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Upkeep {
    /// The last prune; null if none is recorded.
    pub prune: Option<UpkeepRun>,
    /// The last audit; null if none is recorded.
    pub audit: Option<UpkeepRun>,
    /// The last drill; null if none is recorded.
    pub drill: Option<UpkeepRun>,
    /// When `upkeep install` scheduled the prune, if none has run since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prune_scheduled_at: Option<DateTime<Utc>>,
}

impl Upkeep {
    /// Combines the last run of each task.
    #[must_use]
    pub const fn new(
        prune: Option<UpkeepRun>,
        audit: Option<UpkeepRun>,
        drill: Option<UpkeepRun>,
    ) -> Self {
        Self { prune, audit, drill, prune_scheduled_at: None }
    }

    /// Returns the last run of `task`.
    #[must_use]
    pub const fn last(&self, task: UpkeepTask) -> Option<UpkeepRun> {
        match task {
            UpkeepTask::Prune => self.prune,
            UpkeepTask::Audit => self.audit,
            UpkeepTask::Drill => self.drill,
        }
    }
}

/// A task that a repository needs regularly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpkeepTask {
    /// `etcdr prune`.
    Prune,
    /// `etcdr audit`.
    Audit,
    /// `etcdr drill`.
    Drill,
}

impl UpkeepTask {
    /// All tasks.
    pub const ALL: [Self; 3] = [Self::Prune, Self::Audit, Self::Drill];

    /// Returns the name used in JSON and in metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Prune => "prune",
            Self::Audit => "audit",
            Self::Drill => "drill",
        }
    }
}

/// One run of a prune, an audit or a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpkeepRun {
    /// When the prune started, or when the audit or drill wrote its report.
    pub at: DateTime<Utc>,
    /// The result of the run.
    pub outcome: UpkeepOutcome,
    /// The damage that an audit found in the changes that `now` needs; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_changes: Option<DamagedChanges>,
}

impl UpkeepRun {
    /// Creates a run.
    #[must_use]
    pub const fn new(at: DateTime<Utc>, outcome: UpkeepOutcome) -> Self {
        Self { at, outcome, damaged_changes: None }
    }
}

/// The result of a prune, an audit or a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpkeepOutcome {
    /// Nothing needs attention.
    Ok,
    /// The run finished with warnings.
    Warnings,
    /// The run failed or was interrupted, or the audit is still running.
    Incomplete,
    /// The audit or drill found corruption.
    Damaged,
}

impl UpkeepOutcome {
    /// Returns the name used in JSON and in metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warnings => "warnings",
            Self::Incomplete => "incomplete",
            Self::Damaged => "damaged",
        }
    }
}

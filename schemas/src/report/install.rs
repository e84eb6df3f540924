//! The reports of `etcdr agent install` and `etcdr upkeep`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::RecoverInstruction;
use crate::SnapshotId;

/// The report of `etcdr agent install`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InstallReport {
    /// The name of the host.
    pub host: String,
    /// What was found and decided, one sentence each.
    pub plan: Vec<String>,
    /// What runs after the installation, and when.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<String>,
    /// The paths of the files that were written, or that `--yes` would write.
    pub files: Vec<String>,
    /// A snapshot that shows that the agent works; absent without `--yes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotId>,
    /// The duration of the installation; absent without `--yes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub milliseconds: Option<u64>,
    /// The commands to run elsewhere: for a drill, for pruning and on a replacement machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instructions: Vec<RecoverInstruction>,
}

/// The report of `etcdr upkeep install` and `etcdr upkeep uninstall`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpkeepInstallReport {
    /// The name of the host.
    pub host: String,
    /// The selected tasks: `prune`, `audit` or `drill`.
    pub tasks: Vec<String>,
    /// What was found and decided, one sentence each.
    pub plan: Vec<String>,
    /// What runs after the installation, and when.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<String>,
    /// The paths of the files that were written or removed, or that would be with `--yes`.
    pub files: Vec<String>,
    /// Whether the plan was applied.
    pub applied: bool,
    /// The steps that enable the prune, if its timer is left off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instructions: Vec<RecoverInstruction>,
}

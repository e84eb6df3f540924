//! The report of `etcdr demo`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The report of `etcdr demo`, with the result of each stage.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DemoReport {
    /// The etcd version.
    pub etcd_version: String,
    /// The stages and their durations.
    pub stages: Vec<DemoStage>,
    /// Whether the restored cluster is identical to the original.
    pub identical: bool,
}

/// One stage of the demo.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DemoStage {
    /// The name of the stage.
    pub name: String,
    /// The duration, in seconds.
    pub seconds: f64,
    /// A description of the result.
    pub outcome: String,
}

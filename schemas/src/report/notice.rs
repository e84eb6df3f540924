//! The payload of the webhook for drill notifications.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drill_history::DrillSummary;
use crate::ids::ClusterName;

/// The payload sent to the `notify` webhook when a drill fails, or succeeds after a failure.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DrillNotice {
    /// The event that triggered the notification.
    pub event: DrillEvent,
    /// A human-readable description of the event. Chat services display this field.
    pub text: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The repository ID.
    pub repository_id: String,
    /// A summary of the drill.
    pub drill: DrillSummary,
}

/// A drill event that triggers a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DrillEvent {
    /// The drill found that the backup is bad.
    BackupBad,
    /// The drill could not run, so the backup was not tested.
    NotCarriedOut,
    /// A drill succeeded after an earlier failure.
    Recovered,
}

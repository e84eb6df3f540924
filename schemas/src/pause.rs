//! Pause records, which pause schedules for all agents of a cluster.
//!
//! The records are stored next to the locks, and are numbered from 0 for each etcd cluster. Each
//! record has the complete state after one change, so only the newest record applies. An agent
//! creates the next record with a conditional write. If two agents make a change at the same time,
//! the second agent therefore builds on the first agent's record.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum size of a pause record, in bytes.
pub const MAX_PAUSE_BYTES: u64 = 256 << 10;

/// The schedules that are paused for all agents, as of one change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PauseRecord {
    /// A random string that identifies the agent process that wrote the record.
    pub instance: String,
    /// The name of that agent.
    pub agent: String,
    /// When the record was written, by that agent's clock. Informational only.
    pub written_at: DateTime<Utc>,
    /// The active pauses; empty if nothing is paused.
    #[serde(default)]
    pub pauses: Vec<SharedPause>,
}

/// A pause that applies to all agents of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SharedPause {
    /// The schedule name. If absent, the pause applies to all schedules, including any added later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The name of the agent that received the pause request.
    pub by: String,
    /// When the pause started, by that agent's clock.
    pub since: DateTime<Utc>,
}

/// Returns the pause that applies to `schedule`, preferring one that names the schedule over one
/// for all schedules.
#[must_use]
pub fn find_pause<'a>(pauses: &'a [SharedPause], schedule: &str) -> Option<&'a SharedPause> {
    let specific = pauses.iter().find(|pause| pause.schedule.as_deref() == Some(schedule));
    specific.or_else(|| pauses.iter().find(|pause| pause.schedule.is_none()))
}

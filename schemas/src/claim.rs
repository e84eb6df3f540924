//! Lock records ("claims"), which assign each scheduled run to one agent.
//!
//! The records of a run are numbered from 0 and created with conditional writes. The agent that
//! creates the next record holds the lock. The holder renews the lock in the same way, so a renewal
//! and a takeover compete for the same object key, and the storage backend accepts only one of
//! them. An agent needs only its own clock to detect a stale lock.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::{MemberId, SnapshotId};

/// The maximum size of a lock record, in bytes.
pub const MAX_CLAIM_BYTES: u64 = 64 << 10;

/// A lock record, which assigns a scheduled run to one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClaimRecord {
    /// A random string that identifies the agent process, because agent names need not be unique.
    pub instance: String,
    /// The agent name.
    pub agent: String,
    /// The ID of the agent's local member, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberId>,
    /// When the record was written, by the agent's clock. Informational only.
    pub written_at: DateTime<Utc>,
    /// The progress of the scheduled run.
    #[serde(flatten)]
    pub stage: ClaimStage,
}

/// The progress of a scheduled run, as recorded by the lock holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "stage", rename_all = "snake_case")]
pub enum ClaimStage {
    /// The run is in progress.
    Working,
    /// The lock holder is about to write a snapshot manifest.
    Committing {
        /// The snapshot ID.
        id: SnapshotId,
    },
    /// The run has finished and does not need to be repeated.
    Done {
        /// The snapshots that the run produced.
        #[serde(default)]
        ids: Vec<SnapshotId>,
    },
    /// The run failed. Another agent may retry it.
    Failed {
        /// The error message.
        error: String,
    },
}

impl ClaimStage {
    /// Returns `true` if the lock holder has recorded neither success nor failure yet.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self, Self::Working | Self::Committing { .. })
    }
}

/// The agent and schedule that triggered a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trigger {
    /// The agent name.
    pub agent: String,
    /// The schedule name; absent for an on-demand snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The scheduled time of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tick: Option<DateTime<Utc>>,
}

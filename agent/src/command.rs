//! Requests that a running agent receives through its admin API or from a signal.

use std::sync::Arc;

use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::Level;
use etcdr_schemas::{Notice, Progress, SnapshotId};
use etcdr_upkeep::maintenance::Round;
use tokio::sync::oneshot;

use crate::Error;

/// The channel on which the agent sends the result of a [`Command`].
pub type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// A request to the agent's main loop.
pub enum Command {
    /// Takes a snapshot immediately. The local member is used if its data matches the majority's.
    Save {
        /// Receives progress updates while the snapshot is taken.
        progress: Arc<dyn Progress>,
        /// Receives the snapshot manifests and the warnings. There are two manifests if the members
        /// have different data and neither side has a majority.
        reply: Reply<(Vec<Manifest>, Vec<Notice>)>,
    },
    /// Verifies a snapshot.
    Verify {
        /// The ID of the snapshot to verify.
        id: SnapshotId,
        /// The verification level.
        level: Level,
        /// Receives a description of each problem. The list is empty if the snapshot is intact.
        reply: Reply<Vec<String>>,
    },
    /// Pauses or resumes one schedule or all schedules.
    Pause {
        /// The name of the schedule, or `None` for all schedules.
        schedule: Option<String>,
        /// `true` to pause, or `false` to resume.
        pause: bool,
        /// Whether the change applies to all agents of the cluster rather than only this agent.
        all: bool,
        /// Receives the names of the schedules whose state changed.
        reply: Reply<Vec<String>>,
    },
    /// Starts a defragmentation round immediately, and replies when the round has finished.
    Defragment {
        /// Whether to also defragment members that are below the configured thresholds.
        force: bool,
        /// Receives the result of the round.
        reply: Reply<Round>,
    },
    /// Reloads the configuration.
    Reload,
}

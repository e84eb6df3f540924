//! The comparisons of a snapshot with timelines that its manifest records.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Position, TimelineId};
use crate::manifest::Manifest;
use crate::revision::Revision;

/// The name of the manifest field that contains the [`TimelineCheck`]s.
const MANIFEST_FIELD: &str = "timelines";

/// The maximum number of timelines that one manifest has answers about.
pub const MAX_TIMELINE_CHECKS: usize = 16;

/// The result of comparing a snapshot with the changes of a timeline when the snapshot was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TimelineCheck {
    /// The timeline.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The last revision of the timeline that was compared.
    pub revision: Revision,
    /// The position at `revision`, if the segments have positions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// Whether the snapshot has the timeline's writes up to `revision`.
    pub answer: TimelineAnswer,
}

/// Whether a snapshot has the writes of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimelineAnswer {
    /// The member had the same records as the timeline.
    Contains,
    /// The member had other records, or the cluster was behind an end that was read earlier.
    Lacks,
    /// Nothing could be compared.
    #[serde(other)]
    Unknown,
}

impl TimelineCheck {
    /// Creates the result of a comparison with `timeline` up to `revision`.
    #[must_use]
    pub const fn new(
        timeline: TimelineId,
        revision: Revision,
        position: Option<Position>,
        answer: TimelineAnswer,
    ) -> Self {
        Self { timeline, revision, position, answer }
    }
}

impl Manifest {
    /// Returns the recorded comparisons of the snapshot with timelines. An invalid record counts as
    /// absent.
    #[must_use]
    pub fn timeline_checks(&self) -> Vec<TimelineCheck> {
        let checks = self.extra.get(MANIFEST_FIELD).and_then(|value| Vec::deserialize(value).ok());
        checks.filter(|checks| checks.len() <= MAX_TIMELINE_CHECKS).unwrap_or_default()
    }

    /// Stores the first [`MAX_TIMELINE_CHECKS`] of `checks`, replacing any earlier ones.
    pub fn set_timeline_checks(&mut self, checks: &[TimelineCheck]) {
        self.extra.remove(MANIFEST_FIELD);
        let checks = checks.get(..MAX_TIMELINE_CHECKS).unwrap_or(checks);
        if let (false, Ok(value)) = (checks.is_empty(), serde_json::to_value(checks)) {
            self.extra.insert(MANIFEST_FIELD.to_owned(), value);
        }
    }
}

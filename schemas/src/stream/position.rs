//! Positions, which identify a state of a timeline by its content, and the recorded comparisons of
//! snapshots with timelines.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{RowSum, SegmentHeader, TimelineId};
use crate::manifest::Manifest;
use crate::revision::Revision;

/// The name of the header field that contains the position before the segment's first revision.
const HEADER_FIELD: &str = "position";

/// The name of the manifest field that contains the [`TimelineCheck`]s.
const MANIFEST_FIELD: &str = "timelines";

/// The maximum number of timelines that one manifest has answers about.
pub const MAX_TIMELINE_CHECKS: usize = 16;

/// A state of a timeline: the checksum of all records after `anchor` and up to `revision`. It does
/// not depend on how the records are divided into segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Position {
    /// The revision after which the checksum starts.
    pub anchor: Revision,
    /// The last revision that the checksum includes.
    pub revision: Revision,
    /// The checksum of the records.
    pub sum: RowSum,
}

impl Position {
    /// Returns the position at which a new checksum starts.
    #[must_use]
    pub fn anchored_at(revision: Revision) -> Self {
        Self { anchor: revision, revision, sum: RowSum::default() }
    }

    /// Returns the position at `revision`, given the checksum of the records since this position.
    #[must_use]
    pub fn advance(self, revision: Revision, records: RowSum) -> Self {
        let length = usize::try_from(records.bytes).unwrap_or(usize::MAX);
        let crc32c = crc32c::crc32c_combine(self.sum.crc32c, records.crc32c, length);
        let bytes = self.sum.bytes.saturating_add(records.bytes);
        Self { revision, sum: RowSum { crc32c, bytes }, ..self }
    }

    /// Returns whether two positions in one timeline are the same state, or `None` if they do not
    /// cover the same revisions.
    #[must_use]
    pub fn matches(&self, other: &Self) -> Option<bool> {
        let is_comparable = (self.anchor, self.revision) == (other.anchor, other.revision);
        is_comparable.then_some(self.sum == other.sum)
    }
}

impl SegmentHeader {
    /// Returns the position that the segment continues. Older versions do not store one, and an
    /// invalid one counts as absent.
    #[must_use]
    pub fn start_position(&self) -> Option<Position> {
        let start = Position::deserialize(self.extra.get(HEADER_FIELD)?).ok()?;
        let is_own = start.revision.0.checked_add(1) == Some(self.first.0);
        (is_own && start.anchor <= start.revision).then_some(start)
    }

    /// Returns the position after the segment's last revision.
    #[must_use]
    pub fn end_position(&self) -> Option<Position> {
        self.start_position().map(|start| start.advance(self.last, self.sum))
    }

    /// Stores the position that the segment continues.
    pub fn set_start_position(&mut self, start: Position) {
        if let Ok(value) = serde_json::to_value(start) {
            self.extra.insert(HEADER_FIELD.to_owned(), value);
        }
    }
}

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

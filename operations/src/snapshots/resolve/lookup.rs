//! The result of a lookup, which exists only once it has been checked for newer data.

use etcdr_schemas::Notice;

use super::Resolution;
use crate::Error;
use crate::archive::{Position, Seen};
use crate::support::skipped::SkippedData;

/// The data that a reference resolves to, with any newer data that the choice has left behind.
#[must_use]
pub struct Lookup<T> {
    resolution: Resolution<T>,
    position: Option<Position>,
    left_behind: LeftBehind,
}

/// The data that is newer than the chosen data, or may be.
#[derive(Debug, Clone, Default)]
pub struct LeftBehind(pub(crate) Vec<SkippedData>);

impl LeftBehind {
    pub(super) fn notices(&self) -> impl Iterator<Item = Notice> {
        self.0.iter().map(SkippedData::notice)
    }
}

impl<T> Lookup<T> {
    /// Compares the `position` of a result with everything that was `seen`.
    pub(super) fn check(
        result: Result<T, Error>,
        position: Option<Position>,
        seen: Seen,
        mut notices: Vec<Notice>,
    ) -> Self {
        let left_behind = LeftBehind(seen.left_behind(position));
        notices.extend(seen.notes);
        Self { resolution: Resolution { result, secondary: None, notices }, position, left_behind }
    }

    /// Returns the lookup of a file, or one that has failed before it saw any backup.
    pub(super) fn without_choice(result: Result<T, Error>) -> Self {
        Self::check(result, None, Seen::default(), Vec::new())
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Lookup<U> {
        let Resolution { result, secondary, notices } = self.resolution;
        let resolution = Resolution { result: result.map(convert), secondary, notices };
        Lookup { resolution, position: self.position, left_behind: self.left_behind }
    }

    /// Adds the outcome of the choice between the repositories.
    pub(super) fn after_selection(
        mut self,
        secondary: Option<String>,
        notices: Vec<Notice>,
        left_behind: LeftBehind,
    ) -> Self {
        self.resolution.secondary = secondary;
        self.resolution.notices.splice(..0, notices);
        self.left_behind.0.extend(left_behind.0);
        self
    }

    /// Returns the position of a snapshot or a point in time in a repository.
    pub(crate) const fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the result, with a warning for all data that was left behind.
    #[must_use]
    pub fn into_resolution(mut self) -> Resolution<T> {
        self.resolution.notices.splice(..0, self.left_behind.notices());
        self.resolution
    }

    /// Returns the result, and appends the data that was left behind to `skipped`.
    pub(crate) fn record_in(self, skipped: &mut Vec<SkippedData>) -> Resolution<T> {
        skipped.extend(self.left_behind.0);
        self.resolution
    }

    /// Returns the result, and appends all warnings and notes to `notices`.
    pub(super) fn report_in(self, notices: &mut Vec<Notice>) -> Result<T, Error> {
        let resolution = self.into_resolution();
        notices.extend(resolution.notices);
        resolution.result
    }
}

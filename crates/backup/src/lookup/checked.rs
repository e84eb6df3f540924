//! The result of a lookup, which exists only once it has been checked for newer data.

use etcdr_schemas::Notice;
use etcdr_setup::support::alternative::{Alternative, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;

use super::Resolution;
use super::signatures::Unverified;
use crate::Error;
use crate::archive::{Position, Seen};

/// The data that a reference resolves to, with any newer data that the choice has left behind.
#[must_use]
pub struct Lookup<T> {
    resolution: Resolution<T>,
    position: Option<Position>,
    /// The result, or else the newest data that a failed search could have restored.
    restorable: Option<PinnedPoint>,
    left_behind: LeftBehind,
    unverified: Option<Unverified>,
}

/// The data that is newer than the chosen data, or may be.
#[derive(Debug, Clone, Default)]
pub struct LeftBehind {
    /// The data that could not be evaluated.
    pub skipped: Vec<SkippedData>,
    /// The restorable data that is not known to continue the chosen data.
    pub(super) rivals: Vec<Alternative>,
}

impl LeftBehind {
    /// Returns a warning for all data that was skipped.
    pub fn notices(&self) -> impl Iterator<Item = Notice> {
        self.skipped.iter().map(SkippedData::notice)
    }

    /// Returns the data that can be restored instead of the chosen data.
    pub fn alternatives(&self) -> Vec<Alternative> {
        let newer = self.skipped.iter().filter_map(|skipped| skipped.alternative.clone());
        self.rivals.iter().cloned().chain(newer).collect()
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
        let skipped = seen.left_behind(position);
        let left_behind = LeftBehind { skipped, rivals: seen.alternatives };
        let restorable = position.or(seen.readable).map(PinnedPoint::from);
        notices.extend(seen.notes);
        let resolution = Resolution { result, secondary: None, notices };
        Self { resolution, position, restorable, left_behind, unverified: None }
    }

    /// Records that a found key does not verify the result, and adds the warning.
    pub(super) fn with_unverified(mut self, unverified: Option<Unverified>) -> Self {
        self.resolution.notices.extend(unverified.as_ref().map(Unverified::notice));
        Self { unverified, ..self }
    }

    /// Returns the lookup of an external file, which was compared with the files around it.
    pub(super) fn of_file(result: T, point: Option<PinnedPoint>, left_behind: LeftBehind) -> Self {
        Self { restorable: point, left_behind, ..Self::without_choice(Ok(result)) }
    }

    /// Returns the lookup of a file, or one that has failed before it saw any backup.
    pub(super) fn without_choice(result: Result<T, Error>) -> Self {
        Self::check(result, None, Seen::default(), Vec::new())
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Lookup<U> {
        let Resolution { result, secondary, notices } = self.resolution;
        let resolution = Resolution { result: result.map(convert), secondary, notices };
        let Self { position, restorable, left_behind, unverified, .. } = self;
        Lookup { resolution, position, restorable, left_behind, unverified }
    }

    /// Adds the outcome of the choice between the repositories.
    pub(super) fn after_selection(
        mut self,
        secondary: Option<String>,
        notices: Vec<Notice>,
        left_behind: LeftBehind,
    ) -> Self {
        let own_newer = self.left_behind.skipped.iter_mut().flat_map(|own| &mut own.alternative);
        for alternative in own_newer.chain(&mut self.left_behind.rivals) {
            alternative.point.repository.clone_from(&secondary);
        }
        if let Some(point) = &mut self.restorable {
            point.repository.clone_from(&secondary);
        }

        self.resolution.secondary = secondary;
        self.resolution.notices.splice(..0, notices);
        self.left_behind.skipped.extend(left_behind.skipped);
        self.left_behind.rivals.extend(left_behind.rivals);
        self
    }

    /// Returns the position of a snapshot or a point in time in a repository.
    pub const fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the resolved data, unless the lookup has failed.
    pub(crate) fn value(&self) -> Option<&T> {
        self.resolution.result.as_ref().ok()
    }

    /// Returns the pinned name of the result, or else of the newest data that can be restored.
    pub(crate) const fn restorable(&self) -> Option<&PinnedPoint> {
        self.restorable.as_ref()
    }

    /// Returns the secondary repository that the lookup has selected.
    pub(super) fn secondary(&self) -> Option<&str> {
        self.resolution.secondary.as_deref()
    }

    /// Returns the reason why the chosen data is not verified, if there is one.
    pub const fn unverified(&self) -> Option<&Unverified> {
        self.unverified.as_ref()
    }

    /// Returns the data that is newer than the chosen data, or may be.
    pub const fn left_behind(&self) -> &LeftBehind {
        &self.left_behind
    }

    /// Returns the result, with a warning for all data that was left behind.
    #[must_use]
    pub fn into_resolution(mut self) -> Resolution<T> {
        self.resolution.notices.splice(..0, self.left_behind.notices());
        self.resolution
    }

    /// Returns the result, and appends the data that was left behind to `skipped`.
    pub fn record_in(self, skipped: &mut Vec<SkippedData>) -> Resolution<T> {
        skipped.extend(self.left_behind.skipped);
        self.resolution
    }

    /// Returns the result, and appends all warnings and notes to `notices`.
    pub(super) fn report_in(self, notices: &mut Vec<Notice>) -> Result<T, Error> {
        let resolution = self.into_resolution();
        notices.extend(resolution.notices);
        resolution.result
    }
}

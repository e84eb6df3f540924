//! Explains why newer data was not chosen, and how to restore it.

use etcdr_repository::SnapshotName;
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;

use super::{Place, Position, SightedData, Sighting};

impl Sighting {
    pub(super) fn describe(&self, chosen: &Position) -> SkippedData {
        let Self { name, revision, .. } = self;
        let skipped = match (&self.place, self.data) {
            (Place::Spool, _) => SkippedData::spooled(name, *revision),
            (Place::LocalState(error), _) => SkippedData::unreadable(
                name,
                format!("this host has seen revision {revision} there, but now: {error}"),
                "Make that repository available.",
            ),
            (Place::OtherRepository(repository), _) => SkippedData::unreadable(
                name,
                format!("it reaches revision {revision}, but is only in repository {repository}"),
                format!("Run the command with `--repository {repository}`."),
            ),
            (Place::ChosenRepository, SightedData::Snapshot { id, is_in_future }) => {
                let date = if is_in_future { "in the future" } else { "too early" };
                SkippedData::unreadable(
                    name,
                    format!("it has revision {revision}, but is dated {date}"),
                    format!(
                        "Check the clocks of this host and of the one that saved it. To use it \
                         regardless, pass `{id}` as the name."
                    ),
                )
            }
            (Place::ChosenRepository, SightedData::Changes(_)) => SkippedData::unreadable(
                name,
                format!(
                    "it reaches revision {revision}, but no changes lead there from revision {}",
                    chosen.revision
                ),
                "Run `etcdr stream status` to see the gap, and recover the missing segments from a \
                 replica or from the bucket's old versions.",
            ),
        };
        let mut skipped = skipped.reaching(Some(*revision));
        skipped.alternative = self.as_alternative();
        skipped
    }

    /// Returns the way to restore the data. Archived changes that no plan reached have none.
    fn as_alternative(&self) -> Option<Alternative> {
        match (&self.place, self.data) {
            (Place::Spool, SightedData::Changes(timeline)) => {
                let name = SnapshotName::in_timeline(self.revision, timeline.id);
                let point = PinnedPoint::new(&name, self.revision);
                Some(Alternative { point, kind: AlternativeKind::Spooled })
            }
            (Place::ChosenRepository, SightedData::Snapshot { id, .. }) => {
                let point = PinnedPoint::new(&id, self.revision);
                Some(Alternative { point, kind: AlternativeKind::Newer })
            }
            (Place::OtherRepository(repository), SightedData::Snapshot { id, .. }) => {
                let mut point = PinnedPoint::new(&id, self.revision);
                point.repository = Some(repository.clone());
                Some(Alternative { point, kind: AlternativeKind::Newer })
            }
            _ => None,
        }
    }
}

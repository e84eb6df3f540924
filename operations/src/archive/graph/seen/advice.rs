//! Explains why newer data was not chosen, and how to restore it.

use super::{Place, Position, SightedData, Sighting};
use crate::support::skipped::SkippedData;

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
        skipped.reaching(Some(*revision))
    }
}

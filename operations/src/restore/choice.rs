//! Decides whether a restore may use the data that a moving name has resolved to.
//!
//! `now`, `latest` and `@TIME` leave the choice to etcdr. If other restorable data may be what the
//! operator wants, a restore stops and offers each under a pinned name, which needs no further
//! confirmation. Data that could not be checked is only a warning: it must not prevent a restore.

use etcdr_repository::SnapshotName;
use etcdr_schemas::{Notice, Revision};

use crate::archive::{ForkedChanges, forked_changes};
use crate::lookup::{
    LeftBehind, Locate, Lookup, Query, Reference, Resolver, Selection, Source, Unverified,
};
use crate::support::alternative::{Alternative, AlternativeKind, PinnedPoint};

/// The data that a name has resolved to, and the other data that it could have meant.
#[derive(Debug, Clone)]
pub struct Choice {
    name: SnapshotName,
    /// The secondary repository that was selected for the lookup.
    repository: Option<String>,
    /// `None` until a lookup has succeeded.
    chosen: Option<PinnedPoint>,
    alternatives: Vec<Alternative>,
    /// The warnings about the data that the lookup could not check.
    unchecked: Vec<Notice>,
    unverified: Option<Unverified>,
}

/// The refusal to choose between several recovery points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ambiguity {
    /// The moving name.
    pub name: SnapshotName,
    /// The data that the name has resolved to.
    pub chosen: PinnedPoint,
    /// The other data, with lost data first.
    pub alternatives: Vec<Alternative>,
    /// The reason to suspect that the chosen data is forged.
    pub unverified: Option<Unverified>,
    /// The warnings about data that could not be checked, which a pinned name does not repeat.
    pub unchecked: Vec<Notice>,
}

impl Choice {
    /// Starts with the name that the operator has typed.
    #[must_use]
    pub const fn new(name: SnapshotName) -> Self {
        Self {
            name,
            repository: None,
            chosen: None,
            alternatives: Vec::new(),
            unchecked: Vec::new(),
            unverified: None,
        }
    }

    /// Adds a selection that preceded the lookup, and the data that it has left behind.
    pub fn add_selection(&mut self, selection: &Selection, left_behind: &LeftBehind) {
        self.repository.clone_from(&selection.secondary);
        self.alternatives.extend(left_behind.alternatives());
    }

    /// Adds the result of resolving the name, with the forks that raise an alarm.
    pub async fn add_lookup<P>(&mut self, lookup: &Lookup<Source<P>>) {
        let Some(source) = lookup.value() else { return };
        self.chosen = lookup.restorable().cloned();
        let mut alternatives = lookup.left_behind().alternatives();
        for skipped in &lookup.left_behind().skipped {
            if skipped.alternative.is_none() {
                self.unchecked.push(skipped.notice());
            }
        }

        if let Source::Snapshot(opened, _) | Source::PointInTime(opened, _) = source
            && self.means_newest()
        {
            let forks = forked_changes(&opened.repository, &opened.settings.config.cluster);
            for fork in Box::pin(forks).await.unwrap_or_default() {
                if fork.is_alarm_active(opened.now) {
                    alternatives.push(Alternative::from(&fork));
                }
            }
        }

        self.unverified = lookup.unverified().cloned();
        if let Source::Snapshot(opened, _) | Source::PointInTime(opened, _) = source
            && let Some(unverified) = &mut self.unverified
        {
            let identities = opened.settings.identities().unwrap_or_default();
            let query = Query::new(&self.name, matches!(source, Source::Snapshot(..)));
            unverified.signed = Box::pin(query.find_signed(&opened.finder(&identities))).await;
        }

        let points = alternatives.iter_mut().map(|alternative| &mut alternative.point);
        let signed = self.unverified.iter_mut().flat_map(|unverified| &mut unverified.signed);
        for point in points.chain(signed).chain(&mut self.chosen) {
            point.repository = point.repository.take().or_else(|| self.repository.clone());
        }
        self.alternatives.extend(alternatives);
    }

    /// Adds what `now` would restore, if the name is `latest` and so ignores the change archive.
    pub async fn add_archived_changes(&mut self, resolver: &Resolver<'_>) {
        let has_archive = !resolver.settings.config.repository.has_files();
        if !self.name.is_latest() || resolver.snapshot_only || !has_archive {
            return;
        }

        let now = self.name.cluster_id().map_or_else(SnapshotName::now, SnapshotName::now_of);
        let lookup = Box::pin(resolver.look_up(&Reference::Name(now), Locate)).await;
        let mut newer = lookup.left_behind().alternatives();
        newer.retain(|alternative| alternative.kind == AlternativeKind::Spooled);
        if let Some(point) = lookup.restorable().cloned() {
            newer.push(Alternative { point, kind: AlternativeKind::Newer });
        }
        self.alternatives.extend(newer);
        self.unchecked.extend(lookup.unverified().map(Unverified::notice));
    }

    /// Forgets the data that continues the source, because that source has turned out corrupt.
    pub fn forget_newer_data(&mut self) {
        self.alternatives.retain(|alternative| alternative.kind != AlternativeKind::Newer);
    }

    /// Allows the restore. `replayed` is the revision that a WAL has added to the chosen data.
    ///
    /// # Errors
    /// Fails if the name is a moving one, and other restorable data may be the right choice, or a
    /// found key does not verify the chosen data.
    pub fn confirm(&self, replayed: Option<Revision>) -> Result<(), Box<Ambiguity>> {
        let Some(mut chosen) = self.chosen.clone() else { return Ok(()) };
        if !self.means_newest() && self.name.time().is_none() {
            return Ok(());
        }

        chosen.revision = replayed.unwrap_or(chosen.revision);
        let mut alternatives: Vec<Alternative> = Vec::new();
        for alternative in &self.alternatives {
            let counts = match alternative.kind {
                // A time says on which side of a break it lies.
                AlternativeKind::Lost(_) => self.means_newest(),
                AlternativeKind::Newer | AlternativeKind::Spooled => {
                    alternative.point.revision > chosen.revision
                }
                AlternativeKind::Disputed => true,
            };
            let name = &alternative.point.name;
            if counts && alternatives.iter().all(|known| known.point.name != *name) {
                alternatives.push(alternative.clone());
            }
        }

        let unverified = self.unverified.clone().filter(|it| it.prevents(&self.name));
        if alternatives.is_empty() && unverified.is_none() {
            return Ok(());
        }
        alternatives.sort_by_key(|other| !matches!(other.kind, AlternativeKind::Lost(_)));
        Err(Box::new(Ambiguity {
            name: self.name.clone(),
            chosen,
            alternatives,
            unverified,
            unchecked: self.unchecked.clone(),
        }))
    }

    const fn means_newest(&self) -> bool {
        self.name.is_now() || self.name.is_latest()
    }
}

impl From<&ForkedChanges> for Alternative {
    fn from(fork: &ForkedChanges) -> Self {
        let cause = format!("agent {} read changes that differ from the archived ones", fork.agent);
        Self { point: PinnedPoint::new(&fork.name, fork.last), kind: AlternativeKind::Lost(cause) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the revisions that a refusal offers instead of the chosen revision 10.
    fn offered(name: &str, others: &[(AlternativeKind, i64)], replayed: Option<i64>) -> Vec<i64> {
        let point = |revision| PinnedPoint::new(&revision, Revision(revision));
        let mut choice = Choice::new(name.parse().unwrap());
        choice.chosen = Some(point(10));
        for (kind, revision) in others.iter().cloned() {
            choice.alternatives.push(Alternative { point: point(revision), kind });
        }

        let Err(refusal) = choice.confirm(replayed.map(Revision)) else { return Vec::new() };
        refusal.alternatives.iter().map(|other| other.point.revision.0).collect()
    }

    #[test]
    fn only_a_moving_name_is_refused_and_only_for_data_that_it_could_mean() {
        use AlternativeKind::{Disputed, Lost, Newer, Spooled};
        let all = [(Newer, 11), (Spooled, 12), (Disputed, 3), (Lost(String::new()), 5)];
        let cases: [(&str, &[i64]); 8] = [
            ("now", &[5, 11, 12, 3]),
            ("latest", &[5, 11, 12, 3]),
            ("latest@cdf818194e3a8c32", &[5, 11, 12, 3]),
            ("@2026-11-22T07:00:00Z", &[11, 12, 3]),
            ("latest~1", &[]),
            ("@r10", &[]),
            ("@r10@cdf818194e3a8c32-0000", &[]),
            ("20261122T070000Z-r00000000000000000010-1a2b3c4d", &[]),
        ];
        for (name, expected) in cases {
            assert_eq!(offered(name, &all, None), expected, "{name}");
        }

        assert_eq!(offered("latest", &[(Newer, 10), (Newer, 9)], None), [0; 0], "nothing newer");
        assert_eq!(offered("latest", &[(Newer, 11), (Newer, 11)], None), [11], "offered once");
        assert_eq!(offered("latest", &all, Some(11)), [5, 12, 3], "a WAL has some changes");
    }
}

//! Hands out the data that will be restored, exported or written back, if its name is clear.
//!
//! `now`, `latest` and `@TIME` leave the choice to etcdr. If other restorable data may be what the
//! operator wants, the command stops and offers each under a pinned name, which needs no further
//! confirmation. Data that could not be checked is only a warning: it must not prevent a restore.
//!
//! The functions that write such data take a [`Choice`]. Only this module makes one from a name,
//! and the only way to take its data applies the rules.

use std::fmt;
use std::path::PathBuf;

use etcdr_repository::SnapshotName;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Notice, Revision, SnapshotId};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};

use super::depth::Depth;
use super::{
    LeftBehind, Locate, Lookup, Query, Reference, Resolution, Resolver, Selection, Source, Stored,
    Unverified,
};
use crate::Error;
use crate::archive::{Finder, ForkedChanges, FoundPoint, forked_changes};

/// The data that a reference has resolved to, with the other data that it could have meant.
pub struct Choice<P> {
    source: Source<P>,
    /// `None` for a path.
    meanings: Option<Meanings>,
}

/// A choice for which only the repository has been selected.
#[derive(Debug, Clone)]
pub struct PendingChoice {
    /// The repository, and the name to resolve in it.
    pub selection: Selection,
    /// The newer data outside that repository.
    pub left_behind: LeftBehind,
    meanings: Meanings,
}

/// Everything that a name could mean.
#[derive(Debug, Clone)]
struct Meanings {
    /// The name that the operator has typed.
    name: SnapshotName,
    /// The secondary repository that was selected before the lookup.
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
    /// The newest data and the signed data, if they differ.
    pub unverified: Option<Unverified>,
    /// The warnings about data that could not be checked, which a pinned name does not repeat.
    pub unchecked: Vec<Notice>,
}

impl Resolver<'_> {
    /// Resolves a reference whose data will be restored, exported or written back.
    pub async fn choose<P, D: Depth<P>>(
        &self,
        reference: &Reference,
        depth: D,
    ) -> Lookup<Choice<P>> {
        let lookup = Box::pin(self.look_up(reference, depth));
        let Reference::Name(name) = reference else {
            return lookup.await.map(|source| Choice { source, meanings: None });
        };

        let (lookup, meanings) = tokio::join!(lookup, Box::pin(self.begin_meanings(name)));
        Box::pin(meanings.complete(lookup)).await
    }

    /// Like [`Self::choose`] and [`Choice::confirm`], for some keys that are written back. The
    /// operator wants their earlier values, so `latest` is not compared with the change archive.
    pub(crate) async fn choose_keys<P>(
        &self,
        reference: &Reference,
        depth: impl Depth<P>,
    ) -> Resolution<Source<P>> {
        let lookup = Box::pin(self.look_up(reference, depth)).await;
        let Reference::Name(name) = reference else { return lookup.into_resolution() };

        let choice = Box::pin(Meanings::new(name.clone()).complete(lookup)).await;
        let Resolution { result, secondary, notices } = choice.into_resolution();
        Resolution { result: result.and_then(Choice::confirm), secondary, notices }
    }

    /// Does the first half of [`Self::choose`], for a command that needs the repository first.
    pub async fn begin_choice(&self, name: &SnapshotName) -> PendingChoice {
        let ((selection, left_behind), mut meanings) =
            tokio::join!(Box::pin(self.select(name)), Box::pin(self.begin_meanings(name)));
        meanings.repository.clone_from(&selection.secondary);
        meanings.alternatives.extend(left_behind.alternatives());
        PendingChoice { selection, left_behind, meanings }
    }

    async fn begin_meanings(&self, name: &SnapshotName) -> Meanings {
        let mut meanings = Meanings::new(name.clone());
        if name.is_latest() && !self.snapshot_only && !self.settings.config.repository.has_files() {
            let now = name.cluster_id().map_or_else(SnapshotName::now, SnapshotName::now_of);
            meanings.add_archived_changes(&self.look_up(&Reference::Name(now), Locate).await);
        }
        meanings
    }
}

impl PendingChoice {
    /// Resolves `name` with a `resolver` for the selected repository. It is the name of the
    /// selection, or that of an earlier point if the data of that name is corrupt.
    pub async fn resolve<P, D: Depth<P>>(
        &self,
        resolver: &Resolver<'_>,
        name: &SnapshotName,
        depth: D,
    ) -> Lookup<Choice<P>> {
        let mut meanings = self.meanings.clone();
        if *name != self.selection.name {
            meanings.forget_newer_data();
        }
        let lookup = Box::pin(resolver.look_up(&Reference::Name(name.clone()), depth)).await;
        Box::pin(meanings.complete(lookup)).await
    }
}

impl Query<'_> {
    /// Does what [`Resolver::choose`] and [`Choice::confirm`] do, within one open repository.
    pub async fn choose(
        &self,
        finder: &Finder<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Stored<FoundPoint>, Error> {
        let mut meanings = Meanings::new(self.name.clone());
        if self.name.is_latest() {
            let now = self.cluster_id.map_or_else(SnapshotName::now, SnapshotName::now_of);
            meanings.add_archived_changes(&Query::new(&now, false).look_up(finder, Locate).await);
        }

        let lookup = self.look_up(finder, Locate).await;
        if lookup.value().is_some() {
            meanings.add_lookup(&lookup);
            Box::pin(meanings.add_repository(*self, finder, lookup.left_behind())).await;
            meanings.confirm(None)?;
        }
        lookup.report_in(notices)
    }
}

impl<P> Choice<P> {
    /// Returns the choice of a local file.
    pub const fn of_file(path: PathBuf) -> Self {
        Self { source: Source::File(path), meanings: None }
    }

    /// Returns the ID of a chosen snapshot, as [`Source::snapshot_id`] does.
    #[must_use]
    pub fn snapshot_id(&self) -> Option<SnapshotId> {
        self.source.snapshot_id()
    }

    /// Lends the data to the checks that precede its use.
    pub const fn for_checks(&self) -> &Source<P> {
        &self.source
    }

    /// Returns the reason why [`Self::confirm`] would fail.
    pub fn ambiguity(&self) -> Option<Box<Ambiguity>> {
        self.meanings.as_ref()?.ambiguity(None)
    }

    /// Returns the data.
    ///
    /// # Errors
    /// Returns [`Error::AmbiguousName`] if the name is a moving one, and other restorable data may
    /// be the right choice, or a public key does not verify the newest data.
    pub fn confirm(self) -> Result<Source<P>, Error> {
        if let Some(meanings) = &self.meanings {
            meanings.confirm(None)?;
        }
        Ok(self.source)
    }

    /// Like [`Self::confirm`], for data that `replay` continues with a WAL up to some revision.
    pub async fn confirm_replayed<T, E: From<Error>>(
        self,
        replay: impl AsyncFnOnce(Source<P>) -> Result<(T, Revision), E>,
    ) -> Result<T, E> {
        let (replayed, revision) = replay(self.source).await?;
        if let Some(meanings) = &self.meanings {
            meanings.confirm(Some(revision))?;
        }
        Ok(replayed)
    }
}

impl Meanings {
    const fn new(name: SnapshotName) -> Self {
        Self {
            name,
            repository: None,
            chosen: None,
            alternatives: Vec::new(),
            unchecked: Vec::new(),
            unverified: None,
        }
    }

    /// Adds what the lookup of `now` has found, for a name that ignores the change archive.
    fn add_archived_changes<T>(&mut self, now: &Lookup<T>) {
        let mut newer = now.left_behind().alternatives();
        newer.retain(|alternative| alternative.kind == AlternativeKind::Spooled);
        if let Some(point) = now.restorable().cloned() {
            newer.push(Alternative { point, kind: AlternativeKind::Newer });
        }
        self.alternatives.extend(newer);
        self.unchecked.extend(now.unverified().map(Unverified::notice));
    }

    /// Adds the result of resolving the name, and wraps that result.
    async fn complete<P>(mut self, lookup: Lookup<Source<P>>) -> Lookup<Choice<P>> {
        let known = self.alternatives.len();
        self.add_lookup(&lookup);
        if let Some(source) = lookup.value()
            && let Source::Snapshot(opened, _) | Source::PointInTime(opened, _) = source
            && self.is_moving()
        {
            let name = self.name.clone();
            let query = Query::new(&name, matches!(source, Source::Snapshot(..)));
            let identities = opened.settings.identities().unwrap_or_default();
            self.add_repository(query, &opened.finder(&identities), lookup.left_behind()).await;
        }

        let repository = self.repository.as_deref().or(lookup.secondary());
        let mut points = Vec::from_iter(&mut self.chosen);
        points.extend(self.alternatives.iter_mut().skip(known).map(|other| &mut other.point));
        if let Some(unverified) = &mut self.unverified {
            points.push(&mut unverified.chosen);
            points.extend(&mut unverified.signed);
        }
        for point in points {
            if point.repository.is_none() {
                point.repository = repository.map(str::to_owned);
            }
        }
        lookup.map(|source| Choice { source, meanings: Some(self) })
    }

    fn add_lookup<T>(&mut self, lookup: &Lookup<T>) {
        self.chosen = lookup.restorable().cloned();
        self.unverified = lookup.unverified().cloned();
        self.alternatives.extend(lookup.left_behind().alternatives());
        for skipped in &lookup.left_behind().skipped {
            if skipped.alternative.is_none() {
                self.unchecked.push(skipped.notice());
            }
        }
    }

    /// Adds the forks that raise an alarm, and what `query` means with and without a public key.
    async fn add_repository(&mut self, query: Query<'_>, finder: &Finder<'_>, left: &LeftBehind) {
        if self.means_newest() {
            let forks = Box::pin(forked_changes(finder.repository, finder.cluster)).await;
            for fork in forks.unwrap_or_default() {
                if fork.is_alarm_active(finder.now) {
                    self.alternatives.push(Alternative::from(&fork));
                }
            }
        }

        if let Some(unverified) = &mut self.unverified {
            unverified.signed = Box::pin(query.find_signed(finder)).await;
        } else if let Some(untrusted) = left.skipped.iter().find(|skipped| skipped.is_untrusted())
            && let Some(newest) = Box::pin(query.find_without_key(finder)).await
            && self.chosen.as_ref().is_some_and(|chosen| chosen.name != newest.name)
        {
            // The configured key may be stale too, and must not hide newer data.
            let name = &untrusted.entry.name;
            self.unverified = Some(Unverified {
                cause: format!("the configured public key does not verify the newer backup {name}"),
                chosen: newest,
                key_file: None,
                signed: self.chosen.clone(),
            });
        }
    }

    /// Forgets the data that continues the source, because that source has turned out corrupt.
    fn forget_newer_data(&mut self) {
        self.alternatives.retain(|alternative| alternative.kind != AlternativeKind::Newer);
    }

    fn confirm(&self, replayed: Option<Revision>) -> Result<(), Error> {
        match self.ambiguity(replayed) {
            Some(ambiguity) => Err(Error::AmbiguousName(ambiguity)),
            None => Ok(()),
        }
    }

    /// Applies the rules. `replayed` is the revision that a WAL has added to the chosen data.
    fn ambiguity(&self, replayed: Option<Revision>) -> Option<Box<Ambiguity>> {
        if !self.is_moving() {
            return None;
        }
        let mut chosen = self.chosen.clone()?;
        chosen.revision = replayed.unwrap_or(chosen.revision);

        let mut alternatives: Vec<Alternative> = Vec::new();
        for alternative in &self.alternatives {
            let counts = match alternative.kind {
                // A time selects one side of a break.
                AlternativeKind::Lost { .. } => self.means_newest(),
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

        let unverified = self.unverified.clone().filter(|data| data.prevents(&self.name));
        if alternatives.is_empty() && unverified.is_none() {
            return None;
        }
        alternatives.sort_by_key(|other| !matches!(other.kind, AlternativeKind::Lost { .. }));
        Some(Box::new(Ambiguity {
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

    const fn is_moving(&self) -> bool {
        self.means_newest() || self.name.time().is_some()
    }
}

impl Ambiguity {
    /// Returns the reasons why the name is in doubt.
    #[must_use]
    pub fn causes(&self) -> String {
        let mut causes = Vec::from_iter(self.unverified.as_ref().map(|data| data.cause.as_str()));
        for Alternative { kind, .. } in &self.alternatives {
            if !causes.contains(&kind.cause()) {
                causes.push(kind.cause());
            }
        }
        causes.join("; ")
    }
}

impl fmt::Display for Ambiguity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot choose the data for `{}`: {}", self.name, self.causes())
    }
}

impl std::error::Error for Ambiguity {}

impl Diagnose for Ambiguity {
    fn diagnosis(&self) -> Diagnosis {
        let mut names = Vec::new();
        for Alternative { point, kind } in &self.alternatives {
            names.push(format!("`{}` for {}", point.name, kind.label()));
        }
        names.push(format!("`{}` for what `{}` resolves to", self.chosen.name, self.name));
        let advice = format!("Name the data: {}.", names.join(", or "));
        Diagnosis::permanent(ExitCode::NotCovered, "Nothing was changed.", advice)
    }
}

impl From<&ForkedChanges> for Alternative {
    fn from(fork: &ForkedChanges) -> Self {
        let cause = format!("agent {} read changes that differ from the archived ones", fork.agent);
        let kind = AlternativeKind::Lost { cause, acceptance: None };
        Self { point: PinnedPoint::new(&fork.name, fork.last), kind }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the revisions that a refusal offers instead of the chosen revision 10.
    fn offered(name: &str, others: &[(AlternativeKind, i64)], replayed: Option<i64>) -> Vec<i64> {
        let point = |revision| PinnedPoint::new(&revision, Revision(revision));
        let mut choice = Meanings::new(name.parse().unwrap());
        choice.chosen = Some(point(10));
        for (kind, revision) in others.iter().cloned() {
            choice.alternatives.push(Alternative { point: point(revision), kind });
        }

        let Some(refusal) = choice.ambiguity(replayed.map(Revision)) else { return Vec::new() };
        refusal.alternatives.iter().map(|other| other.point.revision.0).collect()
    }

    #[test]
    fn only_a_moving_name_is_refused_and_only_for_data_that_it_could_mean() {
        use AlternativeKind::{Disputed, Lost, Newer, Spooled};
        let lost = Lost { cause: String::new(), acceptance: None };
        let all = [(Newer, 11), (Spooled, 12), (Disputed, 3), (lost, 5)];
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

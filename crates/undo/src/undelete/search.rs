//! Searches the backups for the deletions of the selected keys, from the newest data to the oldest.
//!
//! Within an uninterrupted stretch of the archive, the incidents show each deletion. Elsewhere, a
//! key that a backup has and the cluster lacks was deleted at some time after that backup.

use std::collections::HashSet;
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::reading::changes::ScannedPeriod;
use etcdr_backup::archive::reading::gaps::Stretch;
use etcdr_backup::archive::reading::incidents::removals::Removals;
use etcdr_backup::archive::reading::incidents::{RemovalHistory, read_removals};
use etcdr_backup::archive::{HistoryQuestion, spans_all_kinds};
use etcdr_schemas::SnapshotId;
use etcdr_setup::support::skipped::SkippedData;

use super::backups::Backups;
use super::findings::{AMBIGUITY_PERIOD, Findings};
use super::loss::{Evidence, Loss, Point, Since};
use super::names::NameGroup;
use super::states::KeyStates;
use crate::Error;

/// The periods of the change archive to search. They start short because most deletions are recent.
const SEARCH_PERIODS: [TimeDelta; 4] =
    [TimeDelta::hours(1), TimeDelta::hours(26), TimeDelta::days(8), TimeDelta::MAX];

/// The part of the change archive that has been read.
#[derive(Default)]
pub(super) struct Archive {
    pub(super) history: RemovalHistory,
    /// The start of the period that was read, or `None` if there is no earlier part.
    since: Option<DateTime<Utc>>,
    periods_read: usize,
}

impl Archive {
    /// Reads the next longer period.
    pub(super) async fn widen(&mut self, backups: &mut Backups<'_>) -> Result<(), Error> {
        let period = SEARCH_PERIODS.get(self.periods_read).copied().unwrap_or(TimeDelta::MAX);
        let start = backups.finder.now.checked_sub_signed(period);
        let since = start.unwrap_or(DateTime::<Utc>::UNIX_EPOCH);
        let selector = backups.selector.clone();
        let hides_noise = spans_all_kinds(&selector);
        let question = HistoryQuestion { selector, since, to: None, hides_noise };

        self.history = RemovalHistory::default();
        self.history = read_removals(backups.finder, question, backups.encryption).await?;
        self.periods_read += 1;
        let period = &self.history.period;
        let has_earlier_part = period.since <= since && !period.stretches.is_empty();
        self.since = if has_earlier_part { start } else { None };
        if let Some(damage) = period.damaged.first() {
            backups.record(SkippedData::corrupt("the change archive", damage));
        }
        Ok(())
    }
}

/// Finds the deletions of a group's keys, reading as much of the archive as the result needs.
/// Stops early if a backup has changed the meaning of the selection.
pub(super) async fn find_losses(
    backups: &mut Backups<'_>,
    archive: &mut Archive,
    group: &NameGroup,
    pin: Option<&str>,
) -> Result<Findings, Error> {
    let selector = backups.selector.clone();
    loop {
        let mut pass = Pass::new(backups, &archive.history.period, group, pin);
        let next = pass.run(archive).await?;
        let findings = pass.findings;
        if next != Next::ReadMoreOfArchive || backups.selector != selector {
            return Ok(findings);
        }
        archive.widen(backups).await?;
    }
}

/// What a search does after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Continue,
    /// The result depends on an earlier part of the archive than has been read.
    ReadMoreOfArchive,
}

/// A stretch of the archive or a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backup {
    /// A stretch of the archive, by its index.
    Stretch(usize),
    Snapshot(SnapshotId),
}

/// Merges the `stretches`, oldest first, with the `snapshots`, newest first. The result has the
/// newest data first.
fn newest_first(stretches: &[Stretch], snapshots: &[SnapshotId]) -> Vec<Backup> {
    let mut backups = Vec::new();
    let mut snapshots = snapshots.iter().copied().peekable();
    for (index, stretch) in stretches.iter().enumerate().rev() {
        let is_newer = |id: &SnapshotId| {
            let is_ahead = id.revision() > stretch.last && id.time() >= stretch.from;
            is_ahead || id.time() > stretch.to && !covers(stretch, *id)
        };
        while let Some(id) = snapshots.next_if(is_newer) {
            backups.push(Backup::Snapshot(id));
        }
        backups.push(Backup::Stretch(index));
    }
    backups.extend(snapshots.map(Backup::Snapshot));
    backups
}

/// Returns `true` if the stretch has every state that the snapshot could show.
fn covers(stretch: &Stretch, id: SnapshotId) -> bool {
    let is_within = (stretch.first.0 - 1..=stretch.last.0).contains(&id.revision().0);
    let has_no_later_change = id.time() <= stretch.to || id.revision() == stretch.last;
    is_within && has_no_later_change
}

/// One pass over the snapshots and the part of the archive that has been read.
struct Pass<'p, 'a> {
    backups: &'p mut Backups<'a>,
    findings: Findings,
    /// The time since which all deletions have been found.
    reached: DateTime<Utc>,
    /// The selected keys in the newest backup, once they have been read.
    newest: Option<Arc<KeyStates>>,
    /// The missing keys that a newer deletion explains.
    explained: HashSet<Vec<u8>>,
    /// Whether the current stretch precedes a restore, rollback or reset of the cluster.
    is_before_break: bool,
    /// The number of recovery points that were corrupt or could not be rebuilt.
    unusable_points: usize,
    /// The end of the last corrupt segment.
    damaged_until: Option<DateTime<Utc>>,
}

impl<'p, 'a> Pass<'p, 'a> {
    fn new(
        backups: &'p mut Backups<'a>,
        period: &ScannedPeriod,
        group: &NameGroup,
        pin: Option<&str>,
    ) -> Self {
        let mut findings = Findings::new(group, pin, !period.stretches.is_empty());
        findings.has_unusable_backup = backups.is_newest_unusable || !period.damaged.is_empty();
        Self {
            findings,
            reached: backups.finder.now,
            newest: None,
            explained: HashSet::new(),
            is_before_break: false,
            unusable_points: 0,
            damaged_until: period.damaged_until,
            backups,
        }
    }

    async fn run(&mut self, archive: &mut Archive) -> Result<Next, Error> {
        let RemovalHistory { period, removals } = &mut archive.history;
        let selector = self.backups.selector.clone();
        let mut intact_stretches: Vec<&Stretch> = Vec::new();
        let mut covered_snapshots = Vec::new();

        for backup in newest_first(&period.stretches, &self.backups.snapshots) {
            let has_new_meaning = self.backups.selector != selector;
            if has_new_meaning || self.findings.is_complete(self.reached) || self.check_limit() {
                return Ok(Next::Continue);
            }

            match backup {
                Backup::Snapshot(id) => {
                    if intact_stretches.iter().any(|stretch| covers(stretch, id)) {
                        covered_snapshots.push(id);
                    } else if self.needs_snapshot(id) {
                        self.search_snapshot(id).await?;
                    }
                }
                Backup::Stretch(index) => {
                    let stretch = &period.stretches[index];
                    let read_since = archive.since.filter(|since| stretch.from <= *since);
                    let unusable_before = self.unusable_points;
                    self.is_before_break = self.precedes_break(stretch, period).await?;

                    let next = self.search_stretch(stretch, &mut removals[index], read_since);
                    if next.await? == Next::ReadMoreOfArchive {
                        return Ok(Next::ReadMoreOfArchive);
                    }
                    if period.damaged.is_empty() && self.unusable_points == unusable_before {
                        intact_stretches.push(stretch);
                    }
                }
            }
        }

        // Only a snapshot may have the CRD that gives a name its meaning.
        self.is_before_break = false;
        for id in covered_snapshots {
            let is_unresolved = selector.needs_definitions() && self.backups.selector == selector;
            if !is_unresolved || !self.findings.is_empty() || self.check_limit() {
                break;
            }
            self.search_snapshot(id).await?;
        }
        Ok(Next::Continue)
    }

    /// Returns `true`, and records it, if the search may read no more.
    fn check_limit(&mut self) -> bool {
        self.findings.has_reached_limit |= self.backups.has_reached_limit();
        self.findings.has_reached_limit
    }

    /// Returns `true` if a snapshot may change the result. Each is a download, so the search for
    /// further missing keys ends a day back.
    fn needs_snapshot(&self, id: SnapshotId) -> bool {
        if let Some(last) = self.findings.last_meant() {
            return !self.findings.stands_alone(last);
        }
        if self.findings.is_empty() {
            return true;
        }
        let is_recent = id.time() + AMBIGUITY_PERIOD >= self.backups.finder.now;
        is_recent && self.findings.group.is_wide && self.backups.target.is_some()
    }

    async fn precedes_break(
        &self,
        stretch: &Stretch,
        period: &ScannedPeriod,
    ) -> Result<bool, Error> {
        if period.stretches.last().is_some_and(|newest| newest.lineage != stretch.lineage) {
            return Ok(true);
        }
        // The cluster may have been replaced by one that archives no changes.
        match self.backups.snapshots.iter().find(|id| covers(stretch, **id)) {
            Some(own) => Ok(self.backups.precedes_break(*own).await?),
            None => Ok(false),
        }
    }

    async fn search_snapshot(&mut self, id: SnapshotId) -> Result<(), Error> {
        let point = Point::Snapshot(id);
        if let Some(states) = self.states_at(point).await? {
            let mut is_quiet = self.findings.last_meant().is_some();
            if let Some(mut loss) = self.find_missing(point, id.time(), states).await? {
                is_quiet &= !self.findings.could_be_meant(&loss);
                loss.since.has_break =
                    loss.since.has_break || self.backups.precedes_break(id).await?;
                self.add(loss);
            }
            self.findings.has_quiet_snapshot |= is_quiet;
        }
        self.reached = self.reached.min(id.time());
        Ok(())
    }

    /// Adds the deletions after and within a stretch, which has been read from `read_since` on, or
    /// else completely.
    async fn search_stretch(
        &mut self,
        stretch: &Stretch,
        removals: &mut Removals,
        read_since: Option<DateTime<Utc>>,
    ) -> Result<Next, Error> {
        let mut losses = Loss::find_archived(&self.findings.group, removals);
        if self.may_have_keys_at_end(losses.first(), removals) {
            self.search_end(stretch).await?;
        }
        if self.needs_last_values(losses.first()) {
            self.backups.complete_facts(removals).await?;
            losses = Loss::find_archived(&self.findings.group, removals);
        }
        if self.add_archived(losses, read_since.is_some()).await? == Next::ReadMoreOfArchive {
            return Ok(Next::ReadMoreOfArchive);
        }

        self.reached = self.reached.min(read_since.unwrap_or(stretch.from));
        if removals.dropped_since.is_some() {
            let oldest = removals.all.first().map_or(self.reached, |removal| removal.last.at);
            self.findings.has_reached_limit = !self.findings.is_complete(oldest);
        } else if read_since.is_some() && !self.findings.is_complete(self.reached) {
            return Ok(Next::ReadMoreOfArchive);
        }
        Ok(Next::Continue)
    }

    /// Returns `false` for a named key that a newer backup has, or that the `last` deletion of a
    /// stretch has removed for good.
    fn may_have_keys_at_end(&self, last: Option<&Loss>, removals: &Removals) -> bool {
        if self.findings.group.is_wide {
            return true;
        }
        if self.findings.newest_backup.is_some() {
            return false;
        }
        let Some(last) = last else { return true };
        last.deleted_keys().iter().any(|key| removals.rewritten.contains(key))
    }

    /// Returns `true` if the owners or the labels of the deleted objects could change the choice.
    fn needs_last_values(&self, last: Option<&Loss>) -> bool {
        let Some(last) = last else { return false };
        !self.findings.stands_alone(last) || self.backups.selector.labels.is_some()
    }

    /// Adds the deletion of the keys that are missing although a stretch ends with them.
    async fn search_end(&mut self, stretch: &Stretch) -> Result<(), Error> {
        let Some(timeline) = stretch.timelines.last() else { return Ok(()) };
        let end = Point::Archived(*timeline, stretch.last);
        if let Some(states) = self.states_at(end).await?
            && let Some(loss) = self.find_missing(end, stretch.to, states).await?
        {
            self.add(loss);
        }
        Ok(())
    }

    /// Adds the `losses` of a stretch, each with the keys that it has left missing.
    async fn add_archived(
        &mut self,
        losses: Vec<Loss>,
        has_unread_start: bool,
    ) -> Result<Next, Error> {
        let deleted = losses.iter().flat_map(Loss::deleted_keys).cloned().collect();
        let missing = self.backups.missing_keys(deleted, self.newest.as_deref()).await?;

        for mut loss in losses {
            loss.missing = loss.deleted_keys().to_vec();
            loss.missing.retain(|key| missing.contains(key) && !self.explained.contains(key));

            // The point of the deletion to undo must have the keys as they were before it.
            if self.findings.last_meant().is_none() && self.findings.could_be_meant(&loss) {
                let Some(states) = self.states_at(loss.point).await? else { continue };
                let terminating = count_terminating(loss.deleted_keys(), &states);
                if terminating > 0 && has_unread_start {
                    return Ok(Next::ReadMoreOfArchive);
                }
                if terminating == loss.deleted_keys().len() {
                    continue;
                }
            }

            loss.since = self.since(loss.earliest_start());
            self.add(loss);
        }
        Ok(Next::Continue)
    }

    /// Returns the deletion of the missing keys that a point has, if no newer one explains them.
    async fn find_missing(
        &mut self,
        point: Point,
        at: DateTime<Utc>,
        states: Arc<KeyStates>,
    ) -> Result<Option<Loss>, Error> {
        let newest = Arc::clone(self.newest.get_or_insert_with(|| Arc::clone(&states)));
        let since = self.since(at);
        let group = &self.findings.group;

        let mut keys = HashSet::new();
        for (key, state) in states.iter() {
            if state.is_terminating || !group.matches(key) || group.ignores(key) {
                continue;
            }
            self.findings.newest_backup.get_or_insert((point, since));
            if !self.explained.contains(key) {
                keys.insert(key.clone());
            }
        }

        let mut missing = Vec::from_iter(self.backups.missing_keys(keys, Some(&newest)).await?);
        if missing.is_empty() {
            return Ok(None);
        }
        missing.sort_unstable();

        // With an archive, the user must confirm any deletion that it lacks.
        let mut wholes = Vec::new();
        if !self.findings.has_archive {
            wholes.extend(missing.iter().filter(|key| group.lies_within(key)).cloned());
        }
        let is_routine = missing.iter().all(|key| states[key].is_short_lived);
        let evidence = Evidence::Missing { from: at, until: self.reached };
        Ok(Some(Loss { point, evidence, missing, wholes, is_routine, since }))
    }

    /// Returns the selected keys at `point`, or `None` if that is corrupt or cannot be rebuilt.
    async fn states_at(&mut self, point: Point) -> Result<Option<Arc<KeyStates>>, Error> {
        let states = self.backups.states_at(point).await?;
        if states.is_none() {
            self.unusable_points += 1;
            self.findings.has_unusable_backup = true;
        }
        Ok(states)
    }

    /// Describes what the pass has met on its way to a point of the time `at`.
    fn since(&self, at: DateTime<Utc>) -> Since {
        Since {
            has_break: self.is_before_break,
            has_unusable_backup: self.backups.is_newest_unusable
                || self.unusable_points > 0
                || self.damaged_until >= Some(at),
        }
    }

    fn add(&mut self, loss: Loss) {
        self.explained.extend(loss.missing.iter().cloned());
        self.findings.losses.push(loss);
    }
}

/// Returns the number of `keys` whose deletion had begun.
fn count_terminating(keys: &[Vec<u8>], states: &KeyStates) -> usize {
    keys.iter().filter_map(|key| states.get(key)).filter(|state| state.is_terminating).count()
}

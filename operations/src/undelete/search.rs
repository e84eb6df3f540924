//! Searches the backups for the deletions of the selected keys, from the newest data to the oldest.
//!
//! Within an uninterrupted stretch of the archive, the incidents show each deletion. Elsewhere, a
//! key that a backup has and the cluster lacks was deleted after that backup, unobserved.

use std::collections::HashSet;
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::{Revision, SnapshotId};

use super::backups::{Backups, Point};
use super::loss::{AMBIGUITY_PERIOD, Findings, Loss, NameGroup};
use super::states::KeyStates;
use crate::Error;
use crate::archive::HistoryQuestion;
use crate::archive::reading::gaps::Stretch;
use crate::archive::reading::incidents::removals::Removals;
use crate::archive::reading::incidents::{RemovalHistory, read_removals};
use crate::archive::spans_all_kinds;
use crate::support::skipped::SkippedData;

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
        let findings = Findings {
            group: group.clone(),
            pin: pin.map(str::to_owned),
            has_archive: !archive.history.period.stretches.is_empty(),
            losses: Vec::new(),
            holder: None,
            is_cut: false,
            has_quiet_snapshot: false,
        };
        let reached = backups.finder.now;
        let mut walk = Walk { backups, findings, reached, newest: None, claimed: HashSet::new() };
        let is_finished = walk.visit_all(archive).await?;
        let findings = walk.findings;
        if is_finished || backups.selector != selector {
            return Ok(findings);
        }
        archive.widen(backups).await?;
    }
}

/// A place at which the search looks for keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// A stretch of the archive, by its index.
    Stretch(usize),
    Snapshot(SnapshotId),
}

/// Merges the `stretches`, oldest first, with the `snapshots`, newest first. The result has the
/// newest data first.
fn order_stops(stretches: &[Stretch], snapshots: &[SnapshotId]) -> Vec<Stop> {
    let mut stops = Vec::new();
    let mut snapshots = snapshots.iter().copied().peekable();
    for (index, stretch) in stretches.iter().enumerate().rev() {
        let is_newer = |id: &SnapshotId| {
            let is_ahead = id.revision() > stretch.last && id.time() >= stretch.from;
            is_ahead || id.time() > stretch.to && !covers(stretch, *id)
        };
        while let Some(id) = snapshots.next_if(is_newer) {
            stops.push(Stop::Snapshot(id));
        }
        stops.push(Stop::Stretch(index));
    }
    stops.extend(snapshots.map(Stop::Snapshot));
    stops
}

/// Returns `true` if the stretch has every state that the snapshot could show.
fn covers(stretch: &Stretch, id: SnapshotId) -> bool {
    let is_within = (stretch.first.0 - 1..=stretch.last.0).contains(&id.revision().0);
    let has_no_later_change = id.time() <= stretch.to || id.revision() == stretch.last;
    is_within && has_no_later_change
}

/// One pass over the stops.
struct Walk<'w, 'a> {
    backups: &'w mut Backups<'a>,
    findings: Findings,
    /// The time since which all deletions have been found.
    reached: DateTime<Utc>,
    /// The selected keys in the newest backup, once they have been read.
    newest: Option<Arc<KeyStates>>,
    /// The missing keys that a newer deletion explains.
    claimed: HashSet<Vec<u8>>,
}

impl Walk<'_, '_> {
    /// Returns `false` if the result depends on an earlier part of the archive than has been read.
    async fn visit_all(&mut self, archive: &mut Archive) -> Result<bool, Error> {
        let RemovalHistory { period, removals } = &mut archive.history;
        let newest_lineage = period.stretches.last().map_or(0, |stretch| stretch.lineage);
        let mut intact: Vec<&Stretch> = Vec::new();
        let mut covered = Vec::new();
        let mut is_across_break = false;

        for stop in order_stops(&period.stretches, &self.backups.snapshots) {
            if self.findings.is_complete(self.reached) || self.is_cut() {
                return Ok(true);
            }
            match stop {
                Stop::Snapshot(id) if intact.iter().any(|it| covers(it, id)) => covered.push(id),
                Stop::Snapshot(id) if self.needs_snapshot(id) => {
                    self.visit_snapshot(id, is_across_break).await?;
                }
                Stop::Snapshot(_) => {}
                Stop::Stretch(index) => {
                    let stretch = &period.stretches[index];
                    let since = archive.since.filter(|since| stretch.from <= *since);
                    is_across_break = stretch.lineage != newest_lineage;
                    // The cluster may have been replaced by one that archives no changes.
                    if let Some(own) =
                        self.backups.snapshots.iter().find(|id| covers(stretch, **id))
                    {
                        is_across_break |= self.backups.precedes_break(*own).await?;
                    }
                    let skipped = self.backups.skipped.len();
                    let removals = &mut removals[index];
                    if !self.visit_stretch(stretch, removals, since, is_across_break).await? {
                        return Ok(false);
                    }
                    if period.damaged.is_empty() && self.backups.skipped.len() == skipped {
                        intact.push(stretch);
                    }
                }
            }
        }

        // Only a snapshot may have the CRD that gives a name its meaning.
        let selector = self.backups.selector.clone();
        for id in covered {
            let has_found = self.findings.holder.is_some() || !self.findings.losses.is_empty();
            if has_found || !selector.needs_definitions() || selector != self.backups.selector {
                break;
            }
            if !self.is_cut() {
                self.visit_snapshot(id, false).await?;
            }
        }
        Ok(true)
    }

    fn is_cut(&mut self) -> bool {
        self.findings.is_cut |= self.backups.has_reached_limit();
        self.findings.is_cut
    }

    /// Returns `true` if a snapshot may change the result. Each is a download, so the search for
    /// further missing keys ends a day back.
    fn needs_snapshot(&self, id: SnapshotId) -> bool {
        if let Some(primary) = self.findings.primary() {
            return !self.findings.stands_alone(primary);
        }
        let has_found = self.findings.holder.is_some() || !self.findings.losses.is_empty();
        let can_find_more = self.findings.group.is_wide && self.backups.target.is_some();
        !has_found || can_find_more && id.time() + AMBIGUITY_PERIOD >= self.backups.finder.now
    }

    async fn visit_snapshot(&mut self, id: SnapshotId, is_across_break: bool) -> Result<(), Error> {
        let skipped = self.backups.skipped.len();
        let mut is_quiet = self.findings.primary().is_some();
        if let Some(mut loss) = self.find_unobserved(Point::Snapshot(id), id.time()).await? {
            loss.is_across_break = is_across_break || self.backups.precedes_break(id).await?;
            is_quiet &= !self.findings.qualifies(&loss);
            self.add(loss);
        }
        self.findings.has_quiet_snapshot |= is_quiet && self.backups.skipped.len() == skipped;
        self.reached = self.reached.min(id.time());
        Ok(())
    }

    /// Adds the deletions after and within a stretch, which has been read from `since` on, or
    /// completely. Returns `false` if that is not enough.
    async fn visit_stretch(
        &mut self,
        stretch: &Stretch,
        removals: &mut Removals,
        since: Option<DateTime<Utc>>,
        is_across_break: bool,
    ) -> Result<bool, Error> {
        let group = self.findings.group.clone();
        let mut losses = Loss::observed(&group, removals);

        // A named key that was removed and not written again cannot exist at the end.
        let last_keys = losses.first().map(|loss| loss.keys.as_slice());
        let is_gone =
            last_keys.is_some_and(|it| !it.iter().any(|k| removals.rewritten.contains(k)));
        if (group.is_wide || !is_gone && self.findings.holder.is_none())
            && let Some(timeline) = stretch.timelines.last()
        {
            let end = Point::Archived(*timeline, stretch.last);
            if let Some(loss) = self.find_unobserved(end, stretch.to).await? {
                self.add(Loss { is_across_break, ..loss });
            }
        }

        if let Some(last) = losses.first()
            && (!self.findings.stands_alone(last) || self.backups.selector.labels.is_some())
        {
            self.backups.complete_facts(removals).await?;
            losses = Loss::observed(&group, removals);
        }
        let keys = losses.iter().flat_map(|loss| loss.keys.iter().cloned()).collect();
        let missing = self.backups.missing_keys(keys, self.newest.as_deref()).await?;

        for mut loss in losses {
            let is_lost = |key: &&Vec<u8>| missing.contains(*key) && !self.claimed.contains(*key);
            loss.missing = loss.keys.iter().filter(is_lost).cloned().collect();
            if self.findings.primary().is_none() && self.findings.qualifies(&loss) {
                match self.check_point(&loss).await? {
                    // The deletion began before the first change that was read.
                    PointCheck::Terminating | PointCheck::PartlyTerminating if since.is_some() => {
                        return Ok(false);
                    }
                    PointCheck::Terminating | PointCheck::Unusable => continue,
                    PointCheck::PartlyTerminating | PointCheck::Intact => {}
                }
            }
            self.add(Loss { is_across_break, ..loss });
        }

        self.reached = self.reached.min(since.unwrap_or(stretch.from));
        if removals.dropped_since.is_some() {
            let oldest = removals.all.first().map_or(self.reached, |removal| removal.last.at);
            self.findings.is_cut = !self.findings.is_complete(oldest);
            return Ok(true);
        }
        Ok(since.is_none() || self.findings.is_complete(self.reached))
    }

    /// Returns the missing keys that `point` has, if no newer deletion explains them.
    async fn find_unobserved(
        &mut self,
        point: Point,
        at: DateTime<Utc>,
    ) -> Result<Option<Loss>, Error> {
        let Some(states) = self.backups.states_at(point).await? else { return Ok(None) };
        let newest = Arc::clone(self.newest.get_or_insert_with(|| Arc::clone(&states)));
        let group = &self.findings.group;

        let mut keys = HashSet::new();
        for (key, state) in states.iter() {
            if !state.is_terminating && group.matches(key) && !group.ignores(key) {
                self.findings.holder.get_or_insert_with(|| point.to_string());
                if !self.claimed.contains(key) {
                    keys.insert(key.clone());
                }
            }
        }
        let mut missing = Vec::from_iter(self.backups.missing_keys(keys, Some(&newest)).await?);
        if missing.is_empty() {
            return Ok(None);
        }

        missing.sort_unstable();
        let is_short_lived = |key| states.get::<Vec<u8>>(key).is_some_and(|it| it.is_short_lived);
        // With an archive, a deletion that it lacks is doubtful in any case.
        let whole = |key: &&Vec<u8>| !self.findings.has_archive && group.lies_within(key);
        Ok(Some(Loss {
            point: point.to_string(),
            from: at,
            until: self.reached,
            is_routine: missing.iter().all(is_short_lived),
            whole: missing.iter().find(whole).cloned(),
            keys: missing.clone(),
            missing,
            ..Loss::default()
        }))
    }

    /// Checks that the point before an observed deletion has the keys as they were before it.
    async fn check_point(&mut self, loss: &Loss) -> Result<PointCheck, Error> {
        let Some(start) = loss.start else { return Ok(PointCheck::Intact) };
        let point = Point::Archived(start.timeline, Revision(start.revision.0 - 1));
        let Some(states) = self.backups.states_at(point).await? else {
            return Ok(PointCheck::Unusable);
        };

        let is_terminating = |key: &&Vec<u8>| states.get(*key).is_some_and(|it| it.is_terminating);
        Ok(match loss.keys.iter().filter(is_terminating).count() {
            0 => PointCheck::Intact,
            count if count < loss.keys.len() => PointCheck::PartlyTerminating,
            _ => PointCheck::Terminating,
        })
    }

    fn add(&mut self, loss: Loss) {
        self.claimed.extend(loss.missing.iter().cloned());
        self.findings.losses.push(loss);
    }
}

/// The state of the deleted keys at the point before their deletion.
enum PointCheck {
    Intact,
    PartlyTerminating,
    Terminating,
    /// The point is corrupt, or cannot be rebuilt.
    Unusable,
}

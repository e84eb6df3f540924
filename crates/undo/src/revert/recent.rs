//! Lists the recent changes, each with the command that takes it back.
//!
//! The search walks back from the newest backup. Each step reads the archived changes since a
//! snapshot, which provides the versions before them. `writes` pairs the versions, `judge`
//! attributes each change, and `groups` joins those of one command. A period that the archive lacks
//! is listed as a whole.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::{
    ChangeQuery, Finder, ScannedChange, Stretch, SurveyedTimeline, find_stretches, scan_timelines,
    survey_period,
};
use etcdr_backup::lookup::keyspace::{KeysPosition, Keyspace};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{RecentChange, RecentChangesReport};
use etcdr_schemas::{NoticeKind, Revision, SnapshotId, Subcommand};
use etcdr_setup::settings::Settings;
use tokio::time::{Instant, timeout_at};

use super::commands::Commands;
use crate::Error;
use crate::diff::{DiffRules, TIME_MARGIN, stale_backups_warning};

mod base;
mod busy;
mod groups;
mod judge;
mod writes;

use base::Base;
use writes::{Census, Findings};

/// The number of changes that fill a screen.
const SCREENFUL: usize = 9;
/// The maximum number of changes in a report for a requested period.
const MAX_LISTED_CHANGES: usize = 1_000;
/// The period that one step covers at least, if the archive has it.
const MIN_STEP: TimeDelta = TimeDelta::minutes(15);
/// The time after which no further step is finished, unless a period was requested.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);

/// A search for recent changes.
pub struct RecentChangesQuery<'a> {
    /// The settings of the repository that has the newest backup.
    pub settings: &'a Settings,
    /// The keys to search, and the configurations that decrypt them.
    pub rules: DiffRules,
    /// Whether the operator has selected objects, so that their fields are shown.
    pub has_selection: bool,
    /// The start of the period, or `None` to stop after a screenful or four seconds.
    pub since: Option<DateTime<Utc>>,
    /// The flags of the printed commands.
    pub commands: &'a Commands,
    /// The time at which the command began.
    pub started: Instant,
    /// The current time.
    pub now: DateTime<Utc>,
}

/// A recovery point at which one step ends and the next one begins.
#[derive(Clone)]
struct Boundary {
    name: String,
    position: KeysPosition,
}

/// The result of one step back.
struct Step {
    start: Boundary,
    /// `None` if the changes are not archived.
    findings: Option<Findings>,
}

impl RecentChangesQuery<'_> {
    /// Searches back from `newest`, which must be in a repository.
    ///
    /// # Errors
    /// Fails if the backups cannot be read.
    pub async fn run(mut self, newest: &Keyspace) -> Result<Option<RecentChangesReport>, Error> {
        let (Some(position), Some(repository)) = (newest.position, newest.repository()) else {
            return Ok(None);
        };
        let (cluster, identities) = (&self.settings.config.cluster, self.settings.identities()?);
        let finder = Finder::new(repository, cluster, &identities, self.now);
        let snapshots = repository.list(cluster).await?.ids;

        let mut end = Boundary { name: newest.label.clone(), position };
        let mut findings = Findings::default();
        let mut periods = Vec::new();
        let mut is_first = true;
        while self.wants_more(&end, &findings, periods.len()) && has_earlier(&snapshots, &end) {
            let deadline = self.started + SEARCH_TIMEOUT;
            let must_finish = is_first || self.since.is_some();
            let step = Box::pin(self.step_back(&finder, &snapshots, &end));
            let step = if must_finish { Ok(step.await) } else { timeout_at(deadline, step).await };
            let Ok(step) = step else { break };

            let Step { start, findings: found } = step?;
            match found {
                Some(found) => findings.add_earlier(found),
                None if start.position.revision == end.position.revision => {}
                None => periods.push(self.describe_period(&start, &end)),
            }
            (end, is_first) = (start, false);
        }

        let has_more = has_earlier(&snapshots, &end);
        let since = self.since.map_or(end.position.at, |since| since.max(end.position.at));
        Ok(Some(self.report(findings, periods, since, position, has_more)))
    }

    fn wants_more(&self, end: &Boundary, findings: &Findings, period_count: usize) -> bool {
        match self.since {
            Some(since) => end.position.at > since,
            None => groups::count(&findings.writes) + period_count < SCREENFUL,
        }
    }

    /// Reads the changes before `end`, or finds where the period starts that the archive lacks.
    async fn step_back(
        &mut self,
        finder: &Finder<'_>,
        snapshots: &[SnapshotId],
        end: &Boundary,
    ) -> Result<Step, Error> {
        let KeysPosition { revision: last, at, .. } = end.position;
        let target = self.since.unwrap_or(at - MIN_STEP);
        let mut candidates = Vec::new();
        for id in snapshots.iter().filter(|id| is_before(id, end)) {
            candidates.push(*id);
            if id.time() <= target {
                break;
            }
        }
        let (previous, oldest) = (candidates[0], candidates[candidates.len() - 1]);
        let since = oldest.time() - TIME_MARGIN;
        let survey = survey_period(finder.repository, finder.cluster, since, last);
        // If the archive has the end, it most likely reaches back to the oldest candidate.
        let likely_base = async {
            if end.position.is_archived { Some(Base::open(finder, oldest).await) } else { None }
        };
        let (timelines, likely_base) = tokio::join!(Box::pin(survey), Box::pin(likely_base));
        let timelines = timelines?;
        let stretches = find_stretches(&timelines);

        for (index, stretch) in stretches.iter().enumerate().rev() {
            let has_end = stretch.last >= last && stretch.from <= at + TIME_MARGIN;
            if has_end
                && let Some(id) = candidates.iter().rev().find(|id| starts(id, stretch, last))
            {
                let base = match likely_base.filter(|_| *id == oldest) {
                    Some(opened) => opened?,
                    None => Base::open(finder, *id).await?,
                };
                let read = self.read_changes(finder, &timelines, index, base, end.position);
                let findings = Some(Box::pin(read).await?);
                return Ok(Step { start: Boundary::of_snapshot(*id), findings });
            }
        }

        // The archive may continue the previous snapshot for a while.
        let mut start = Boundary::of_snapshot(previous);
        for stretch in &stretches {
            if stretch.to < at
                && stretch.last > previous.revision()
                && starts(&previous, stretch, stretch.last)
                && let Some(timeline) = stretch.timelines.last()
            {
                let (revision, at) = (stretch.last, stretch.to);
                let position = KeysPosition { revision, at, until: at, is_archived: true };
                start = Boundary {
                    name: SnapshotName::in_timeline(revision, *timeline).to_string(),
                    position,
                };
            }
        }
        Ok(Step { start, findings: None })
    }

    /// Attributes the changes of one stretch, from the snapshot `base` up to `end`.
    async fn read_changes(
        &mut self,
        finder: &Finder<'_>,
        timelines: &[SurveyedTimeline],
        stretch: usize,
        base: Base,
        end: KeysPosition,
    ) -> Result<Findings, Error> {
        let selector = self.rules.selector.clone();
        let query = ChangeQuery {
            selects: Arc::new(move |key| selector.matches(key)),
            since: base.id.time() - TIME_MARGIN,
            to: Some(end.at + TIME_MARGIN),
            encryption: self.rules.encryption.first().cloned().unwrap_or_default(),
            loads_values: true,
        };
        let revisions = Revision(base.id.revision().0 + 1)..=end.revision;
        let is_inside = |change: &ScannedChange| {
            change.stretch == stretch && revisions.contains(&change.id.revision)
        };
        let (repository, identities) = (finder.repository, finder.identities);

        let mut census = Census::default();
        let period = scan_timelines(repository, identities, timelines, query.clone(), |change| {
            if is_inside(&change) {
                census.add(&self.rules, change);
            }
        })
        .await?;
        // Without the keys, the values are listed as not checked.
        drop(self.rules.add_saved_keys(self.settings, &census.undecrypted).await);

        let previous = base.read_versions(std::mem::take(&mut census.needs_base)).await?;
        let mut tracker = census.into_tracker(previous, self.has_selection, self.since);
        if tracker.has_writes_to_attribute() {
            let keys = tracker.tracked_keys();
            let query = ChangeQuery { selects: Arc::new(move |key| keys.contains(key)), ..query };
            scan_timelines(repository, identities, timelines, query, |change| {
                if is_inside(&change) {
                    tracker.add(&self.rules, change);
                }
            })
            .await?;
        }
        Ok(Findings { damaged: period.damaged, ..tracker.finish(&self.rules) })
    }

    fn describe_period(&self, start: &Boundary, end: &Boundary) -> RecentChange {
        let points = [start.name.as_str(), end.name.as_str()];
        let until = end.position.at.format("%H:%M:%S");
        RecentChange {
            at: start.position.at,
            namespace: None,
            writer: None,
            summary: format!("the changes until {until} are not archived"),
            objects: Vec::new(),
            command: self.commands.for_selection(
                Subcommand::Diff,
                &points,
                &self.rules.selector,
                &[],
            ),
        }
    }

    fn report(
        &self,
        findings: Findings,
        mut changes: Vec<RecentChange>,
        mut since: DateTime<Utc>,
        newest: KeysPosition,
        has_more: bool,
    ) -> RecentChangesReport {
        let selection = if self.has_selection { Some(&self.rules.selector) } else { None };
        changes.extend(groups::describe(&findings.writes, selection, self.commands));
        changes.sort_by_key(|change| std::cmp::Reverse(change.at));
        since = since.max(findings.dropped_until.unwrap_or(since));

        let max_changes = if self.since.is_some() { MAX_LISTED_CHANGES } else { SCREENFUL };
        let omitted = changes.len().saturating_sub(max_changes) as u64;
        changes.truncate(max_changes);

        let mut earlier_command = None;
        if has_more || omitted > 0 {
            let days = (self.now - since).num_days();
            let period = if days < 1 { "1d".to_owned() } else { format!("{}d", days * 7) };
            let flags = ["--since".to_owned(), period];
            let selector = &self.rules.selector;
            earlier_command =
                Some(self.commands.for_selection(Subcommand::Diff, &[], selector, &flags));
        }

        let mut notices = Vec::from_iter(stale_backups_warning(newest, self.now));
        notices.extend(
            findings.damaged.iter().map(|text| NoticeKind::DiffNotChecked.with(text.clone())),
        );
        let writers = findings.busy.describe(self.commands);
        RecentChangesReport {
            changes,
            omitted,
            writers,
            since,
            until: newest.until,
            earlier_command,
            notices,
        }
    }
}

impl Boundary {
    fn of_snapshot(id: SnapshotId) -> Self {
        Self { name: id.to_string(), position: KeysPosition::of_snapshot(id) }
    }
}

/// A snapshot's time has whole seconds, so the revision decides within one.
fn is_before(id: &SnapshotId, end: &Boundary) -> bool {
    (id.time(), id.revision()) < (end.position.at, end.position.revision)
        && !(id.revision() >= end.position.revision
            && end.position.at - id.time() < TimeDelta::seconds(1))
}

fn has_earlier(snapshots: &[SnapshotId], end: &Boundary) -> bool {
    snapshots.iter().any(|id| is_before(id, end))
}

/// Returns `true` if `stretch` has every change from the snapshot up to revision `last`. A rollback
/// repeats revisions, so the times must fit too.
fn starts(id: &SnapshotId, stretch: &Stretch, last: Revision) -> bool {
    (stretch.first.0 - 1..last.0).contains(&id.revision().0)
        && stretch.from - TIME_MARGIN <= id.time()
        && id.time() <= stretch.to + TIME_MARGIN
}

//! Lists the periods of a cluster that can be restored.

use chrono::{DateTime, Utc};
use etcdr_repository::{Lineages, RecentSnapshots, Repository, SnapshotName};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::lineage::{Break, Check, Evidence, Relation, State, relate};
use etcdr_schemas::report::{BreakReport, SnapshotSummary, TimelinePeriod};
use etcdr_schemas::stream::HistoryRecord;

use crate::archive::SurveyedHistory;
use crate::management::list;
use crate::setup::settings::Settings;
use crate::setup::trust::memory::Memory;
use crate::snapshots::replicas;
use crate::{Error, archive};

/// Returns the restorable periods, oldest first, and the snapshots, newest first.
///
/// # Errors
/// Fails if the repository or a public key cannot be read.
#[deprecated(note = "use `read_backups`")]
pub async fn read(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<(Vec<TimelinePeriod>, Vec<SnapshotSummary>), Error> {
    let Backups { periods, snapshots, .. } = read_backups(settings, repository, now).await?;
    Ok((periods, snapshots))
}

/// The backups of a cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct Backups {
    /// The restorable periods, oldest first.
    pub periods: Vec<TimelinePeriod>,
    /// The snapshots, newest first.
    pub snapshots: Vec<SnapshotSummary>,
    /// The lineages of the snapshots.
    pub lineages: Lineages,
    /// The breaks between the lineages, oldest first.
    pub breaks: Vec<BreakReport>,
}

/// Reads the restorable periods, the snapshots and the breaks between them.
///
/// # Errors
/// Fails if the repository or a public key cannot be read.
pub async fn read_backups(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<Backups, Error> {
    let cluster = &settings.config.cluster;
    let keys = settings.drill_public_keys()?;
    let memory = Memory::from_settings(settings);
    let (listed, lineages) =
        list::snapshots_with_lineages(repository, cluster, &memory, &keys, now).await?;
    let histories = archive::survey_readable(repository, cluster).await?;

    let mut breaks = lineages.breaks();
    for report in &mut breaks {
        report.last_change = last_change_before(report, &histories, &lineages);
    }
    let snapshots = listed.list.snapshots;
    for (previous, next) in histories.iter().zip(histories.iter().skip(1)) {
        let (start, end) = (previous.record.base, next.record.base);
        let seconds = start.time().timestamp() + 1..=end.time().timestamp();
        let is_listed = lineages.are_apart(&start, &end)
            || breaks.iter().any(|report| seconds.contains(&report.origin.seen_at.timestamp()));
        if !is_listed && let Some(report) = archived_break(previous, &next.record, &snapshots) {
            let index = breaks.partition_point(|other| other.origin.seen_at <= end.time());
            breaks.insert(index, report);
        }
    }
    Ok(Backups { periods: archive::timeline(&snapshots, &histories), snapshots, lineages, breaks })
}

/// The latest backups of a cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct LatestBackups {
    /// The time of the latest recovery point.
    pub until: Option<DateTime<Utc>>,
    /// The newest snapshot.
    pub snapshot: Option<SnapshotId>,
    /// The break before that snapshot, if it lost data and its alarm is active.
    pub active_break: Option<BreakReport>,
}

/// Reads only the latest backups, unless there is a break to describe.
///
/// # Errors
/// Fails if the repository or a public key cannot be read.
pub async fn read_latest(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<LatestBackups, Error> {
    let cluster = &settings.config.cluster;
    let listing = repository.list(cluster).await?;
    let mut recent = RecentSnapshots::new(repository, cluster, &listing, now);
    recent.load_until_usable().await?;
    // An alarm lasts for at most one window of snapshots.
    recent.load_next_window().await?;
    let candidates = recent.candidates();
    let snapshot = candidates.first().map(|newest| newest.id);

    let lineages = Lineages::new(&candidates, &recent.states());
    let loss = snapshot.and_then(|id| lineages.loss_before(&id, now));
    let mut active_break = None;
    if let Some(loss) = loss.filter(|loss| loss.is_active) {
        let breaks = read_backups(settings, repository, now).await?.breaks;
        active_break = breaks.into_iter().find(|report| report.origin == loss.origin);
    }

    let restorable = replicas::newest_restorable(repository, cluster, None, now).await?;
    let times = archive::archived_times(repository, cluster, &listing.ids).await?;
    let archived = times.periods.iter().map(|period| period.to);
    let until = archived.chain(restorable.map(|newest| newest.id.time())).max();
    Ok(LatestBackups { until, snapshot, active_break })
}

/// Returns the break that an agent saw between two timelines. Snapshots cannot show it if etcd went
/// back no further than the last one, for example because that snapshot is of an empty cluster.
fn archived_break(
    previous: &SurveyedHistory,
    next: &HistoryRecord,
    snapshots: &[SnapshotSummary],
) -> Option<BreakReport> {
    next.after.as_ref().filter(|after| after.apart && after.agreed_until.is_none())?;
    let part = previous.parts().pop().filter(|part| part.segments > 0)?;
    let earlier = State::new(Some(part.history.cluster_id), part.last, None);
    let later = State::new(Some(next.history.cluster_id), next.base.revision(), None).current();
    if later.is_other_cluster(&earlier) {
        return None;
    }

    let mut verdict = relate(&earlier, &later);
    if !verdict.is_break() {
        // The revision has caught up, so the agent found other records than it had archived.
        (verdict.relation, verdict.evidence) = (Relation::Diverged, Evidence::Records);
    }

    let newest_first = snapshots
        .iter()
        .filter(|snapshot| snapshot.cluster_id == earlier.cluster_id && !snapshot.imported);
    let mut healthy = newest_first.clone().filter(|it| it.damaged.is_none() && !it.suspect);
    let period = previous.record.base.time()..=part.to;
    let last = healthy.find(|it| period.contains(&it.id.time()) && it.id != next.base)?.id;
    let first = newest_first.rev().find(|it| it.id.time() >= next.base.time() && it.id != last)?.id;

    let check = Check::new(last, None, verdict);
    let origin = Break::from_check(&check, (&earlier, &later), next.base.time())?;
    let mut report = BreakReport::new(origin, first, Some(last));
    report.last_change = Some(SnapshotName::in_timeline(part.last, part.history).to_string());
    Some(report)
}

/// Returns the name of the last archived change that follows the last snapshot before a break.
fn last_change_before(
    report: &BreakReport,
    histories: &[SurveyedHistory],
    lineages: &Lineages,
) -> Option<String> {
    let last = report.last_snapshot?;
    let leads_to_last = |history: &&SurveyedHistory| {
        let record = &history.record;
        Some(record.history.cluster_id) == report.origin.previous_cluster_id
            && record.base.time() <= last.time()
            && !lineages.are_apart(&record.base, &last)
    };
    let parts = histories.iter().rfind(leads_to_last)?.parts();
    let revision = last.revision();
    let part = parts.iter().find(|part| part.first.0 - 1 <= revision.0 && revision < part.last)?;
    Some(SnapshotName::in_timeline(part.last, part.history).to_string())
}

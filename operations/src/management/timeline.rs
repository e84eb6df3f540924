//! Lists the periods of a cluster that can be restored.

use chrono::{DateTime, Utc};
use etcdr_repository::{Lineages, Repository, SnapshotName};
use etcdr_schemas::report::{BreakReport, SnapshotSummary, TimelinePeriod};

use crate::archive::SurveyedHistory;
use crate::management::list;
use crate::setup::settings::Settings;
use crate::setup::trust::memory::Memory;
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
    let histories = archive::survey(repository, cluster).await?;

    let mut breaks = lineages.breaks();
    for report in &mut breaks {
        report.last_change = last_change_before(report, &histories, &lineages);
    }
    let snapshots = listed.list.snapshots;
    Ok(Backups { periods: archive::timeline(&snapshots, &histories), snapshots, lineages, breaks })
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

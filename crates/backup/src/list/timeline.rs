//! Lists the periods of a cluster that can be restored.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_platform::saved_search::FileSavers;
use etcdr_repository::{
    ClusterObjects, Identities, Lineages, Listing, Loss, RecentSnapshots, Repository,
    VerificationStatus,
};
use etcdr_schemas::report::{BreakReport, SnapshotList, SnapshotSummary, TimelinePeriod};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterId, ClusterName, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;

use crate::list::{self, Listed};
use crate::lookup::replicas;
use crate::reports::audits;
use crate::{Error, archive};

/// The number of audit reports that [`read_latest`] reads.
const RECENT_AUDIT_REPORTS: usize = 8;

/// The backups of a cluster.
#[derive(Debug)]
pub struct Backups {
    /// The restorable periods, oldest first.
    pub periods: Vec<TimelinePeriod>,
    /// The snapshots, newest first.
    pub snapshots: Vec<SnapshotSummary>,
    /// The lineages of the snapshots.
    pub lineages: Lineages,
    /// The breaks between the lineages, oldest first.
    pub breaks: Vec<BreakReport>,
    /// The etcd clusters that are being backed up, if there are several.
    pub live_clusters: Vec<ClusterId>,
    /// The host that has saved each snapshot's files.
    pub savers: FileSavers,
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
    // The agents may keep changes for longer than this host's configuration does.
    let inferred =
        archive::infer_agent_retention(repository, &settings.config.cluster, now).await?;
    let keep = Span(settings.config.stream.keep.span().0.max(inferred.0));
    read_recent_backups(settings, repository, keep, now).await
}

/// Like [`read_backups`], as if changes were kept only for `keep`. Older segments are not read.
pub async fn read_recent_backups(
    settings: &Settings,
    repository: &Repository,
    keep: Span,
    now: DateTime<Utc>,
) -> Result<Backups, Error> {
    let cluster = &settings.config.cluster;
    let keys = settings.drill_public_keys()?;
    let memory = Memory::from_settings(settings);
    let Listed { list, lineages, savers, .. } =
        list::snapshots(repository, cluster, &memory, &keys, now).await?;

    let no_identities = Identities::none();
    let finder = archive::Finder::new(repository, cluster, &no_identities, now);
    let periods = Box::pin(finder.restorable_periods(&list.snapshots, keep)).await?;

    let SnapshotList { snapshots, breaks, live_clusters, .. } = list;
    Ok(Backups { periods, snapshots, lineages, breaks, live_clusters, savers })
}

/// The latest backups of a cluster.
#[derive(Debug)]
pub struct LatestBackups {
    /// The time of the latest recovery point.
    pub until: Option<DateTime<Utc>>,
    /// The times of the newest restorable snapshot and of the end of each archived period.
    pub times: Vec<DateTime<Utc>>,
    /// The newest snapshot.
    pub snapshot: Option<SnapshotId>,
    /// The loss before that snapshot, if its alarm is active.
    pub active_loss: Option<Loss>,
}

/// Reads only the latest backups. Snapshots that failed a recent audit do not count.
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
    let snapshot = recent.candidates().first().map(|newest| newest.id);

    let manifest = recent.manifests().find(|manifest| Some(manifest.id) == snapshot);
    let mut active_loss = None;
    if let Some(manifest) = manifest {
        let losses = archive::read_losses_before(repository, &listing, manifest, now).await;
        let loss = losses.first().copied();
        active_loss = loss.filter(|loss| loss.is_active);
    }

    let mut usable = listing.clone();
    let results = read_recent_audit_results(repository, cluster, &listing, now).await;
    usable.ids.retain(|id| results.get(id) != Some(&VerificationStatus::Damaged));
    let recent = RecentSnapshots::new(repository, cluster, &usable, now);
    let restorable = replicas::newest_restorable_snapshot(repository, &recent, None).await?;
    let times = archive::archived_times(repository, cluster, &usable.ids).await?;
    let archived = times.periods.iter().map(|period| period.to);
    let times: Vec<_> = archived.chain(restorable.map(|newest| newest.id.time())).collect();
    Ok(LatestBackups { until: times.iter().max().copied(), times, snapshot, active_loss })
}

/// Returns the result of the last audit of each snapshot that a recent audit has verified.
async fn read_recent_audit_results(
    repository: &Repository,
    cluster: &ClusterName,
    listing: &Listing,
    now: DateTime<Utc>,
) -> BTreeMap<SnapshotId, VerificationStatus> {
    // As in a listing of snapshots, reports that cannot be listed hide no backup.
    let reports = repository.newest_reports(cluster, RECENT_AUDIT_REPORTS, now).await;
    let reports = reports.unwrap_or_default().into_iter().map(|(name, _)| name).collect();
    let objects = ClusterObjects { ids: listing.ids.clone(), reports, ..Default::default() };
    audits::read_snapshot_results(repository, cluster, &objects, now).await.unwrap_or_default()
}

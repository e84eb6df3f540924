//! Reads the status of each cluster in one repository, with as few requests as possible.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::read_loss_and_last_change;
use etcdr_backup::lookup::data_loss::Backups;
use etcdr_backup::lookup::files::{
    ClusterFiles, DataOrder, Fetcher, FileFetchBudget, FileRepository, FreshnessCheck,
    MAX_COMPARISON_TOTAL_BYTES, MAX_RECENT_FILES, configured_target_age,
};
use etcdr_backup::reports::upkeep::read_last_prune;
use etcdr_repository::catalog::RecentSnapshot;
use etcdr_repository::newest::{self, WINDOW};
use etcdr_repository::{
    Candidate, ClusterOverview, Clusters, Lineages, Overview, RecentSnapshots, VerificationStatus,
    layout,
};
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::{ClusterStatus, FileState, ProblemKind, Upkeep};
use etcdr_schemas::{
    ClusterName, Diagnose as _, NoProgress, Notice, NoticeKind, Progress, SnapshotId,
};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::fan_out::fan_out;
use futures_util::TryStreamExt as _;
use futures_util::future::{join, try_join_all};
use tokio::sync::Semaphore;

use super::check_results::{DrillAndAuditReader, DrillAndAuditResults};
use crate::Error;

// These limits apply to all repositories together.

/// The maximum number of connections, which is half of the usual limit on open files.
const MAX_CONCURRENT_REQUESTS: usize = 512;
/// The maximum number of clusters that are listed concurrently. Each holds a page in memory.
const MAX_CONCURRENT_LISTINGS: usize = 64;
/// The maximum number of clusters that are read concurrently. Each has about two requests running.
const MAX_CONCURRENT_CLUSTERS: usize = 256;
/// The same, if each cluster also holds the listing of its last segments in memory.
const MAX_CONCURRENT_MEASURED_CLUSTERS: usize = 128;

/// The maximum number of clusters whose external snapshots are read concurrently. Each may have to
/// unpack a file.
const MAX_CONCURRENT_EXTERNAL_CLUSTERS: usize = 16;
/// The maximum number of clusters that are read from one repository.
const MAX_CLUSTERS: usize = 20_000;
/// The minimum number of manifests to read. It takes three to detect two etcd clusters that
/// alternate.
const MIN_MANIFESTS_TO_READ: usize = 3;
/// The maximum number of earlier snapshots whose sizes are compared with the newest snapshot.
const MAX_COMPARED_SNAPSHOT_SIZES: usize = 7;

/// Returns the status and upkeep of every cluster in a repository, and notes on what was skipped.
/// Unless `measures_sizes` is set, the total size of a cluster only shows whether it has any
/// objects.
pub(super) async fn read_cluster_statuses(
    settings: &Settings,
    measures_sizes: bool,
    concurrent_repositories: usize,
    now: DateTime<Utc>,
) -> Result<(Vec<(ClusterStatus, Upkeep)>, Vec<Notice>), Error> {
    let files = if settings.config.repository.has_files() {
        Some(FileRepository::open(settings, now).await?)
    } else {
        None
    };
    let share = |limit: usize| limit.div_ceil(concurrent_repositories);
    let repository = settings.open_reports_or_empty().await?;
    let repository = repository.with_request_limit(share(MAX_CONCURRENT_REQUESTS));
    let keys = settings.drill_public_keys()?;

    let (mut clusters, mut notes) = match &files {
        Some(files) => {
            let (clusters, note) = files.clusters_and_notes().await?;
            (clusters, files.notices.iter().cloned().chain(note).collect())
        }
        None => (repository.clusters().await?, Vec::new()),
    };
    if clusters.len() > MAX_CLUSTERS {
        notes.push(
            NoticeKind::ClustersTruncated.with(format!(
                "showing only the first {MAX_CLUSTERS} of {} clusters",
                clusters.len()
            )),
        );
        clusters.truncate(MAX_CLUSTERS);
    }
    if clusters.is_empty() {
        // An empty repository must not appear healthy, so report the configured cluster.
        clusters.push(settings.config.cluster.clone());
    }

    let reader = DrillAndAuditReader { repository: &repository, drill_public_keys: &keys, now };
    // Without a state directory there is no place to unpack a file, and no cache for its revision.
    let scratch =
        settings.state().ok().flatten().map(|state| state.path_of("")).filter(|dir| dir.is_dir());
    let budget =
        &FileFetchBudget::new(0, if scratch.is_some() { MAX_COMPARISON_TOTAL_BYTES } else { 0 });
    let scratch = &scratch.unwrap_or_default();
    let progress: &Arc<dyn Progress> = &(Arc::new(NoProgress) as _);
    let files = files.as_ref().map(|repository| ExternalSnapshotReader {
        fetcher: Fetcher { repository, settings, scratch, progress },
        download_budget: budget,
    });

    // A listing needs the CPU, and the later reads wait for the backend. Clusters that are all
    // listed at once also wait at once, which leaves the CPU idle.
    let listing_slots = &Semaphore::new(share(MAX_CONCURRENT_LISTINGS));
    let concurrency = match files {
        Some(_) => MAX_CONCURRENT_EXTERNAL_CLUSTERS,
        None if measures_sizes => share(MAX_CONCURRENT_MEASURED_CLUSTERS),
        None => share(MAX_CONCURRENT_CLUSTERS),
    };
    let read = |cluster| read_cluster_status(reader, files, listing_slots, measures_sizes, cluster);
    let statuses = fan_out(clusters, concurrency, || repository.throttled_requests(), read);
    Ok((statuses.try_collect().await?, notes))
}

/// A reader of external snapshots, with one download budget for all clusters of a repository.
#[derive(Clone, Copy)]
struct ExternalSnapshotReader<'a> {
    fetcher: Fetcher<'a>,
    download_budget: &'a FileFetchBudget,
}

/// Reads the status of one cluster.
///
/// A transient error ends the survey. A permanent error, such as a denied request, may affect only
/// this cluster and is recorded in its status.
async fn read_cluster_status(
    reader: DrillAndAuditReader<'_>,
    files: Option<ExternalSnapshotReader<'_>>,
    listing_slots: &Semaphore,
    measures_sizes: bool,
    cluster: ClusterName,
) -> Result<(ClusterStatus, Upkeep), Error> {
    let mut status = ClusterStatus { cluster, seen_at: reader.now, ..ClusterStatus::default() };
    let mut upkeep = Upkeep::default();
    let read = async {
        let slot = listing_slots.acquire().await;
        let listed = if measures_sizes {
            reader.repository.overview(&status.cluster).await?
        } else {
            reader.repository.snapshot_overview(&status.cluster).await?
        };
        drop(slot);

        let read_prune = async {
            if !listed.has_prune_record && !listed.is_partial {
                return Ok(None);
            }
            read_last_prune(reader.repository, &status.cluster, reader.now).await
        };
        let read_checks = reader.read_results(&status.cluster, &listed.overview, 1);
        let (checks, prune) = join(read_checks, read_prune).await;
        let checks = checks?;
        checks.apply_to_status(&mut status);
        upkeep = checks.to_upkeep(prune?);
        match files {
            Some(files) => read_external_snapshots(files, &checks, &mut status).await,
            None => read_snapshots(reader, listed, &checks, &mut status).await,
        }
    };

    match read.await {
        Err(error) if error.is_permanent() => {
            status.add(ProblemKind::Unreadable, error.to_string());
        }
        result => result?,
    }

    let ClusterStatus { taken_at: snapshot_at, archived_until, .. } = status;
    let backups = Backups { secondary: None, snapshot_at, archived_until };
    status.archived_until = backups.without_damaged_changes(upkeep.audit).archived_until;
    Ok((status, upkeep))
}

/// Fills in `status` from a cluster's external snapshots.
async fn read_external_snapshots(
    files: ExternalSnapshotReader<'_>,
    checks: &DrillAndAuditResults,
    status: &mut ClusterStatus,
) -> Result<(), Error> {
    let mut listing =
        files.fetcher.repository.examine_files(&status.cluster, MAX_RECENT_FILES).await?;
    checks.apply_to_files(&mut listing);
    // A job that uploads an old file shows only in the order of the dates.
    check_freshness(files, &listing, status).await;
    DataOrder::apply(files.fetcher, &mut listing, 1, files.download_budget).await;

    status.snapshots = listing.complete().count() as u64 + listing.older;
    status.bytes = listing.bytes;
    let faults = listing.complete().take(MAX_RECENT_FILES).filter_map(|file| file.check().err());
    report_unreadable_snapshots(status, &faults.map(|error| error.to_string()).collect::<Vec<_>>());

    let facts = listing.files.iter().map(|file| &file.facts);
    let mut usable = facts.filter(|file| file.state == FileState::Listed);
    let Some(newest) = usable.next() else { return Ok(()) };
    status.newest = Some(newest.name.clone());
    status.taken_at = newest.taken_at;
    status.newest_bytes = Some(newest.size);

    // Compare database sizes if they are known, so that enabling compression does not look like
    // data loss.
    let earlier_sizes = usable.filter_map(|file| match newest.db_size {
        Some(_) => file.db_size,
        None => (file.form == newest.form).then_some(file.size),
    });
    check_snapshot_shrinkage(status, newest.db_size.unwrap_or(newest.size), earlier_sizes);
    Ok(())
}

/// Adds the notices about stale data and skipped objects to `status`, with a problem for each
/// warning.
async fn check_freshness(
    files: ExternalSnapshotReader<'_>,
    listing: &ClusterFiles,
    status: &mut ClusterStatus,
) {
    let max_age = configured_target_age(files.fetcher.settings);
    let stale = FreshnessCheck::new(files.fetcher, listing)
        .run(listing, max_age, files.download_budget)
        .await;
    let skipped = listing.skipped_notices(status.seen_at);

    for (kind, notices) in [(ProblemKind::Stale, stale), (ProblemKind::Unreadable, skipped)] {
        for warning in notices.iter().filter(|notice| notice.is_warning()) {
            status.add(kind, warning.text.to_string());
        }
        status.notices.extend(notices);
    }
    status.notices.extend(listing.latest_time_conflict());
}

/// Fills in `status` from a cluster's newest manifests and change archive.
async fn read_snapshots(
    reader: DrillAndAuditReader<'_>,
    listed: ClusterOverview,
    checks: &DrillAndAuditResults,
    status: &mut ClusterStatus,
) -> Result<(), Error> {
    let overview = &listed.overview;
    status.snapshots = overview.snapshots;
    status.bytes = overview.bytes;
    let cluster = status.cluster.clone();
    let recent = RecentSnapshots::new(reader.repository, &cluster, &overview.listing, reader.now);

    let window = recent.order().get(..WINDOW).unwrap_or(recent.order());
    // The revisions of one etcd cluster never decrease. If the snapshot IDs show a decrease, read
    // every manifest in the window.
    let revisions_increase =
        window.is_sorted_by(|newer, older| newer.revision() >= older.revision());
    let before_restore = last_before_restore(window);
    let mut usable = Vec::new();
    let mut manifests = Vec::new();
    let mut faults = Vec::new();
    let mut has_restorable = false;
    let first = window.iter().take(MIN_MANIFESTS_TO_READ).map(|id| recent.load_snapshot(id));
    let mut first = try_join_all(first).await?.into_iter();
    for (index, id) in window.iter().enumerate() {
        let is_needed = index < MIN_MANIFESTS_TO_READ || Some(id) == before_restore;
        if revisions_increase && has_restorable && !is_needed {
            continue;
        }
        let snapshot = match first.next() {
            Some(snapshot) => snapshot,
            None => recent.load_snapshot(id).await?,
        };
        let Some(mut snapshot) = snapshot else { continue };
        if let Some(fault) = unrestorable_reason(&snapshot, overview) {
            faults.push(format!("{id}: {fault}"));
            continue;
        }
        if checks.is_damaged(id) {
            snapshot.candidate.proof = VerificationStatus::Damaged;
        }
        has_restorable |=
            snapshot.candidate.proof.is_healthy() && snapshot.candidate.taken.time().is_some();
        usable.push(snapshot.candidate);
        manifests.extend(snapshot.loaded);
    }
    report_unreadable_snapshots(status, &faults);

    let entry = window.first().and_then(|id| overview.listing.shown.get(id));
    status.unsigned = entry.is_some_and(|entry| entry.signature.is_none());
    let states = manifests.iter().map(|loaded| &loaded.manifest).collect();
    let lineages = Lineages::new(&usable, &states);
    let clusters =
        reader.repository.live_clusters(&cluster, &overview.listing, &lineages, &usable).await?;
    report_shared_name(status, &clusters);

    let Some(newest) = newest::restorable(&usable, clusters.current) else { return Ok(()) };
    status.newest = Some(newest.id.to_string());
    status.taken_at = newest.taken.time();
    status.newest_bytes = Some(newest.stored_size);
    let sizes = list_earlier_sizes(overview, &usable, &newest);
    check_snapshot_shrinkage(status, newest.stored_size, sizes.into_iter());

    if let Some(loaded) = manifests.iter().find(|loaded| loaded.manifest.id == newest.id) {
        let DrillAndAuditReader { repository, now, .. } = reader;
        let read = read_loss_and_last_change(repository, listed, &manifests, &loaded.manifest, now);
        let (loss, last) = Box::pin(read).await;
        if let Some(loss) = loss.filter(|loss| loss.is_active) {
            status.add(ProblemKind::Stale, loss.to_string());
        }
        status.archived_until = last.map(|last| last.at);
    }
    Ok(())
}

/// Returns the last snapshot before a restore raised the revision. Its cluster may be running.
fn last_before_restore(newest_first: &[SnapshotId]) -> Option<&SnapshotId> {
    let state = |id: &SnapshotId| State::new(None, id.revision(), None);
    let newest = state(newest_first.first()?);
    newest_first.iter().find(|id| newest.revisions_since(&state(id)).is_none())
}

fn report_shared_name(status: &mut ClusterStatus, clusters: &Clusters) {
    if let Some(ids) = clusters.ambiguous() {
        let ids = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
        status.add(
            ProblemKind::TwoClusters,
            format!("etcd clusters {ids} are backed up under the same name"),
        );
    }
}

/// Returns the stored sizes of the snapshots before `newest`, newest first.
fn list_earlier_sizes(overview: &Overview, usable: &[Candidate], newest: &Candidate) -> Vec<u64> {
    let is_earlier = |key: &str| layout::parse_image_id(key).is_some_and(|id| id < newest.id);
    let images = overview.images.iter().rev().filter(|(key, _)| is_earlier(key));
    let mut sizes: Vec<_> =
        images.take(MAX_COMPARED_SNAPSHOT_SIZES).map(|(_, size)| *size).collect();
    // Without delete permission, snapshot data keeps its staging key, which contains no snapshot
    // ID.
    if sizes.is_empty() {
        let earlier = usable.iter().filter(|candidate| candidate.id < newest.id);
        sizes.extend(earlier.map(|candidate| candidate.stored_size));
    }
    sizes
}

/// Returns the reason why a snapshot cannot be restored, judging by its manifest and the listing.
fn unrestorable_reason(snapshot: &RecentSnapshot, overview: &Overview) -> Option<&'static str> {
    let Some(image) = snapshot.loaded.as_ref().map(|loaded| &loaded.manifest.image) else {
        let unsigned = "the manifest is not signed by a trusted key";
        return Some(if snapshot.distrusted { unsigned } else { "the manifest is unusable" });
    };
    let has_image = overview.images.get(&image.key) == Some(&image.stored_size);
    (!has_image).then_some("the snapshot data is missing or has the wrong size")
}

/// Records the number of unreadable snapshots, and adds a problem that describes the first one.
fn report_unreadable_snapshots(status: &mut ClusterStatus, faults: &[String]) {
    status.unreadable = faults.len() as u64;
    match faults {
        [] => {}
        [only] => status.add(ProblemKind::Unreadable, only),
        [first, more @ ..] => {
            status.add(ProblemKind::Unreadable, format!("{first} (and {} more)", more.len()));
        }
    }
}

/// Adds a problem if the newest snapshot is less than half the median size of the earlier ones.
///
/// With the median, one large snapshot does not raise an alert, and one small snapshot does not
/// clear it.
fn check_snapshot_shrinkage(
    status: &mut ClusterStatus,
    newest_size: u64,
    earlier_sizes: impl Iterator<Item = u64>,
) {
    let mut earlier_sizes: Vec<_> = earlier_sizes.take(MAX_COMPARED_SNAPSHOT_SIZES).collect();
    earlier_sizes.sort_unstable();

    let Some(&median) = earlier_sizes.get(earlier_sizes.len() / 2) else { return };
    if newest_size < median / 2 {
        let percent = newest_size.saturating_mul(100) / median;
        let text =
            format!("the latest snapshot is only {percent}% of the size of earlier snapshots");
        status.add(ProblemKind::Shrunk, text);
    }
}

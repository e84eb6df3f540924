//! Monitors the primary repository by listing it periodically and probing it between listings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::reports::{audits, drills};
use etcdr_repository::reports::ReportCursor;
use etcdr_repository::{
    AuditReportName, ClusterObjects, DeletedSnapshot, Lineages, ListingScope, RecentSnapshots,
    Recipients, Repository, StoreWait, VerificationStatus,
};
use etcdr_schemas::manifest::{Image, Manifest};
use etcdr_schemas::{ClusterName, DrillId, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::known_recipients;
use etcdr_setup::write_condition::{self, ProbeWriter};
use etcdr_upkeep::status::extent::find_oldest_snapshot;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::archive_monitor::ArchiveMonitor;
use super::{SharedState, pauses, trust};
use crate::Error;
use crate::event::{CatalogSummary, Event, ListedSnapshot};

/// The interval between repository listings when no change has been signaled.
const REPOSITORY_LIST_INTERVAL: Duration = Duration::from_secs(300);
/// The same interval for a standby of the change archive, which can rely on the writing agent.
const STANDBY_LIST_INTERVAL: Duration = Duration::from_secs(900);
/// The minimum age of the last listing at which `etcdr status` causes another.
const MIN_REQUESTED_LIST_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a failed listing is retried.
const REPOSITORY_LIST_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The interval between probes of the storage backend. A probe requests one small object, so that
/// an unresponsive backend is noticed long before the next snapshot is due.
const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The probe interval while the agent is waiting for a change that it can detect only by polling:
/// the end of a cluster-wide pause, or a successful drill. Also used until the cluster ID is known.
const FAST_STORE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of pages of manifests that are read to show the recent snapshots.
const MIN_MANIFEST_PAGES: usize = 2;
/// The maximum number of pages of manifests that are read to find a snapshot of this etcd cluster
/// among the snapshots of other clusters.
const MAX_MANIFEST_PAGES: usize = 8;

/// Monitors the primary repository until the agent stops.
pub(super) async fn watch_repository(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut next_listing = Instant::now();
    let mut listed_at = next_listing;
    let mut cache = RepositoryListingCache::default();
    let mut write_check = ConditionalWriteCheck::default();
    let mut pause_poller = pauses::PausePoller::default();

    while !*stop.borrow() {
        pause_poller.refresh(&shared).await;
        let is_reachable = if Instant::now() >= next_listing {
            let is_listed = list_repository_and_report(&shared, &mut cache).await;
            listed_at = Instant::now();
            shared.upkeep.finish_listing();
            let is_standby =
                shared.archive_progress.borrow().is_some_and(|archive| !archive.writes);
            next_listing = Instant::now()
                + match (is_listed, is_standby) {
                    (false, _) => REPOSITORY_LIST_RETRY_DELAY,
                    (true, false) => REPOSITORY_LIST_INTERVAL,
                    (true, true) => STANDBY_LIST_INTERVAL,
                };
            is_listed
        } else {
            let is_image_intact =
                probe_repository(&shared, cache.newest_snapshot_data.as_ref()).await;
            match is_image_intact {
                Some(true) => cache.poll_drill_reports(&shared).await,
                _ => next_listing = cache.expire(),
            }
            is_image_intact.is_some()
        };

        if is_reachable {
            write_check.run_if_due(&shared).await;
        }

        let needs_fast_probe =
            pauses::needs_frequent_refresh(&shared) || cache.is_drill_overdue(&shared);
        let max_wait =
            if needs_fast_probe { FAST_STORE_PROBE_INTERVAL } else { STORE_PROBE_INTERVAL };
        let wait = next_listing.saturating_duration_since(Instant::now()).min(max_wait);
        // `etcdr status` must show what another cluster has saved since the last listing.
        let status_request = async {
            loop {
                shared.upkeep.wait_for_listing_request().await;
                if listed_at.elapsed() > MIN_REQUESTED_LIST_INTERVAL {
                    break;
                }
                shared.upkeep.finish_listing();
            }
        };
        tokio::select! {
            () = sleep(wait) => {}
            () = status_request => next_listing = Instant::now(),
            // The repository has changed, so refresh the status without waiting for the next
            // listing.
            () = shared.repository_changed.notified() => next_listing = cache.expire(),
            _ = stop.changed() => {}
        }
    }
}

/// Checks that the newest snapshot data, which a restore depends on, still exists with the expected
/// size. Returns `None` if the request to the storage backend fails.
async fn probe_repository(shared: &SharedState, newest_image: Option<&Image>) -> Option<bool> {
    let settings = shared.settings();
    let probe = async {
        let repository = settings.open().await?;
        let Some(Image { key, stored_size, .. }) = newest_image else { return Ok(true) };
        let stored = repository.stored_image(&settings.config.cluster, key).await?;
        Ok::<_, Error>(stored.is_some_and(|image| image.size == *stored_size))
    };
    match probe.await {
        Ok(is_intact) => {
            shared.emit_event(&Event::StoreAnswered);
            Some(is_intact)
        }
        Err(error) => {
            shared.report_store_failure(&error, false);
            None
        }
    }
}

/// The maximum number of deleted snapshots that are shown in the status.
const MAX_DELETED_SNAPSHOTS_SHOWN: usize = 200;
/// The number of audit reports, including checkpoints, that are listed for the recent snapshots.
const RECENT_AUDIT_REPORTS: usize = 200;

/// Repository state that is cached between listings.
#[derive(Default)]
struct RepositoryListingCache {
    /// The position up to which the audit reports have been read.
    audit_cursor: ReportCursor<AuditReportName>,
    /// The audit result of each snapshot.
    verification_statuses: BTreeMap<SnapshotId, VerificationStatus>,
    /// The snapshots in the previous listing.
    listed_snapshot_ids: Option<BTreeSet<SnapshotId>>,
    /// The snapshots that the deletion log records as deliberately deleted.
    deleted_snapshots: Vec<DeletedSnapshot>,
    /// The position up to which the drill reports have been read.
    drill_cursor: ReportCursor<DrillId>,
    /// Whether the cluster has a drill report, valid or not.
    has_drill_reports: bool,
    /// The time at which the newest drill finished, or `None` if it did not pass.
    drill_passed_at: Option<DateTime<Utc>>,
    /// The data object of the newest snapshot whose data was present in the last listing.
    newest_snapshot_data: Option<Image>,
    archive: ArchiveMonitor,
}

impl RepositoryListingCache {
    /// Makes the next listing include the change archive, and returns the time for that listing.
    fn expire(&mut self) -> Instant {
        self.archive.expire();
        Instant::now()
    }

    /// Updates the cache from a listing. Reads any new audit and drill reports, and reads the
    /// deletion log if a snapshot has disappeared. If a read fails, the cached values are kept.
    async fn refresh(
        &mut self,
        repository: &Repository,
        shared: &SharedState,
        objects: &ClusterObjects,
    ) {
        let cluster = shared.cluster_identity().name;
        let now = (shared.clock)();

        // Audits are rare, so their reports are listed only as often as the change archive.
        if self.archive.is_due()
            && let Err(error) = self.read_audit_reports(repository, &cluster, objects, now).await
        {
            tracing::debug!(%error, "cannot read the audit reports");
        }
        if let Err(error) = self.read_drill_reports(repository, shared).await {
            tracing::warn!(%error, "cannot read the drill reports");
        }

        let ids: BTreeSet<_> = objects.ids.iter().copied().collect();
        let is_none_missing =
            self.listed_snapshot_ids.as_ref().is_some_and(|previous| previous.is_subset(&ids));
        if is_none_missing {
            self.deleted_snapshots.retain(|snapshot| !ids.contains(&snapshot.id));
            self.listed_snapshot_ids = Some(ids);
            return;
        }

        match repository.ledger(&cluster).await {
            Ok(deletion_log) => {
                self.deleted_snapshots = deletion_log.deleted(&|id| ids.contains(id));
                self.deleted_snapshots.truncate(MAX_DELETED_SNAPSHOTS_SHOWN);
                self.listed_snapshot_ids = Some(ids);
            }
            Err(error) => tracing::debug!(%error, "cannot read the deletion log"),
        }
    }

    /// Returns `true` if drills are in use and the newest drill failed or is too old.
    fn is_drill_overdue(&self, shared: &SharedState) -> bool {
        let settings = shared.settings();
        let now = (shared.clock)();
        let drills = &settings.config.drills;
        let expects_drills = self.has_drill_reports || drills.are_expected();
        let age = self.drill_passed_at.map(|time| (now - time).to_std().unwrap_or_default());
        expects_drills && age.is_none_or(|age| age > drills.target_age.0)
    }

    /// Checks for new drill reports between listings, if a drill is overdue.
    async fn poll_drill_reports(&mut self, shared: &SharedState) {
        if !self.is_drill_overdue(shared) {
            return;
        }

        let read = async {
            let repository = shared.settings().open().await?;
            self.read_drill_reports(&repository, shared).await
        };
        if let Err(error) = read.await {
            tracing::debug!(%error, "cannot read the drill reports");
        }
    }

    /// Reads the recent audit reports if there is a new one.
    async fn read_audit_reports(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        objects: &ClusterObjects,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let mut cursor = self.audit_cursor;
        let listing =
            repository.newest_reports_if_changed(cluster, &mut cursor, RECENT_AUDIT_REPORTS, now);
        let Some(listed) = listing.await? else { return Ok(()) };

        let reports = listed.into_iter().map(|(name, _)| name).collect();
        let recent = ClusterObjects { ids: objects.ids.clone(), reports, ..Default::default() };
        self.verification_statuses =
            audits::read_snapshot_results(repository, cluster, &recent, now).await?;
        self.audit_cursor = cursor;
        Ok(())
    }

    /// Reads the recent drill reports if there is a new one, regardless of which host ran the
    /// drill.
    async fn read_drill_reports(
        &mut self,
        repository: &Repository,
        shared: &SharedState,
    ) -> Result<(), Error> {
        let settings = shared.settings();
        let cluster = &settings.config.cluster;
        let now = (shared.clock)();
        let limit = drills::MAX_REPORTS;

        let mut cursor = self.drill_cursor;
        let listing = repository.newest_reports_if_changed(cluster, &mut cursor, limit, now);
        if let Some(drills) = listing.await?.filter(|drills| !drills.is_empty()) {
            let keys = settings.drill_public_keys()?;
            let reports = drills::read(repository, cluster, &drills, &keys, limit, now).await?;
            self.has_drill_reports = true;
            let latest = reports.history.drills.first();
            self.drill_passed_at =
                latest.and_then(|drill| drill.proven.as_ref().map(|_| drill.ended_at));
            shared.emit_event(&Event::Drills(Arc::new(reports)));
        }
        self.drill_cursor = cursor;
        Ok(())
    }
}

/// Lists the repository and emits its contents. Returns `false` if the listing failed.
async fn list_repository_and_report(
    shared: &SharedState,
    cache: &mut RepositoryListingCache,
) -> bool {
    match summarize_repository(shared, cache).await {
        Ok(catalog) => {
            shared.emit_event(&Event::Catalog(catalog));
            true
        }
        Err(error) => {
            shared.report_store_failure(&error, false);
            false
        }
    }
}

/// Lists the repository, compares it with the local state, and summarizes the recent snapshots.
async fn summarize_repository(
    shared: &SharedState,
    cache: &mut RepositoryListingCache,
) -> Result<CatalogSummary, Error> {
    let settings = shared.settings();
    let now = (shared.clock)();
    let cluster = &settings.config.cluster;
    let repository = settings.open().await?;
    let objects = repository.list_objects(cluster, ListingScope::Snapshots).await?;
    cache.refresh(&repository, shared, &objects).await;

    let listing = objects.listing();
    let mut recent = RecentSnapshots::new(&repository, cluster, &listing, now);
    let cluster_id = shared.cluster_identity().cluster_id;
    for page in 0..MAX_MANIFEST_PAGES {
        let has_own_snapshot = cluster_id.is_none()
            || recent.candidates().iter().any(|candidate| candidate.cluster_id == cluster_id);
        if (page >= MIN_MANIFEST_PAGES && has_own_snapshot) || !recent.load_next_window().await? {
            break;
        }
    }

    let ends = recent.read_lost_ends().await?;

    let clusters = recent.live_clusters().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot check whether another cluster uses this name");
        recent.clusters()
    });
    let mut newest = Vec::new();
    let mut without_image = Vec::new();
    cache.newest_snapshot_data = None;
    for snapshot in recent.snapshots() {
        let Some(loaded) = &snapshot.loaded else { continue };
        let trigger = loaded.manifest.trigger.as_ref();
        let proof = cache.verification_statuses.get(&snapshot.candidate.id).copied();
        let mut candidate = snapshot.candidate;
        if !has_snapshot_data(&repository, cluster, &objects, &loaded.manifest).await? {
            candidate.proof = VerificationStatus::Damaged;
            // A prune may have deleted both the manifest and the data since the listing.
            let has_manifest = repository.has_manifest(cluster, &candidate.id).await?;
            without_image.extend(has_manifest.then_some(candidate.id));
        } else {
            candidate.proof = proof.map_or(candidate.proof, |proof| proof.min(candidate.proof));
            cache.newest_snapshot_data.get_or_insert_with(|| loaded.manifest.image.clone());
        }
        newest.push(ListedSnapshot {
            candidate,
            schedule: trigger.and_then(|trigger| trigger.schedule.clone()),
            compared_at: loaded.manifest.last_full().map(|last| last.at),
        });
    }

    let missing_changes = cache.archive.check_if_due(shared, &repository, &listing).await;
    trust::compare_with_local_state(
        shared,
        &settings,
        &repository,
        (&listing, &recent),
        &without_image,
        missing_changes,
    )
    .await;

    // These checks tolerate storage errors, but the summary ends an outage that began during them.
    let is_down = shared.primary_repository_state.down_since.borrow().is_some();
    if is_down {
        settings.open().await?;
    }

    let snapshots = objects.ids.len() as u64;
    let images = objects.image_bytes();
    let audited = &cache.verification_statuses;
    let oldest = find_oldest_snapshot(cluster, &objects, audited, repository.checks_signatures());
    let deleted = cache.deleted_snapshots.clone();
    let mut states = recent.states();
    states.set_timelines(cache.archive.timelines.clone());
    let mut lost_ends = Vec::new();
    for end in ends {
        if let Some(loaded) = &end.loaded {
            states.insert(&loaded.manifest);
            lost_ends.push(end.candidate);
        }
    }

    let mut accepted_losses = Vec::new();
    if Lineages::new(&recent.candidates(), &states).has_loss() {
        accepted_losses = Box::pin(repository.accepted_losses(cluster)).await;
    }
    Ok(CatalogSummary {
        snapshots,
        images,
        oldest,
        deleted,
        newest,
        clusters,
        lost_ends,
        states,
        accepted_losses,
    })
}

/// Returns `true` if the snapshot data of `manifest` exists with the expected size. Data that is
/// missing from the listing is looked up directly, because it may have been written during the
/// listing.
async fn has_snapshot_data(
    repository: &Repository,
    cluster: &ClusterName,
    objects: &ClusterObjects,
    manifest: &Manifest,
) -> Result<bool, Error> {
    let key = manifest.image.key.as_str();
    let size = manifest.image.stored_size;
    if objects.images.get(key).is_some_and(|image| image.size == size) {
        return Ok(true);
    }
    Ok(repository.stored_image(cluster, key).await?.is_some_and(|image| image.size == size))
}

// Tests for conditional write support, at startup and then periodically. An upgrade of the storage
// backend, or a gateway in front of it, can invalidate the result that `init` recorded.

/// The interval between tests of conditional writes. It is long because each test leaves an object
/// behind in a repository that forbids deletion.
const CONDITIONAL_WRITE_TEST_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The delay before retrying a conditional write test that could not run.
const CONDITIONAL_WRITE_RETEST_DELAY: Duration = Duration::from_secs(300);

impl SharedState {
    /// Returns the identity that this agent records in the test objects that it writes.
    pub(super) fn probe_writer_identity(&self) -> ProbeWriter<'_> {
        ProbeWriter { instance: &self.identity.instance_id, agent: &self.identity.name }
    }
}

/// Periodically tests whether the storage backend supports conditional writes.
#[derive(Debug, Default)]
pub(super) struct ConditionalWriteCheck {
    /// The time of the next test, or `None` if the first test has not run yet.
    next_check_at: Option<Instant>,
}

impl ConditionalWriteCheck {
    /// Runs the test if it is due, and reports the result.
    pub(super) async fn run_if_due(&mut self, shared: &SharedState) {
        if self.next_check_at.is_some_and(|next| Instant::now() < next) {
            return;
        }

        let delay = match test_conditional_writes(shared).await {
            Ok((is_supported, is_expected)) => {
                set_store_ignores_conditions(shared, !is_supported && is_expected);
                let note = (!is_expected).then(write_condition::unconditional_note);
                shared.upkeep.unconditional_note.send_replace(note);
                shared.emit_event(&Event::WriteCondition {
                    kept: is_supported,
                    expected: is_expected,
                });
                CONDITIONAL_WRITE_TEST_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%error, "cannot test the storage backend for conditional writes");
                CONDITIONAL_WRITE_RETEST_DELAY
            }
        };
        self.next_check_at = Some(Instant::now() + delay);
    }
}

/// Tests conditional writes. Returns whether they work, and whether the repository records them as
/// supported.
async fn test_conditional_writes(shared: &SharedState) -> Result<(bool, bool), Error> {
    let settings = Settings { ignores_condition: false, ..(*shared.settings()).clone() };
    let repository = settings.open().await?;
    if repository.info().conditional_writes == Some(false) {
        return Ok((false, false));
    }

    let cluster = &settings.config.cluster;
    let now = (shared.clock)();
    let probed =
        write_condition::probe(&repository, cluster, shared.probe_writer_identity(), now).await?;
    if let Err(error) = probed.deleted {
        tracing::debug!(%error, "cannot delete the object used to test conditional writes");
    }
    write_condition::record(&settings, probed.kept);
    Ok((probed.kept, true))
}

/// Records in the shared settings whether the storage backend ignores write conditions. If it does,
/// all tasks check that an object is absent before they write it.
fn set_store_ignores_conditions(shared: &SharedState, ignores_condition: bool) {
    if shared.settings().ignores_condition != ignores_condition {
        shared.settings.send_modify(|settings| {
            *settings = Arc::new(Settings { ignores_condition, ..(**settings).clone() });
        });
    }
}

// Failover. While the primary repository is down, snapshots are saved to a secondary repository,
// under that repository's locks. The `copying` module later copies them to the primary.

/// The number of takeover periods for which the primary repository must be down before snapshots go
/// to a secondary repository. The default is five minutes in total.
const TAKEOVER_PERIODS_BEFORE_FAILOVER: u32 = 5;

/// The availability and recipients of the primary repository, derived from the agent's events.
#[derive(Debug, Default)]
pub(super) struct PrimaryRepositoryState {
    /// The start of the current outage, or `None` if the repository is available.
    down_since: watch::Sender<Option<Instant>>,
    /// The most recently reported recipients, or `None` if they are unknown or untrusted.
    recipients: watch::Sender<Option<Vec<String>>>,
}

type EventObserver = Arc<dyn Fn(&Event) + Send + Sync>;

impl PrimaryRepositoryState {
    /// Creates the state, and an observer that updates it before passing each event to `observer`.
    pub(super) fn wrap_observer(observer: EventObserver) -> (Arc<Self>, EventObserver) {
        let state = Arc::<Self>::default();
        let observed_state = Arc::clone(&state);
        let observer = move |event: &Event| {
            observed_state.apply_event(event);
            observer(event);
        };
        (state, Arc::new(observer))
    }

    fn apply_event(&self, event: &Event) {
        match event {
            Event::StoreFailed { .. } | Event::StoreWait(StoreWait::Waiting { .. }) => {
                self.down_since.send_modify(|since| *since = since.or(Some(Instant::now())));
            }
            Event::StoreAnswered | Event::Catalog(_) | Event::StoreWait(StoreWait::Over { .. }) => {
                self.down_since.send_replace(None);
            }
            Event::Recipients { used, .. } => {
                self.recipients.send_replace(used.clone());
            }
            _ => {}
        }
    }

    /// Returns `true` if a secondary repository is configured and the primary has been down long
    /// enough to fail over.
    pub(super) fn should_fail_over(&self, settings: &Settings) -> bool {
        let failover_delay =
            settings.config.agent.takeover.0.saturating_mul(TAKEOVER_PERIODS_BEFORE_FAILOVER);
        settings.config.copies().any(|replica| replica.copy)
            && self.down_since.borrow().is_some_and(|since| since.elapsed() >= failover_delay)
    }

    /// Waits until [`Self::should_fail_over`] returns `true`, but for at least one takeover period,
    /// so that the primary repository gets another chance.
    pub(super) async fn wait_until_failover_due(&self, settings: &Settings) {
        sleep(settings.config.agent.takeover.0).await;
        while !self.should_fail_over(settings) {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the recipients of the primary repository. A secondary repository's recipient list is
    /// never used, because it may be outdated.
    pub(super) fn recipients(&self, settings: &Settings) -> Result<Option<Recipients>, Error> {
        match (known_recipients(settings), self.recipients.borrow().as_deref()) {
            (Err(_), Some([])) => Ok(None),
            (Err(_), Some(texts)) => Ok(Some(Recipients::parse(texts)?)),
            (local, _) => Ok(local?),
        }
    }
}

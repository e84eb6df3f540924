//! Summarizes a cluster's newest objects from a single listing.
//!
//! This is cheap enough to monitor a thousand clusters. Memory use does not grow with the number of
//! objects.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_schemas::{ClusterName, DrillId, SnapshotId};
use object_store::ObjectMeta;

use crate::bridge::flatten_join_result;
use crate::cache::Stamp;
use crate::catalog::{Listing, ManifestStamps};
use crate::error::Result;
use crate::inventory::ListingScope;
use crate::layout::{self, AuditReportName, KeyKind};
use crate::newest::WINDOW;
use crate::repository::Repository;
use crate::segments::ListedSegment;
use crate::store::retry::with_retries;
use crate::store::window::AbortGuard;

mod tails;

pub use tails::ArchiveTails;

/// The maximum number of objects of each kind that an overview retains.
const MAX_OBJECTS_PER_KIND: usize = 4 * WINDOW;

/// The totals and the newest objects of each kind for one cluster.
#[derive(Debug, Default)]
pub struct Overview {
    /// The total number of snapshots.
    pub snapshots: u64,
    /// The total size of all objects, in bytes.
    pub bytes: u64,
    /// A listing of the newest manifests.
    pub listing: Listing,
    /// The sizes in bytes of the newest snapshot data objects, by key.
    pub images: BTreeMap<String, u64>,
    /// The newest drill reports, with the time at which each was written.
    pub drills: BTreeMap<DrillId, DateTime<Utc>>,
    /// The newest audit reports, with the time at which each was written.
    pub audits: BTreeMap<AuditReportName, DateTime<Utc>>,
    /// The most recently written change archive segment of each kind.
    pub segments: Vec<ListedSegment>,
}

/// All that one listing of a cluster's objects shows.
#[derive(Debug, Default)]
pub struct ClusterOverview {
    /// The totals and the newest objects.
    pub overview: Overview,
    /// Whether [`Repository::last_prune`] has a record to read.
    pub has_prune_record: bool,
    /// The timelines and their last segments.
    pub archive: ArchiveTails,
    /// Whether only the snapshots and the reports were listed. The change archive and the record of
    /// the last prune may then exist although they are not shown, and the total size lacks them.
    pub is_partial: bool,
}

impl Repository {
    /// Builds an overview of a cluster from a single listing of its objects.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the listing fails.
    pub async fn overview(&self, cluster: &ClusterName) -> Result<ClusterOverview> {
        self.spawn_overview(cluster, ListingScope::Everything).await
    }

    /// Like [`Self::overview`], but the result may be [partial], so that its cost does not
    /// depend on the age of the change archive.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if a listing fails.
    ///
    /// [partial]: ClusterOverview::is_partial
    pub async fn snapshot_overview(&self, cluster: &ClusterName) -> Result<ClusterOverview> {
        let listed = self.spawn_overview(cluster, ListingScope::SnapshotsAndReports).await?;
        if listed.overview.bytes > 0 {
            return Ok(ClusterOverview { is_partial: true, ..listed });
        }
        // Only a complete listing shows that a cluster has nothing left.
        self.overview(cluster).await
    }

    async fn spawn_overview(
        &self,
        cluster: &ClusterName,
        scope: ListingScope,
    ) -> Result<ClusterOverview> {
        let repository = self.clone();
        let cluster = cluster.clone();
        // Parsing listings is most of the work for many clusters, and tasks use all cores.
        let task = tokio::spawn(async move {
            let list = || repository.list_overview(&cluster, scope);
            with_retries(&repository.retry_policy, list).await
        });
        let _guard = AbortGuard::new(task.abort_handle());
        flatten_join_result(task.await)
    }

    async fn list_overview(
        &self,
        cluster: &ClusterName,
        scope: ListingScope,
    ) -> Result<ClusterOverview> {
        let prune_record = layout::last_prune(cluster);
        let mut listed = ClusterOverview::default();
        let visit = |entry: ObjectMeta| {
            listed.has_prune_record |= entry.location == prune_record;
            listed.overview.bytes = listed.overview.bytes.saturating_add(entry.size);
            match layout::classify(cluster, &entry.location) {
                KeyKind::Reserved => listed.archive.add_object(cluster, entry),
                kind => listed.overview.add_object(kind, entry),
            }
            Ok(())
        };
        self.scan_cluster(cluster, scope, visit).await?;

        let overview = &mut listed.overview;
        overview.listing.ids = overview.listing.stored_at.keys().rev().copied().collect();
        overview.segments = listed.archive.newest_of_each_kind();
        Ok(listed)
    }
}

impl Overview {
    fn add_object(&mut self, kind: KeyKind, entry: ObjectMeta) {
        let modified = entry.last_modified;
        match kind {
            KeyKind::Manifest(id) => {
                self.snapshots += 1;
                insert_evicting_oldest(&mut self.listing.stored_at, id, modified);
                self.update_manifest_stamps(id, |stamps| {
                    stamps.manifest = Some(Stamp::from_metadata(&entry));
                });
            }
            KeyKind::Signature(id) => {
                self.update_manifest_stamps(id, |stamps| {
                    stamps.signature = Some(Stamp::from_metadata(&entry));
                });
            }
            KeyKind::Image => {
                insert_evicting_oldest(&mut self.images, entry.location.into(), entry.size);
            }
            KeyKind::DrillReport(id) => insert_evicting_oldest(&mut self.drills, id, modified),
            KeyKind::AuditReport(name) => insert_evicting_oldest(&mut self.audits, name, modified),
            _ => {}
        }
    }

    fn update_manifest_stamps(&mut self, id: SnapshotId, update: impl FnOnce(&mut ManifestStamps)) {
        let mut stamps = self.listing.shown.get(&id).copied().unwrap_or_default();
        update(&mut stamps);
        insert_evicting_oldest(&mut self.listing.shown, id, stamps);
    }
}

/// Inserts an entry, and evicts the smallest key if the map is over its limit. Keys start with a
/// time, so the smallest key is the oldest.
fn insert_evicting_oldest<K: Ord, V>(newest: &mut BTreeMap<K, V>, key: K, value: V) {
    newest.insert(key, value);
    if newest.len() > MAX_OBJECTS_PER_KIND {
        newest.pop_first();
    }
}

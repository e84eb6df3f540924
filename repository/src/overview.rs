//! Summarizes a cluster's newest objects from a single listing.
//!
//! This is cheap enough to monitor a thousand clusters. Memory use does not grow with the number of
//! objects.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_schemas::stream::SegmentKind;
use etcdr_schemas::{ClusterName, DrillId, SnapshotId};
use object_store::ObjectMeta;

use crate::cache::Stamp;
use crate::catalog::{Listing, ManifestStamps};
use crate::error::Result;
use crate::layout::{self, AuditReportName, KeyKind};
use crate::newest::WINDOW;
use crate::repository::Repository;
use crate::scan::KeyPosition;
use crate::segments::ListedSegment;
use crate::store::retry::with_retries;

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

impl Repository {
    /// Builds an overview of a cluster from a single listing of its objects.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the listing fails.
    pub async fn overview(&self, cluster: &ClusterName) -> Result<Overview> {
        Ok(self.overview_noting_prune(cluster).await?.0)
    }

    /// Like [`Self::overview`], and also returns whether [`Self::last_prune`] has a record to read.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`] if the listing fails.
    pub async fn overview_noting_prune(&self, cluster: &ClusterName) -> Result<(Overview, bool)> {
        let prefix = layout::cluster(cluster);
        let prune_record = layout::last_prune(cluster);
        with_retries(&self.retry_policy, || async {
            let mut overview = Overview::default();
            let mut has_prune_record = false;
            let visit = |entry: ObjectMeta| {
                has_prune_record |= entry.location == prune_record;
                overview.add_object(cluster, entry);
                Ok(KeyPosition::Within)
            };
            self.scan(&prefix, None, visit).await?;
            overview.listing.ids = overview.listing.stored_at.keys().rev().copied().collect();
            Ok((overview, has_prune_record))
        })
        .await
    }
}

impl Overview {
    fn add_object(&mut self, cluster: &ClusterName, entry: ObjectMeta) {
        self.bytes = self.bytes.saturating_add(entry.size);
        let modified = entry.last_modified;
        match layout::classify(cluster, &entry.location) {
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
            KeyKind::Reserved => self.add_segment(cluster, entry),
            _ => {}
        }
    }

    fn update_manifest_stamps(&mut self, id: SnapshotId, update: impl FnOnce(&mut ManifestStamps)) {
        let mut stamps = self.listing.shown.get(&id).copied().unwrap_or_default();
        update(&mut stamps);
        insert_evicting_oldest(&mut self.listing.shown, id, stamps);
    }

    fn add_segment(&mut self, cluster: &ClusterName, entry: ObjectMeta) {
        let ObjectMeta { location: key, last_modified: modified, size, .. } = entry;
        let Some(first) = layout::parse_stream_segment(&key) else { return };

        let is_pack = key.prefix_matches(&layout::segments_prefix(cluster, SegmentKind::Pack));
        let kind = if is_pack { SegmentKind::Pack } else { SegmentKind::Live };
        let segment = ListedSegment { kind, first, size, modified, key, contents: None };

        match self.segments.iter_mut().find(|newest| newest.kind == kind) {
            Some(newest) if (newest.modified, newest.first) < (modified, first) => {
                *newest = segment;
            }
            Some(_) => {}
            None => self.segments.push(segment),
        }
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

//! Finds the newest positions among the objects that a search has listed or read.

use std::cmp::Reverse;

use etcdr_repository::SnapshotTime;
use etcdr_schemas::SnapshotId;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::{Place, Position, Seen};
use crate::archive::graph::recovery_point::PointName;
use crate::archive::graph::timelines::Timeline;

/// The maximum number of snapshots with a higher revision whose manifests are read.
const MAX_HIGHER_SNAPSHOTS: usize = 16;

impl Seen {
    /// Records the manifest of the snapshot that the result starts from.
    pub fn add_base(&mut self, manifest: &Manifest) {
        self.states.insert(manifest.id, State::from_manifest(manifest));
    }

    /// Adds the snapshots that have a higher revision than `chosen`, and are dated or stored after
    /// its base. A healthy repository has none, so no manifest is requested.
    pub(in crate::archive) fn with_snapshots(
        mut self,
        cache: &ClusterBackupCache,
        chosen: &Position,
    ) -> Result<Self, UncachedObjects> {
        let listing = cache.snapshots()?;
        let stored_at = |id: &SnapshotId| listing.stored_at.get(id).copied();
        let mut higher = listing.ids.clone();
        higher.retain(|id| {
            id.revision() > chosen.revision
                && (*id > chosen.base || stored_at(id) > stored_at(&chosen.base))
                && Some(id.time()) <= self.wanted_until
                && !cache.damaged_snapshots.contains(id)
        });
        higher.sort_by_key(|id| Reverse(id.revision()));
        higher.truncate(MAX_HIGHER_SNAPSHOTS);
        UncachedObjects::collect_all(higher.iter().map(|id| cache.manifest(id)))?;

        // The result counts too, because another repository's may be preferred to it.
        let base = chosen.base;
        if let Some(state) = self.states.get(&base).cloned() {
            self.add_snapshot((Place::ChosenRepository, &base.to_string()), base, state, false);
        }
        for id in higher {
            let is_healthy = cache.manifest(&id)?.iter().any(|it| it.manifest.suspect.is_empty());
            if is_healthy && let Some(state) = cache.state(&id)? {
                let taken = SnapshotTime::saved(&id, stored_at(&id), cache.now);
                let source = (Place::ChosenRepository, &*id.to_string());
                self.add_snapshot(source, id, state.clone(), taken.time().is_none());
            }
        }
        self.with_dispute(cache, chosen)
    }

    /// Adds what a search of the change archive for `name` has seen, given its result.
    pub(in crate::archive) fn with_archive(
        mut self,
        cache: &ClusterBackupCache,
        name: PointName,
        chosen: Option<Position>,
    ) -> Result<Self, UncachedObjects> {
        for timeline in Timeline::load_all(cache, self.cluster_id).unwrap_or_default() {
            self.add_timeline(cache, &timeline, name);
        }

        let Some(chosen) = chosen else { return Ok(self) };
        cache.manifest(&chosen.base)?.iter().for_each(|it| self.add_base(&it.manifest));
        // A snapshot is dated at its start, so it can have changes from after a given time.
        if name == PointName::Now { self.with_snapshots(cache, &chosen) } else { Ok(self) }
    }

    /// Adds the segments of a timeline, as far as they are cached.
    fn add_timeline(&mut self, cache: &ClusterBackupCache, timeline: &Timeline, name: PointName) {
        if let Ok(Some(start)) = cache.state(&timeline.base_snapshot) {
            self.states.insert(timeline.base_snapshot, start.clone());
        }
        let segments = match name {
            // Other listings may be more recent than the one that determined the end.
            PointName::Now => cache.last_segments(timeline.id).unwrap_or_default(),
            _ => cache.listed_segments(timeline.id),
        };
        let end = cache.final_headers(timeline.id).unwrap_or_default();

        let archived = timeline.archived(None);
        for segment in &segments {
            let source = (Place::ChosenRepository, segment.key());
            if let Ok(Ok(header)) = cache.segment_header(segment) {
                if name != PointName::Now || end.contains(&header) {
                    self.add_segment(source, archived, header);
                }
            } else if cache.unavailable_segment(segment).is_some() {
                self.add_change(source, archived, (segment.first, segment.modified));
            }
        }
    }
}

//! Gathers the evidence that places a stored snapshot on a timeline, the cheapest first.

use etcdr_repository::lineages::evidence::{Findings, Placement, Reason};
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::CacheQueryResult;
use super::records::compare_with_snapshot;
use super::timelines::Timeline;

impl Timeline {
    /// Decides whether a snapshot has this history up to revision `up_to`, from its own manifest.
    pub(in crate::archive) fn place(&self, snapshot: &State, up_to: Revision) -> Placement {
        self.archived(None).place(snapshot, up_to, Findings::default())
    }

    /// Like [`Self::place`], with the manifests of the newest snapshot and of `earlier`, which lies
    /// on the timeline. Needs no decryption key.
    pub(super) fn place_by_manifests(
        &self,
        cache: &ClusterBackupCache,
        (id, up_to): (&SnapshotId, Revision),
        earlier: &SnapshotId,
    ) -> Result<Placement, UncachedObjects> {
        let Some(state) = cache.state(id)? else {
            return Ok(Placement::Refuted(Reason::ClusterId));
        };
        let mut findings = Findings::default();
        // Other snapshots can only show a break, which outranks nothing else.
        if let Placement::Unknown | Placement::Refuted(Reason::Behind) = self.place(state, up_to) {
            let newest = cache.snapshots()?.ids.first().unwrap_or(id);
            UncachedObjects::collect_all([earlier, newest].map(|id| cache.manifest(id)))?;
            (findings.earlier, findings.later) = (cache.state(earlier)?, cache.state(newest)?);
            // A snapshot with the same data stands in for a first snapshot that has been pruned.
            let start = self.base_snapshot.revision();
            let shows_break = |it: &&State| {
                it.revision == start
                    && self.place(it, start).is_proved()
                    && relate(state, it).is_break()
            };
            findings.earlier = findings.earlier.or(findings.later.filter(shows_break));
        }
        Ok(self.archived(None).place(state, up_to, findings))
    }

    /// Like [`Self::place`], but compares the records unless the snapshot's save did.
    pub(super) fn place_by_records(
        &self,
        cache: &ClusterBackupCache,
        id: &SnapshotId,
        up_to: Revision,
    ) -> CacheQueryResult<Placement> {
        let Some(state) = cache.state(id)? else {
            return Ok(Placement::Refuted(Reason::ClusterId));
        };
        let mut findings = Findings::default();
        if let Placement::Unknown | Placement::Refuted(Reason::Lineage | Reason::Behind) =
            self.place(state, up_to)
        {
            let up_to = up_to.min(self.last_valid_revision);
            findings.same_records = compare_with_snapshot(cache, self, id, up_to)?;
        }
        Ok(self.archived(None).place(state, up_to, findings))
    }

    /// Returns `true` if the segment headers show that the timeline had passed a snapshot's
    /// revision before it was taken, as after a restore that no agent had noticed yet.
    pub(super) fn had_passed(
        &self,
        cache: &ClusterBackupCache,
        id: &SnapshotId,
    ) -> Result<bool, UncachedObjects> {
        let next = Revision(id.revision().0.saturating_add(1));
        let segments = cache.segments_around(self.id, next..=next)?;
        let Some(segment) = segments.iter().rfind(|it| it.first <= next) else { return Ok(false) };
        let header = cache.segment_header(segment)?.as_ref();
        let was_overtaken = header.is_ok_and(|header| header.last >= next && header.to < id.time());
        if was_overtaken && let Some(state) = cache.state(id)? {
            let later = cache.state(cache.snapshots()?.ids.first().unwrap_or(id))?;
            let findings = Findings { was_overtaken, later, ..Findings::default() };
            return Ok(!self.archived(None).place(state, id.revision(), findings).is_possible());
        }
        Ok(was_overtaken)
    }
}

//! Finds a snapshot whose date and revision disagree about whether it is newer than a choice.

use chrono::SubsecRound as _;
use etcdr_repository::lineages::evidence::Placement;
use etcdr_repository::newest::{self, WINDOW};
use etcdr_repository::{Candidate, SnapshotTime, VerificationStatus};
use etcdr_schemas::{NoticeKind, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};

use super::{Position, Seen};
use crate::archive::graph::separate_cache_misses;
use crate::archive::graph::timelines::Timeline;

impl Seen {
    /// Adds the last snapshot that [disputes](newest::disputes) `chosen`. In a healthy repository,
    /// revisions grow with the dates, so no manifest is requested.
    pub(super) fn with_dispute(
        mut self,
        cache: &ClusterBackupCache,
        chosen: &Position,
    ) -> Result<Self, UncachedObjects> {
        let dated = chosen.at.trunc_subsecs(0);
        let ids = cache.snapshots()?.ids.iter().filter(|id| Some(id.time()) <= self.wanted_until);
        let mut contrary = Vec::new();
        for id in ids.take(WINDOW) {
            let is_later_and_lower = id.time() > dated && id.revision() < chosen.revision;
            let is_earlier_and_higher = id.time() < dated && id.revision() > chosen.revision;
            if is_later_and_lower || is_earlier_and_higher {
                contrary.push(*id);
            }
        }
        // A member that stays cut off saves the same data in every run.
        contrary.dedup_by_key(|id| id.revision());
        contrary.retain(|id| !cache.damaged_snapshots.contains(id));
        if contrary.is_empty() {
            return Ok(self);
        }

        let others = UncachedObjects::collect_all(contrary.iter().map(|id| candidate(cache, id)))?;
        let Some(own) = chosen_candidate(cache, chosen)? else { return Ok(self) };
        for other in others.into_iter().flatten() {
            if newest::disputes(&own, &other) && !is_on_the_way_to(cache, &other.id, chosen)? {
                self.add_dispute(chosen, other.id);
                break;
            }
        }
        Ok(self)
    }

    fn add_dispute(&mut self, chosen: &Position, other: SnapshotId) {
        let revision = other.revision();
        let date = if revision < chosen.revision { "a later" } else { "an earlier" };
        self.notes.push(NoticeKind::SnapshotOrderUnknown.with(format!(
            "using revision {}, although snapshot {other} has {date} date and revision {revision}. \
             Either the lower revision is stale or a copy, or the cluster was rolled back",
            chosen.revision
        )));

        let point = PinnedPoint::new(&other, revision);
        self.alternatives.push(Alternative { point, kind: AlternativeKind::Disputed });
    }
}

fn candidate(
    cache: &ClusterBackupCache,
    id: &SnapshotId,
) -> Result<Option<Candidate>, UncachedObjects> {
    let stored_at = cache.snapshots()?.stored_at.get(id).copied();
    let Ok(loaded) = cache.manifest(id)? else { return Ok(None) };
    Ok(Some(Candidate::from_manifest(&loaded.manifest, stored_at, cache.now)))
}

/// Describes the chosen data as a snapshot. A point in time counts as a healthy save.
fn chosen_candidate(
    cache: &ClusterBackupCache,
    chosen: &Position,
) -> Result<Option<Candidate>, UncachedObjects> {
    let Some(base) = candidate(cache, &chosen.base)? else { return Ok(None) };
    if chosen.timeline.is_none() {
        return Ok(Some(base));
    }

    let id = SnapshotId::new(chosen.at, chosen.revision, 0);
    Ok(Some(Candidate {
        id,
        taken: SnapshotTime::At(id.time()),
        imported: false,
        proof: VerificationStatus::ReadBack,
        lineage: None,
        ..base
    }))
}

/// Returns `true` if the records of the snapshot `id` prove that the changes up to `chosen` pass
/// through it.
fn is_on_the_way_to(
    cache: &ClusterBackupCache,
    id: &SnapshotId,
    chosen: &Position,
) -> Result<bool, UncachedObjects> {
    let Some(timeline_id) = chosen.timeline else { return Ok(false) };
    if id.revision() > chosen.revision {
        return Ok(false);
    }

    let timelines = Timeline::load_all(cache, Some(timeline_id.cluster_id))?;
    let Some(timeline) = timelines.iter().find(|timeline| timeline.id == timeline_id) else {
        return Ok(false);
    };
    let placement = separate_cache_misses(timeline.place_by_records(cache, id, id.revision()))?;
    Ok(placement.is_ok_and(Placement::is_proved))
}

//! Finds where history broke, and the ends that were lost there.
//!
//! [`Lineages`] makes these decisions, from the manifests and the ends of the timelines. This
//! module selects the objects that it needs.

use std::collections::BTreeSet;

use etcdr_repository::lineages::evidence::break_since;
use etcdr_repository::lineages::{ArchivedTimeline, MAX_LOSSES_IN_A_ROW};
use etcdr_repository::newest::WINDOW;
use etcdr_repository::{Candidate, Lineages, Loss};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::lineage::{BreakKind, Evidence, State, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{TimelineAnswer, TimelineId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

use super::timeline_end::find_timeline_end;
use super::timeline_records::read_or_rebuild_record;
use super::timelines::Timeline;

/// The number of most recent breaks between timelines whose snapshots are read to find a loss.
const MAX_SEARCHED_BREAKS: usize = 16;

/// Returns the start and the end of each timeline, oldest first. A timeline whose segments cannot
/// be read ends with its snapshots.
pub(crate) fn archived_timelines(
    cache: &ClusterBackupCache,
) -> Result<Vec<ArchivedTimeline>, UncachedObjects> {
    UncachedObjects::collect_all(Timeline::load_all(cache, None)?.iter().map(|timeline| {
        Ok(timeline.archived(find_timeline_end(cache, timeline.id)?.map(|end| end.header)))
    }))
}

/// Returns `true` if the manifests show a break between the timeline `previous` and the snapshot
/// `id`. They can do so after etcd has compacted every record that a watch could compare.
pub(crate) fn follows_break(
    cache: &ClusterBackupCache,
    previous: TimelineId,
    id: &SnapshotId,
) -> Result<bool, UncachedObjects> {
    let base = read_or_rebuild_record(cache, previous)?.map(|it| it.record.base);
    let Some((base, later)) = base.zip(cache.state(id)?) else { return Ok(false) };
    Ok(break_since(base, later).is_some()
        || cache.state(&base)?.is_some_and(|it| relate(it, later).is_break()))
}

/// Returns the losses that precede a snapshot, as [`Lineages::losses_before`] orders them.
///
/// Other manifests and the segment headers are read only if a loss is possible. Unreadable
/// manifests are ignored.
pub(crate) fn losses_before(
    cache: &ClusterBackupCache,
    manifest: &Manifest,
) -> Result<Vec<Loss>, UncachedObjects> {
    let timelines = Timeline::load_all(cache, None)?;
    let pairs = timelines.iter().zip(timelines.iter().skip(1));
    let is_break = |(previous, next): &(&Timeline, &Timeline)| {
        if next.id.cluster_id == previous.id.cluster_id {
            return next.diverged_from_previous;
        }
        // A new cluster with a raised revision was restored on purpose.
        let [earlier, later] =
            [previous, next].map(|it| State::new(None, it.base_snapshot.revision(), None));
        later.revisions_since(&earlier).is_some()
    };
    let breaks = pairs.rev().filter(is_break).take(MAX_SEARCHED_BREAKS);
    let breaks: Vec<_> = breaks.map(|(_, next)| next.base_snapshot).collect();

    let ids = &cache.snapshots()?.ids;
    if breaks.is_empty() && !may_follow_loss(ids, manifest) {
        return Ok(Vec::new());
    }
    let lineages = load_lineages(cache, manifest, &breaks)?;
    let losses = lineages.losses_before(&manifest.id, cache.now);
    if !losses.iter().any(Loss::is_reported) {
        return Ok(losses);
    }
    let lineages = lineages.with_accepted_losses(cache.accepted_losses()?.to_vec());
    Ok(lineages.losses_before(&manifest.id, cache.now))
}

/// Returns the most recent snapshots that are not later than `id`, given a listing that is sorted
/// newest first. IDs do not order snapshots within a second.
fn up_to(ids: &[SnapshotId], id: SnapshotId) -> impl Iterator<Item = &SnapshotId> {
    ids.iter().filter(move |other| other.time() <= id.time()).take(WINDOW + 1)
}

/// Returns `true` if a manifest records a break that may have lost data, or an earlier snapshot's
/// ID shows a higher revision.
fn may_follow_loss(ids: &[SnapshotId], manifest: &Manifest) -> bool {
    let is_recorded = manifest.lineage().is_some_and(|record| match record.origin {
        Some(origin) => {
            // Only a new cluster with a raised revision was certainly restored on purpose.
            (origin.kind, origin.evidence) != (BreakKind::Restore, Evidence::RevisionBump)
                || origin.previous_cluster_id == manifest.cluster_id
                || record.checks.iter().any(|check| {
                    check.verdict.is_break() && check.snapshot.time() > record.id.started_at()
                })
        }
        None => record.checks.iter().any(|check| check.verdict.is_break()),
    });
    is_recorded
        || manifest.timeline_checks().iter().any(|check| check.answer == TimelineAnswer::Lacks)
        || up_to(ids, manifest.id).any(|id| id.revision() > manifest.revision)
}

/// Groups the snapshots that decide which losses precede `manifest`. `breaks` are the base
/// snapshots of the timelines that start with a break.
fn load_lineages(
    cache: &ClusterBackupCache,
    manifest: &Manifest,
    breaks: &[SnapshotId],
) -> Result<Lineages, UncachedObjects> {
    let listing = cache.snapshots()?;
    let ids = &listing.ids;

    // The newest snapshots show whether the alarm is still active.
    let mut needed: BTreeSet<_> =
        up_to(ids, manifest.id).chain(ids.iter().take(WINDOW + 1)).copied().collect();
    let origin = manifest.lineage().and_then(|record| record.origin);
    needed.extend(origin.and_then(|origin| listing.find_copy_of(&origin.previous)));
    for base in breaks {
        needed.extend(up_to(ids, *base).take(2));
    }
    needed.remove(&manifest.id);

    let timelines = archived_timelines(cache);
    let mut loaded = UncachedObjects::collect_all(needed.iter().map(|id| cache.manifest(id)))?;

    // The alarm over an empty start can outlast the window, and further losses.
    let mut next = manifest.last_before_loss();
    for _ in 0..MAX_LOSSES_IN_A_ROW {
        let Some(id) = next.and_then(|id| listing.find_copy_of(&id)) else { break };
        let end = cache.manifest(&id)?;
        if id != manifest.id && needed.insert(id) {
            loaded.push(end);
        }
        next = end.as_ref().ok().and_then(|end| end.manifest.last_before_loss());
    }

    let loaded = loaded.into_iter().flatten().map(|loaded| &loaded.manifest);
    let manifests: Vec<_> = loaded.chain([manifest]).collect();
    let to_candidate = |manifest: &&Manifest| {
        Candidate::from_manifest(manifest, listing.stored_at.get(&manifest.id).copied(), cache.now)
    };
    let candidates: Vec<_> = manifests.iter().map(to_candidate).collect();
    Ok(Lineages::with_timelines(&candidates, &manifests.into_iter().collect(), &timelines?))
}

//! Determines the objects that all retained plans need, for pruning and copying.
//!
//! A plan consists of a base snapshot and the changes after it. Changes therefore expire once an
//! intact base snapshot includes them and is older than the retention period. No later snapshot
//! includes the last changes of an ended lineage, so those stay for as long as it has a snapshot.
//!
//! Modification times determine only the age of an object, and never what it descends from.
//!
//! `rules` has each decision, with the reason why it is safe.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::lineages::evidence::{Findings, Placement};
use etcdr_repository::{Candidate, Inventory, Lineages, ListedSegment};
use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::units::Span;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ALL_REVISIONS, ClusterBackupCache, SegmentQuery, UncachedObjects};

use self::rules::{Bases, EndBase, LAST_REVISION, Link};
use super::base_snapshots::Candidates;
use super::coverage::{RevisionSpan, contiguous_ranges};
use super::ends::archived_timelines;
use super::forks::Fork;
use super::timeline_end::find_timeline_end;
use super::timeline_records::unreadable_timelines;
use super::timelines::Timeline;

/// The number of short segments that are held in memory.
pub(in crate::archive) const SHORT_SEGMENTS_PER_PASS: usize = 100_000;

mod rules;

/// The object keys of the segments that no retained recovery point needs. A huge backlog of short
/// segments is included only in part, which at worst keeps a snapshot until the next prune.
pub type OldSegments = BTreeSet<String>;

/// The snapshots of a cluster, as input for the retention of the change archive.
#[derive(Debug, Clone, Copy)]
pub struct KnownSnapshots<'a> {
    /// The listing of the cluster's objects.
    pub inventory: &'a Inventory,
    /// The details of each snapshot, from its manifest and from audits.
    pub candidates: &'a [Candidate],
}

/// The part of a timeline that no retained plan needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::archive) struct ExpiredChanges {
    pub(in crate::archive) timeline: TimelineId,
    /// The revision up to which the changes have expired, unless a hold protects them.
    pub(in crate::archive) until: Revision,
    /// Whether the timeline has no changes left, and its record shows no break that still matters.
    pub(in crate::archive) is_record_obsolete: bool,
    /// All merged segments of the timeline, sorted by first revision.
    pub(in crate::archive) packs: Vec<ListedSegment>,
}

/// The timelines of a cluster with their base snapshots, from which retention is decided.
pub(in crate::archive) struct RetainedPlans<'a> {
    cache: &'a ClusterBackupCache,
    snapshots: KnownSnapshots<'a>,
    /// The start and the end of each timeline.
    pub(in crate::archive) archived: Vec<ArchivedTimeline>,
    lineages: Lineages,
    /// The timelines, oldest first.
    timelines: Vec<TimelineBases>,
}

/// A timeline and the snapshots that its changes may be replayed on.
struct TimelineBases {
    timeline: Timeline,
    /// The last archived revision.
    end: Revision,
    /// The base snapshots, sorted by revision.
    bases: Vec<BaseSnapshot>,
    /// The last snapshot that was taken during the timeline and lacks some of its changes, or may.
    contradicted_by: Option<SnapshotId>,
    /// Whether no snapshot is proved to have the end, and the next timeline starts before it, or a
    /// later writer had another secret and so could not compare it.
    is_end_in_doubt: bool,
    /// The snapshot that is kept with all changes after it, if no later timeline has the end.
    end_base: Option<SnapshotId>,
    /// The revision after which no change expires.
    kept_after: Revision,
}

#[derive(Debug, Clone, Copy)]
struct BaseSnapshot {
    id: SnapshotId,
    /// Whether its own save, or a later one in its lineage, proves that it lies on the timeline.
    is_proved: bool,
    /// Whether its own save proves that, so that a restore needs no other snapshot to accept it.
    proves_itself: bool,
    /// The last revision whose segment it makes unnecessary.
    supersedes: Revision,
    /// The later of the snapshot's own timestamp and its modification time in the storage backend.
    available_at: DateTime<Utc>,
    /// Whether the snapshot is intact, and not suspected to be from the other side of a split.
    is_usable: bool,
}

/// Converts `stream.keep` to a period that can be subtracted from a time.
pub(in crate::archive) fn retention_period(keep: Span) -> TimeDelta {
    TimeDelta::from_std(keep.0).unwrap_or(TimeDelta::days(7))
}

impl<'a> RetainedPlans<'a> {
    /// Finds the base snapshots of every timeline, and the ends that must stay restorable.
    pub(in crate::archive) fn new(
        cache: &'a ClusterBackupCache,
        snapshots: KnownSnapshots<'a>,
    ) -> Result<Self, UncachedObjects> {
        let archived = archived_timelines(cache)?;
        let lineages =
            Lineages::with_timelines(snapshots.candidates, &snapshots.inventory.states, &archived);
        let timelines = Timeline::load_all(cache, None)?.into_iter().zip(&archived);
        let timelines = UncachedObjects::collect_all(timelines.map(|(timeline, archived)| {
            let watched_until = find_timeline_end(cache, timeline.id)?.map(|end| end.until);
            Ok(TimelineBases::new(timeline, archived, watched_until, snapshots, &lineages))
        }))?;

        let mut plans = Self { cache, snapshots, archived, lineages, timelines };
        plans.protect_ends()?;
        Ok(plans)
    }

    /// Returns what has expired in each timeline, oldest first, if every point within `keep` must
    /// stay restorable.
    pub(in crate::archive) fn expired_changes(
        &self,
        keep: Span,
        now: DateTime<Utc>,
    ) -> Result<Vec<ExpiredChanges>, UncachedObjects> {
        let listings = self.timelines.iter().map(|it| list_stored(self.cache, it.timeline.id));
        let listings = UncachedObjects::collect_all(listings)?;

        let snapshot_times = self.snapshots.inventory.objects.stored_at.values().copied();
        let last_stored = listings.iter().filter_map(|(_, time)| *time).chain(snapshot_times).max();
        let since = rules::period_start(last_stored, now, retention_period(keep));
        let old_bases = UncachedObjects::collect_all(self.timelines.iter().map(|own| {
            let old = own.bases.iter().rev().filter(|it| it.is_usable && it.available_at <= since);
            self.first_confirmed(own, old)
        }))?;

        let mut expired = Vec::new();
        for (index, (own, (packs, stored_at))) in self.timelines.iter().zip(listings).enumerate() {
            let Timeline { id: timeline, base_snapshot, replaced_at, .. } = own.timeline;
            let mut later = self.timelines.iter().zip(&old_bases).skip(index + 1);

            let is_superseded = later.any(|(later, old)| {
                let is_past = |old: &BaseSnapshot| {
                    rules::supersedes_timeline(old.id.revision(), own.end, replaced_at.is_some())
                };
                later.timeline.id.cluster_id == timeline.cluster_id && old.is_some_and(is_past)
            });
            // A fork may start where the timeline does.
            let has_start = own.bases.iter().any(|it| it.id.revision() == base_snapshot.revision());

            let [before, after] = self.neighbors(index);
            let bases = if !own.bases.is_empty() {
                let old_base = old_bases.get(index).copied().flatten();
                Bases::Present(old_base.map(|it| it.supersedes).unwrap_or_default())
            } else if self.has_unusable_manifest(&own.timeline) {
                Bases::Unreadable { precedes_divergence: rules::precedes_divergence(&after) }
            } else {
                Bases::Absent { is_old: stored_at.is_some_and(|at| at <= since) }
            };
            let is_referenced = has_start || rules::marks_break(&before, own.link(), &after);
            expired.push(ExpiredChanges {
                timeline,
                until: rules::expired_until(bases, is_superseded, own.kept_after),
                is_record_obsolete: rules::is_record_obsolete(
                    stored_at.is_some(),
                    is_superseded,
                    is_referenced,
                ),
                packs: packs.to_vec(),
            });
        }
        Ok(expired)
    }

    /// Returns the snapshots that the changes are replayed on: the first usable one of each
    /// contiguous range, the newest, and the one that leads to an end. Segments in `expired` are
    /// ignored, whether or not they have been deleted yet.
    pub(in crate::archive) fn required_snapshots(
        &self,
        expired: Option<&OldSegments>,
    ) -> Result<BTreeSet<SnapshotId>, UncachedObjects> {
        let own_bases = self.timelines.iter().enumerate().map(|(index, own)| {
            let ranges = retained_ranges(self.cache, own.timeline.id, expired)?;
            let mut required = UncachedObjects::collect_all(ranges.iter().map(|range| {
                let bases =
                    own.bases.iter().filter(|it| rules::leads_into(it.id.revision(), *range));
                self.first_usable(own, bases)
            }))?;

            let [_, later] = self.neighbors(index);
            if rules::keeps_newest_base(own.link(), &later, !ranges.is_empty()) {
                required.push(self.first_usable(own, own.bases.iter().rev())?);
            }
            if rules::keeps_contradiction(own.link(), &later) {
                let newest = self.snapshots.inventory.objects.ids.first();
                required.push(own.contradicted_by.filter(|id| Some(id) != newest));
            }
            Ok(required.into_iter().chain([own.end_base]).flatten().collect::<Vec<_>>())
        });

        let mut required = UncachedObjects::collect_all(own_bases)?;
        for (timeline, _) in unreadable_timelines(self.cache)? {
            required.push(self.snapshots_around_start(timeline)?);
        }
        Ok(self.with_replacements(required.into_iter().flatten().collect()))
    }

    /// Returns the snapshots that are needed to restore the end of every lineage and of `forks`.
    pub(in crate::archive) fn snapshots_of_ends(
        &self,
        forks: &[TimelineId],
    ) -> Result<BTreeSet<SnapshotId>, UncachedObjects> {
        let mut snapshots = self.lineages.last_snapshots();
        snapshots.extend(self.lineages.uncompared_snapshots());
        let forks =
            UncachedObjects::collect_all(forks.iter().map(|id| Fork::load(self.cache, *id)))?;
        for Fork { timeline, shared_until, .. } in forks.into_iter().flatten() {
            let Some(own) = self.timelines.iter().find(|it| it.timeline.id == timeline) else {
                continue;
            };
            let bases = own.bases.iter().rev().filter(|it| it.id.revision() <= shared_until);
            snapshots.extend(self.first_usable(own, bases)?);
        }
        snapshots.extend(self.timelines.iter().filter_map(|timeline| timeline.end_base));
        let newest = self.timelines.last().into_iter().flat_map(|it| it.bases.iter().rev());
        let mut usable = newest.filter(|base| base.is_usable);
        let proved = usable.clone().find(|base| base.is_proved);
        snapshots.extend(usable.next().into_iter().chain(proved).map(|base| base.id));
        Ok(self.with_replacements(snapshots))
    }

    // The ends.

    /// Chooses the base snapshot of each timeline whose end no later timeline has, and keeps the
    /// changes after it in all timelines of that lineage, which may overlap.
    fn protect_ends(&mut self) -> Result<(), UncachedObjects> {
        let ends = self.lineages.ends();
        let end_of = |own: &TimelineBases| {
            ends.iter().position(|end| end.timelines.contains(&own.timeline.id))
        };

        // For each end, the revision of the base snapshot of its last timeline.
        let mut limits = vec![None; ends.len()];
        // An agent may have extended a timeline beyond the end of the next one.
        let is_furthest = |own: &TimelineBases| {
            let end = end_of(own).and_then(|end| ends.get(end)?.last_change);
            end.is_some_and(|change| change.timeline == own.timeline.id)
        };
        for index in (0..self.timelines.len()).rev() {
            let Some(own) = self.timelines.get(index) else { continue };
            let end = end_of(own).and_then(|end| ends.get(end).zip(limits.get_mut(end)));
            let is_last = end.as_ref().is_some_and(|(_, it)| it.is_none()) || is_furthest(own);
            let is_lost = end.as_ref().is_some_and(|(end, _)| end.is_lost);
            let [_, later] = self.neighbors(index);
            let is_disputed = own.contradicted_by.is_some()
                || own.is_end_in_doubt
                || rules::precedes_divergence(&later);

            let end_base = match EndBase::choose(is_last, is_lost, is_disputed) {
                EndBase::LastCertain => self.last_certain_base(own)?,
                EndBase::Newest => self.first_usable(own, own.bases.iter().rev())?,
                EndBase::Unneeded => None,
            };
            let mut kept_after = end_base.map(|id| own.last_dispensable_change(id));
            if let Some((_, limit)) = end {
                *limit = limit.or(kept_after);
                kept_after = kept_after.or(*limit);
            }

            if let Some(own) = self.timelines.get_mut(index) {
                (own.end_base, own.kept_after) = (end_base, kept_after.unwrap_or(LAST_REVISION));
            }
        }
        Ok(())
    }

    /// Returns the snapshot from which the end of a timeline is restored if its later snapshots may
    /// be from beyond a break: the last one that is proved to belong to it, or else the first.
    fn last_certain_base(
        &self,
        own: &TimelineBases,
    ) -> Result<Option<SnapshotId>, UncachedObjects> {
        if own.bases.is_empty() {
            return Ok(None);
        }
        let pruned_until = self.cache.deletion_log()?.changes_until(own.timeline.id);
        let with_plan = own.bases.iter().filter(|it| Some(it.id.revision()) >= pruned_until);

        let proved = with_plan.clone().rev().filter(|base| base.is_usable && base.is_proved);
        Ok(match self.first_confirmed(own, proved)? {
            Some(base) => Some(base.id),
            None => self.first_usable(own, with_plan)?.or(own.bases.last().map(|base| base.id)),
        })
    }

    /// Returns the timelines of the same etcd cluster before and after the one at `index`.
    fn neighbors(&self, index: usize) -> [Vec<Link>; 2] {
        let Some((earlier, [own, later @ ..])) = self.timelines.split_at_checked(index) else {
            return Default::default();
        };
        let is_same_cluster =
            |it: &&TimelineBases| it.timeline.id.cluster_id == own.timeline.id.cluster_id;
        [earlier, later]
            .map(|all| all.iter().filter(is_same_cluster).map(TimelineBases::link).collect())
    }

    // The choice among base snapshots.

    /// Returns the first of `bases` that a restore would accept without comparing records.
    fn first_confirmed<'b>(
        &self,
        own: &TimelineBases,
        bases: impl Iterator<Item = &'b BaseSnapshot>,
    ) -> Result<Option<&'b BaseSnapshot>, UncachedObjects> {
        for base in bases {
            if base.proves_itself || !own.timeline.had_passed(self.cache, &base.id)? {
                return Ok(Some(base));
            }
        }
        Ok(None)
    }

    /// Returns the first of `bases` that is intact and confirmed, or else the first.
    fn first_usable<'b>(
        &self,
        own: &TimelineBases,
        mut bases: impl Iterator<Item = &'b BaseSnapshot> + Clone,
    ) -> Result<Option<SnapshotId>, UncachedObjects> {
        let mut intact = bases.clone().filter(|base| base.is_usable);
        let confirmed = self.first_confirmed(own, intact.clone())?;
        Ok(confirmed.or_else(|| intact.next()).or_else(|| bases.next()).map(|base| base.id))
    }

    /// Returns `true` if a snapshot that cannot be read at present may be a base of `timeline`.
    fn has_unusable_manifest(&self, timeline: &Timeline) -> bool {
        let KnownSnapshots { inventory, candidates } = self.snapshots;
        let usable: BTreeSet<_> = candidates.iter().map(|candidate| candidate.id).collect();
        let own = Candidates::new(timeline, &inventory.objects.ids, LAST_REVISION).in_window;
        own.iter().any(|id| !usable.contains(id))
    }

    /// Returns the snapshots on either side of the start of an unreadable timeline's first segment.
    fn snapshots_around_start(
        &self,
        timeline: TimelineId,
    ) -> Result<Vec<SnapshotId>, UncachedObjects> {
        let first = self.cache.first_segments(timeline)?.first().map(|segment| segment.first);
        let candidates = self.snapshots.candidates.iter();
        let ids =
            candidates.filter(|it| it.cluster_id == Some(timeline.cluster_id)).map(|it| it.id);

        let kept = rules::around_start(ids.clone().map(|id| id.revision()), first);
        Ok(ids.filter(|id| kept.contains(&Some(id.revision()))).collect())
    }

    /// Exchanges each snapshot that was re-encrypted to other recipients for its replacement.
    fn with_replacements(&self, mut ids: BTreeSet<SnapshotId>) -> BTreeSet<SnapshotId> {
        let KnownSnapshots { inventory, candidates } = self.snapshots;
        for (old, new) in inventory.take_replaced(&mut candidates.to_vec()) {
            if ids.remove(&old.id) {
                ids.insert(new);
            }
        }
        ids
    }
}

impl TimelineBases {
    /// Returns the last change that a replay on `base` does not need. A restore may have to compare
    /// the snapshot's own revision with the archive.
    fn last_dispensable_change(&self, base: SnapshotId) -> Revision {
        let is_checked = self.bases.iter().any(|own| own.id == base && own.proves_itself);
        rules::last_superseded(base.revision(), self.end, is_checked)
    }

    const fn link(&self) -> Link {
        Link {
            has_diverged: self.timeline.diverged_from_previous,
            has_bases: !self.bases.is_empty(),
            has_kept_end: self.end_base.is_some(),
        }
    }

    /// `watched_until` is the last time at which an agent knew the timeline to be complete.
    fn new(
        timeline: Timeline,
        archived: &ArchivedTimeline,
        watched_until: Option<DateTime<Utc>>,
        KnownSnapshots { inventory, candidates }: KnownSnapshots<'_>,
        lineages: &Lineages,
    ) -> Self {
        let saved = candidates.iter().filter(|candidate| !candidate.imported);
        let saved: BTreeMap<_, _> =
            saved.filter_map(|it| Some((it.id, (it, inventory.states.get(&it.id)?)))).collect();

        let end = archived.end();

        // For each lineage, the revision up to which its saves found the timeline's records. The
        // archive of a busy cluster trails each snapshot, so only the next one can prove it.
        let mut witnessed = BTreeMap::new();
        for (id, (_, state)) in &saved {
            let until = archived
                .answer(state, Contains)
                .map(|it| rules::witnessed_until(it, end, id.revision()));
            let known: &mut Option<_> = witnessed.entry(lineages.index_of(id)).or_default();
            *known = until.max(*known);
        }
        let states = || saved.values().map(|(_, state)| *state);
        let has_end = states().any(|state| archived.answer(state, Contains) >= Some(end));
        let is_end_unproved = archived.last_change.is_some() && !has_end;
        let is_overlapped =
            timeline.continuation_snapshot.is_some_and(|next| next.revision() < end);
        let secrets = saved.keys().map(|id| (*id, inventory.states.secret_of(id)));
        let is_uncompared = timeline.has_writer_without_secret(secrets);
        let is_end_in_doubt = is_end_unproved && (is_overlapped || is_uncompared);
        let unproved_until = watched_until.filter(|_| is_end_unproved);
        let contradicted_by = find_contradiction(&timeline, archived, states(), unproved_until);

        let findings =
            Findings { earlier: inventory.states.get(&archived.base), ..Findings::default() };
        let possible = |ids: Vec<SnapshotId>| -> Vec<_> {
            let place = |id: SnapshotId| {
                Some((id, archived.place(saved.get(&id)?.1, id.revision(), findings)))
            };
            ids.into_iter().filter_map(place).filter(|(_, it)| it.is_possible()).collect()
        };
        let Candidates { in_window, late } =
            Candidates::new(&timeline, &inventory.objects.ids, LAST_REVISION);
        let mut placed = possible(in_window);
        if placed.is_empty() && archived.last_change.is_some() {
            placed = possible(late);
            placed.retain(|(id, _)| id.revision() <= end);
        }

        // All manifests together can show a break that two of them do not.
        let last_lineage = lineages.index_of_timeline(timeline.id);
        let proved = placed.iter().filter(|(_, it)| it.is_proved()).chain(placed.first());
        let own: BTreeSet<_> =
            proved.map(|(id, _)| lineages.index_of(id)).chain([last_lineage]).collect();
        let to_base = |(id, placement): (SnapshotId, Placement)| {
            let lineage = Some(lineages.index_of(&id)).filter(|it| own.contains(it))?;
            let is_proved =
                placement.is_proved() || *witnessed.get(&lineage)? >= Some(id.revision());
            let (candidate, state) = saved.get(&id)?;
            let is_checked = placement.is_proved() || !state.timeline_checks.is_empty();
            let stored_at = inventory.objects.stored_at.get(&id);
            Some(BaseSnapshot {
                id,
                is_proved,
                proves_itself: placement.is_proved(),
                supersedes: rules::last_superseded(id.revision(), end, is_checked),
                available_at: rules::available_at(id.time(), stored_at.copied()),
                is_usable: rules::is_usable_base(
                    candidate.proof.is_healthy(),
                    is_proved,
                    lineage == last_lineage,
                ),
            })
        };
        let bases = placed.into_iter().filter_map(to_base).collect();
        let (end_base, kept_after) = (None, LAST_REVISION);
        Self { timeline, end, bases, contradicted_by, is_end_in_doubt, end_base, kept_after }
    }
}

/// Returns the last of `snapshots` that shows that other data existed beside a timeline.
///
/// `unproved_until` is the time up to which the timeline was watched, if no snapshot has its end.
fn find_contradiction<'a>(
    timeline: &Timeline,
    archived: &ArchivedTimeline,
    snapshots: impl Iterator<Item = &'a State>,
    unproved_until: Option<DateTime<Utc>>,
) -> Option<SnapshotId> {
    // An agent may have gone on after the next timeline started.
    let ended_at = archived.last_change.map(|change| change.at);
    let overlaps = timeline.next_base_snapshot.is_some_and(|next| Some(next.time()) < ended_at);

    let mut last = None;
    for state in snapshots {
        let Some((id, _)) = state.snapshot else { continue };
        let is_in_window = timeline.is_in_window(&id);
        let lacks_changes = archived.answer(state, Lacks).is_some() && (overlaps || is_in_window);
        // The watched member never reached this revision, so another side of a split did.
        let was_ahead = is_in_window
            && state.cluster_id == Some(timeline.id.cluster_id)
            && id.revision() > archived.end()
            && Some(id.time()) < unproved_until;
        if lacks_changes || was_ahead {
            last = Some(id);
        }
    }
    last
}

/// Returns the merged segments of a timeline, and the time at which its last segment was stored.
fn list_stored(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
) -> Result<(&[ListedSegment], Option<DateTime<Utc>>), UncachedObjects> {
    let packs = cache.segments_starting(timeline, SegmentKind::Pack, ALL_REVISIONS)?;
    let last_merged = packs.last().map(|pack| pack.first).unwrap_or_default();
    let short = cache.query(SegmentQuery {
        timeline,
        kind: SegmentKind::Live,
        starts: last_merged..=LAST_REVISION,
        limit: Some(SHORT_SEGMENTS_PER_PASS),
    })?;
    Ok((packs, packs.iter().chain(short).map(|segment| segment.modified).max()))
}

/// Returns the contiguous ranges of revisions in the segments that have not expired. An unavailable
/// segment is assumed to extend to the next one, so that its base snapshot is kept.
fn retained_ranges(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    expired: Option<&OldSegments>,
) -> Result<Vec<RevisionSpan>, UncachedObjects> {
    let mut segments = cache.all_segments(timeline)?;
    segments.retain(|segment| !expired.is_some_and(|expired| expired.contains(segment.key())));

    Ok(contiguous_ranges(cache.assumed_spans(&segments)?))
}

//! Tracks recent snapshots and failed attempts, and determines which snapshot a restore would use.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Candidate, Clusters, Lineages, SnapshotStates, VerificationStatus, newest};
use etcdr_schemas::report::{TimelineEntry, TimelineOutcome};
use etcdr_schemas::{ClusterId, SnapshotId};

use crate::event::{CatalogSummary, ListedSnapshot, SavedSnapshot};

/// The maximum number of entries in the snapshot history.
const MAX_HISTORY_ENTRIES: usize = 200;
/// The maximum number of snapshots that are remembered as corrupt.
const MAX_CORRUPT_SNAPSHOT_IDS: usize = 200;
/// The maximum number of snapshots that are tracked as candidates for the newest one.
const MAX_KNOWN_SNAPSHOTS: usize = 400;
/// The time for which a newly saved snapshot may be absent from a listing, because the listing may
/// have started before the save.
const LISTING_GRACE_PERIOD: TimeDelta = TimeDelta::seconds(60);

/// The recent snapshots and failed attempts of a cluster.
#[derive(Debug, Default)]
pub(super) struct SnapshotHistory {
    /// The entries to display, newest first.
    entries: Vec<TimelineEntry>,
    /// The known snapshots. Stored separately because failures can push snapshots out of `entries`.
    known_snapshots: BTreeMap<SnapshotId, Candidate>,
    /// The last snapshots before the latest losses, however old they are.
    lost_ends: Vec<Candidate>,
    /// The evidence about the lineages of the known snapshots and the lost ends.
    states: SnapshotStates,
    /// The last snapshots before the losses that an operator has accepted.
    accepted_losses: Vec<SnapshotId>,
    /// The snapshots that this agent has found to be corrupt.
    corrupt_ids: BTreeSet<SnapshotId>,
    clusters: Clusters,
    /// The last snapshot that this agent saved, and the time of the save.
    last_saved: Option<(SnapshotId, DateTime<Utc>)>,
    /// The last snapshot that this agent saved, while it exists only in a secondary repository.
    failover_snapshot: Option<SnapshotId>,
}

impl SnapshotHistory {
    pub(super) fn entries(&self) -> &[TimelineEntry] {
        &self.entries
    }

    /// Returns the newest snapshot of an etcd cluster that is neither suspect nor known to be
    /// corrupt. If `local_cluster_id` is `None`, uses the cluster of the newest snapshot.
    pub(super) fn newest_restorable(
        &self,
        local_cluster_id: Option<ClusterId>,
    ) -> Option<Candidate> {
        let candidates: Vec<_> = self
            .known_snapshots
            .values()
            .map(|candidate| self.mark_if_known_corrupt(candidate))
            .collect();
        let cluster_id = local_cluster_id.or_else(|| Clusters::from_snapshots(&candidates).current);
        newest::restorable(&candidates, cluster_id)
    }

    /// Returns `true` if the primary repository lists the snapshot, or it was deliberately deleted.
    pub(super) fn is_in_primary_repository(&self, id: &SnapshotId) -> bool {
        let is_deleted = || self.entries.iter().any(|entry| entry.deleted && entry.id == Some(*id));
        self.known_snapshots.contains_key(id) && self.failover_snapshot != Some(*id) || is_deleted()
    }

    /// Groups the known snapshots into lineages.
    pub(super) fn lineages(&self) -> Lineages {
        let mut snapshots = self.sorted_known_snapshots();
        for end in &self.lost_ends {
            if !self.known_snapshots.contains_key(&end.id) {
                snapshots.push(*end);
            }
        }
        Lineages::new(&snapshots, &self.states).with_accepted_losses(self.accepted_losses.clone())
    }

    fn forget_unused_states(&mut self) {
        self.states.retain(|id| {
            self.known_snapshots.contains_key(id) || self.lost_ends.iter().any(|end| end.id == *id)
        });
    }

    /// Returns the ID of an etcd cluster's newest snapshot if that snapshot is known to be corrupt.
    pub(super) fn newest_if_corrupt(&self, cluster_id: Option<ClusterId>) -> Option<SnapshotId> {
        let candidates = self.sorted_known_snapshots();
        let newest = candidates.iter().find(|candidate| {
            cluster_id.is_none_or(|cluster_id| candidate.cluster_id == Some(cluster_id))
        });
        newest
            .filter(|candidate| candidate.proof == VerificationStatus::Damaged)
            .map(|candidate| candidate.id)
    }

    fn sorted_known_snapshots(&self) -> Vec<Candidate> {
        let mut candidates: Vec<_> = self
            .known_snapshots
            .values()
            .map(|candidate| self.mark_if_known_corrupt(candidate))
            .collect();
        newest::sort(&mut candidates);
        candidates
    }

    /// Returns the etcd clusters that had snapshots under this cluster name at the last listing.
    pub(super) const fn clusters(&self) -> &Clusters {
        &self.clusters
    }

    /// Returns a copy of `candidate` that is marked corrupt if this agent found it to be corrupt.
    fn mark_if_known_corrupt(&self, candidate: &Candidate) -> Candidate {
        let is_corrupt = self.corrupt_ids.contains(&candidate.id);
        Candidate {
            proof: if is_corrupt { VerificationStatus::Damaged } else { candidate.proof },
            ..*candidate
        }
    }

    /// Inserts or replaces a candidate, and evicts the oldest one if there are too many.
    fn insert_known_snapshot(&mut self, candidate: Candidate) {
        self.known_snapshots.insert(candidate.id, candidate);

        if self.known_snapshots.len() > MAX_KNOWN_SNAPSHOTS {
            let oldest = self.known_snapshots.values().min_by(|a, b| newest::compare_dates(a, b));
            if let Some(id) = oldest.map(|oldest| oldest.id) {
                self.known_snapshots.remove(&id);
            }
        }
    }

    /// Records a snapshot that this agent has saved.
    pub(super) fn record_snapshot(&mut self, saved: &SavedSnapshot, now: DateTime<Utc>) {
        let manifest = &saved.manifest;
        let seconds = (manifest.finished_at - manifest.started_at).num_milliseconds() as f64 / 1e3;
        let candidate = Candidate::from_manifest(manifest, Some(now), now);

        self.insert_entry(TimelineEntry {
            seconds: Some(seconds.max(0.0)),
            ..self.build_entry(&candidate, saved.schedule.as_deref())
        });

        self.last_saved = Some((manifest.id, now));
        self.failover_snapshot = saved.failed_over.then_some(manifest.id);
        self.insert_known_snapshot(candidate);
        self.states.insert(manifest);
        self.forget_unused_states();
    }

    fn build_entry(&self, candidate: &Candidate, schedule: Option<&str>) -> TimelineEntry {
        TimelineEntry {
            at: candidate.taken.time().unwrap_or_else(|| candidate.id.time()),
            outcome: snapshot_timeline_outcome(&self.mark_if_known_corrupt(candidate)),
            id: Some(candidate.id),
            schedule: schedule.map(str::to_owned),
            stored_size: Some(candidate.stored_size),
            seconds: None,
            error: None,
            undated: candidate.taken.time().is_none(),
            cluster_id: candidate.cluster_id,
            deleted: false,
        }
    }

    /// Records a failed attempt to take a snapshot.
    pub(super) fn record_failure(
        &mut self,
        schedule: Option<&str>,
        error: &str,
        now: DateTime<Utc>,
    ) {
        self.insert_entry(TimelineEntry {
            at: now,
            outcome: TimelineOutcome::Failed,
            id: None,
            schedule: schedule.map(str::to_owned),
            stored_size: None,
            seconds: None,
            error: Some(error.chars().take(300).collect()),
            undated: false,
            cluster_id: None,
            deleted: false,
        });
    }

    /// Records the result of a verification. A corrupt snapshot no longer counts as restorable.
    pub(super) fn record_verification(&mut self, id: SnapshotId, is_intact: bool) {
        let has_changed =
            if is_intact { self.corrupt_ids.remove(&id) } else { self.corrupt_ids.insert(id) };
        while self.corrupt_ids.len() > MAX_CORRUPT_SNAPSHOT_IDS {
            self.corrupt_ids.pop_first();
        }

        if !has_changed {
            return;
        }

        let candidate =
            self.known_snapshots.get(&id).map(|candidate| self.mark_if_known_corrupt(candidate));
        let outcome = match candidate {
            Some(candidate) => snapshot_timeline_outcome(&candidate),
            None if is_intact => TimelineOutcome::Snapshot,
            None => TimelineOutcome::Suspect,
        };
        for entry in self.entries.iter_mut().filter(|entry| entry.id == Some(id)) {
            entry.outcome = outcome;
        }
    }

    /// Merges a listing of the repository into the history. Removes lost snapshots, marks
    /// deliberately deleted ones, and adds those taken by other agents.
    pub(super) fn merge_listing(&mut self, catalog: &CatalogSummary, now: DateTime<Utc>) {
        self.clusters = catalog.clusters.clone();
        let listed: BTreeMap<SnapshotId, &ListedSnapshot> =
            catalog.newest.iter().map(|snapshot| (snapshot.candidate.id, snapshot)).collect();
        self.failover_snapshot = self.failover_snapshot.filter(|id| !listed.contains_key(id));

        let is_complete = catalog.snapshots <= listed.len() as u64;
        let snapshot_times =
            catalog.newest.iter().filter_map(|snapshot| snapshot.candidate.taken.time());
        let oldest = snapshot_times.min();
        let just_saved = self
            .last_saved
            .filter(|(_, saved_at)| (now - *saved_at).abs() < LISTING_GRACE_PERIOD)
            .map(|(id, _)| id);
        // A partial listing has no information about snapshots older than its oldest entry.
        let may_exist = |id: SnapshotId| {
            listed.contains_key(&id)
                || just_saved == Some(id)
                || (!is_complete && oldest.is_some_and(|oldest| id.time() < oldest))
        };

        // A deliberately deleted snapshot was a valid backup at the time, so its entry is kept.
        let deleted: BTreeMap<SnapshotId, Option<ClusterId>> =
            catalog.deleted.iter().map(|snapshot| (snapshot.id, snapshot.cluster_id)).collect();
        self.entries
            .retain(|entry| entry.id.is_none_or(|id| may_exist(id) || deleted.contains_key(&id)));
        for entry in &mut self.entries {
            entry.deleted = entry.id.is_some_and(|id| deleted.contains_key(&id));
        }
        self.known_snapshots.retain(|id, _| may_exist(*id));

        let existing_ids: BTreeSet<SnapshotId> =
            self.entries.iter().filter_map(|entry| entry.id).collect();
        for (id, cluster_id) in deleted.into_iter().filter(|(id, _)| !existing_ids.contains(id)) {
            self.insert_entry(TimelineEntry {
                at: id.time(),
                outcome: TimelineOutcome::Snapshot,
                id: Some(id),
                schedule: None,
                stored_size: None,
                seconds: None,
                error: None,
                undated: id.time() > now,
                cluster_id,
                deleted: true,
            });
        }

        for snapshot in &catalog.newest {
            self.insert_known_snapshot(snapshot.candidate);
            let entry = self.build_entry(&snapshot.candidate, snapshot.schedule.as_deref());
            if !existing_ids.contains(&snapshot.candidate.id) {
                self.insert_entry(entry);
            } else if let Some(existing) =
                self.entries.iter_mut().find(|other| other.id == entry.id)
            {
                // An audit may have changed the verdict since the entry was added.
                existing.outcome = entry.outcome;
            }
        }
        self.lost_ends.clone_from(&catalog.lost_ends);
        self.accepted_losses.clone_from(&catalog.accepted_losses);
        self.states.extend(&catalog.states);
        self.forget_unused_states();
    }

    /// Returns the time of the newest known snapshot that was taken for `schedule`.
    pub(super) fn last_snapshot_time(&self, schedule: &str) -> Option<DateTime<Utc>> {
        let is_match = |entry: &&TimelineEntry| {
            entry.id.is_some() && !entry.undated && entry.schedule.as_deref() == Some(schedule)
        };
        self.entries.iter().find(is_match).map(|entry| entry.at)
    }

    /// Inserts an entry in newest-first order, and drops the oldest entries beyond the limit.
    fn insert_entry(&mut self, entry: TimelineEntry) {
        let index = self.entries.partition_point(|other| other.at > entry.at);
        self.entries.insert(index, entry);
        self.entries.truncate(MAX_HISTORY_ENTRIES);
    }
}

const fn snapshot_timeline_outcome(candidate: &Candidate) -> TimelineOutcome {
    if candidate.proof.is_healthy() { TimelineOutcome::Snapshot } else { TimelineOutcome::Suspect }
}

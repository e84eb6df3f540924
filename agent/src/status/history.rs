//! The snapshots and failures that are known of, newest first, and which snapshot a restore would
//! take.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Candidate, Clusters, Proof, newest};
use etcdr_schemas::report::{TimelineEntry, TimelineOutcome};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use crate::event::{Captured, CatalogSeen, SnapshotSeen};

/// Points of the timeline that are kept.
const MAX_ENTRIES: usize = 200;
/// Snapshots found damaged that are remembered.
const MAX_DAMAGED: usize = 200;
/// Snapshots that are remembered to find the newest.
const MAX_CANDIDATES: usize = 400;
/// A list that was begun before a snapshot was recorded may lack it.
const LISTING_TIME: TimeDelta = TimeDelta::seconds(60);

/// The timeline.
#[derive(Debug, Default)]
pub(super) struct History {
    entries: Vec<TimelineEntry>,
    /// Apart from the entries, since failures may push those out.
    candidates: BTreeMap<SnapshotId, Candidate>,
    damaged: BTreeSet<SnapshotId>,
    clusters: Clusters,
    /// When this agent last recorded a snapshot.
    recorded: Option<(SnapshotId, DateTime<Utc>)>,
    /// That snapshot, while it is only in a secondary repository.
    failed_over: Option<SnapshotId>,
}

impl History {
    pub(super) fn entries(&self) -> &[TimelineEntry] {
        &self.entries
    }

    /// The newest snapshot of an etcd cluster that exists, is not suspect, and was not found
    /// damaged. While nobody knows which cluster is this agent's, that of the newest one counts.
    pub(super) fn newest(&self, own: Option<ClusterId>) -> Option<Candidate> {
        let all: Vec<_> = self.candidates.values().map(|one| self.judged(one)).collect();
        let cluster_id = own.or_else(|| Clusters::of(&all).current);
        newest::restorable(&all, cluster_id).copied()
    }

    /// Returns whether the primary repository lists a snapshot, or it was deleted on purpose.
    pub(super) fn is_in_primary(&self, id: &SnapshotId) -> bool {
        let is_deleted = || self.entries.iter().any(|entry| entry.deleted && entry.id == Some(*id));
        self.candidates.contains_key(id) && self.failed_over != Some(*id) || is_deleted()
    }

    /// The earlier snapshot that shows that the cluster of this one went back.
    pub(super) fn went_back(&self, one: &Candidate) -> Option<SnapshotId> {
        newest::went_back(&self.sorted(), one).map(|earlier| earlier.id)
    }

    /// The newest snapshot of an etcd cluster, where it is known to be damaged.
    pub(super) fn newest_is_damaged(&self, own: Option<ClusterId>) -> Option<SnapshotId> {
        let all = self.sorted();
        let newest = all.iter().find(|one| own.is_none_or(|own| one.cluster_id == Some(own)));
        newest.filter(|one| one.proof == Proof::Damaged).map(|one| one.id)
    }

    /// The snapshot that shows that a cluster went back which is at `revision` now.
    pub(super) fn beyond(&self, cluster_id: ClusterId, revision: Revision) -> Option<SnapshotId> {
        newest::beyond(&self.sorted(), cluster_id, revision).map(|earlier| earlier.id)
    }

    fn sorted(&self) -> Vec<Candidate> {
        let mut all: Vec<_> = self.candidates.values().map(|one| self.judged(one)).collect();
        newest::sort(&mut all);
        all
    }

    /// The etcd clusters behind the name, when it was last listed.
    pub(super) const fn clusters(&self) -> &Clusters {
        &self.clusters
    }

    /// A snapshot, with what this agent found itself.
    fn judged(&self, one: &Candidate) -> Candidate {
        let damaged = self.damaged.contains(&one.id);
        Candidate { proof: if damaged { Proof::Damaged } else { one.proof }, ..*one }
    }

    fn remember(&mut self, one: Candidate) {
        self.candidates.insert(one.id, one);
        if self.candidates.len() > MAX_CANDIDATES {
            let oldest = self.candidates.values().min_by(|a, b| newest::order(a, b));
            let oldest = oldest.map(|one| one.id);
            oldest.map(|id| self.candidates.remove(&id));
        }
    }

    pub(super) fn captured(&mut self, captured: &Captured, now: DateTime<Utc>) {
        let manifest = &captured.manifest;
        let seconds = (manifest.finished_at - manifest.started_at).num_milliseconds() as f64 / 1e3;
        let candidate = Candidate::of(manifest, Some(now), now);
        self.put(TimelineEntry {
            seconds: Some(seconds.max(0.0)),
            ..self.entry(&candidate, captured.schedule.as_deref())
        });
        self.recorded = Some((manifest.id, now));
        self.failed_over = captured.failed_over.then_some(manifest.id);
        self.remember(candidate);
    }

    fn entry(&self, one: &Candidate, schedule: Option<&str>) -> TimelineEntry {
        TimelineEntry {
            at: one.taken.time().unwrap_or_else(|| one.id.time()),
            outcome: outcome(&self.judged(one)),
            id: Some(one.id),
            schedule: schedule.map(str::to_owned),
            stored_size: Some(one.stored_size),
            seconds: None,
            error: None,
            undated: one.taken.time().is_none(),
            cluster_id: one.cluster_id,
            deleted: false,
        }
    }

    pub(super) fn failed(&mut self, schedule: Option<&str>, error: &str, now: DateTime<Utc>) {
        self.put(TimelineEntry {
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

    /// A snapshot was verified. One that was found damaged is none that a restore would take.
    pub(super) fn verified(&mut self, id: SnapshotId, is_intact: bool) {
        let changed = if is_intact { self.damaged.remove(&id) } else { self.damaged.insert(id) };
        while self.damaged.len() > MAX_DAMAGED {
            self.damaged.pop_first();
        }
        if !changed {
            return;
        }
        let known = self.candidates.get(&id).map(|one| self.judged(one));
        let found = match known {
            Some(known) => outcome(&known),
            None if is_intact => TimelineOutcome::Snapshot,
            None => TimelineOutcome::Suspect,
        };
        for entry in self.entries.iter_mut().filter(|entry| entry.id == Some(id)) {
            entry.outcome = found;
        }
    }

    /// The repository was listed: snapshots that were lost are removed, those that were deleted on
    /// purpose are marked, and those of other agents are added.
    pub(super) fn listed(&mut self, seen: &CatalogSeen, now: DateTime<Utc>) {
        self.clusters = seen.clusters.clone();
        let there: BTreeMap<SnapshotId, &SnapshotSeen> =
            seen.newest.iter().map(|one| (one.candidate.id, one)).collect();
        self.failed_over = self.failed_over.filter(|id| !there.contains_key(id));
        let complete = seen.snapshots <= there.len() as u64;
        let dated = seen.newest.iter().filter_map(|one| one.candidate.taken.time());
        let oldest = dated.min();
        let recorded =
            self.recorded.filter(|(_, at)| (now - *at).abs() < LISTING_TIME).map(|one| one.0);
        // Of what is older than the list reaches, the list says nothing.
        let stays = |id: SnapshotId| {
            there.contains_key(&id)
                || recorded == Some(id)
                || (!complete && oldest.is_some_and(|oldest| id.time() < oldest))
        };
        // What was deleted on purpose was a backup at its time: the timeline keeps it.
        let deleted: BTreeMap<SnapshotId, Option<ClusterId>> =
            seen.deleted.iter().map(|one| (one.id, one.cluster_id)).collect();
        self.entries
            .retain(|entry| entry.id.is_none_or(|id| stays(id) || deleted.contains_key(&id)));
        for entry in &mut self.entries {
            entry.deleted = entry.id.is_some_and(|id| deleted.contains_key(&id));
        }
        self.candidates.retain(|id, _| stays(*id));
        let known: BTreeSet<SnapshotId> = self.entries.iter().filter_map(|one| one.id).collect();
        for (id, cluster_id) in deleted.into_iter().filter(|(id, _)| !known.contains(id)) {
            self.put(TimelineEntry {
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
        for one in &seen.newest {
            self.remember(one.candidate);
            let entry = self.entry(&one.candidate, one.schedule.as_deref());
            if !known.contains(&one.candidate.id) {
                self.put(entry);
            } else if let Some(known) = self.entries.iter_mut().find(|e| e.id == entry.id) {
                // An audit may have found something since.
                known.outcome = entry.outcome;
            }
        }
    }

    /// When the newest snapshot of a schedule was taken, as far as is known.
    pub(super) fn last_of(&self, schedule: &str) -> Option<DateTime<Utc>> {
        let its = |entry: &&TimelineEntry| {
            entry.id.is_some() && !entry.undated && entry.schedule.as_deref() == Some(schedule)
        };
        self.entries.iter().find(its).map(|entry| entry.at)
    }

    fn put(&mut self, entry: TimelineEntry) {
        let at = self.entries.partition_point(|other| other.at > entry.at);
        self.entries.insert(at, entry);
        self.entries.truncate(MAX_ENTRIES);
    }
}

const fn outcome(judged: &Candidate) -> TimelineOutcome {
    if judged.proof.is_sound() { TimelineOutcome::Snapshot } else { TimelineOutcome::Suspect }
}

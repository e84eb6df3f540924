//! Pairs each archived change with the previous version of its key, and collects the verdicts.
//!
//! A first pass, the [`Census`], finds the keys whose versions must come from the snapshot. The
//! [`Tracker`] then keeps a version only while the key has a later change.

use std::collections::{HashMap, HashSet, VecDeque};
use std::panic::resume_unwind;
use std::thread;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::ScannedChange;
use etcdr_restore_engine::kubernetes::{ENCRYPTED_PREFIX, Role};

use super::busy::BusyWriters;
use super::judge::{Case, Verdict, Write};
use crate::diff::{DiffRules, MAX_REREAD_BYTES, UndecryptedValues, new_difference};
use crate::revert::versions::is_routine;

/// The maximum number of writes that one step keeps. The newest are kept.
const MAX_WRITES: usize = 200_000;
/// The number of writes after which no further batch keeps its fields.
const MAX_DESCRIBED_WRITES: usize = 2_000;
/// The limits of the changes that are judged together.
const MAX_BATCH_CHANGES: usize = 1_000;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The result of the steps so far.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The writes, oldest first.
    pub(super) writes: VecDeque<Write>,
    /// The time of the last write for which there was no room.
    pub(super) dropped_until: Option<DateTime<Utc>>,
    pub(super) busy: BusyWriters,
    /// The corrupt data that was skipped, one sentence each.
    pub(super) damaged: Vec<String>,
}

impl Findings {
    pub(super) fn add_earlier(&mut self, mut earlier: Self) {
        earlier.writes.append(&mut self.writes);
        self.writes = earlier.writes;
        self.dropped_until = self.dropped_until.max(earlier.dropped_until);
        self.busy.absorb(earlier.busy);
        self.damaged.extend(earlier.damaged);
        self.drop_oldest();
    }

    fn drop_oldest(&mut self) {
        while self.writes.len() > MAX_WRITES {
            let dropped = self.writes.pop_front().map(|write| write.id.at);
            self.dropped_until = self.dropped_until.max(dropped);
        }
    }
}

/// The stored value of each key before its next change, and whether it had a lease.
#[derive(Debug, Default)]
pub(super) struct PreviousVersions {
    by_key: HashMap<Vec<u8>, (Vec<u8>, bool)>,
    bytes: usize,
}

impl PreviousVersions {
    /// Keeps a version if there is room. Otherwise the key's next change is not checked.
    pub(super) fn insert(&mut self, key: &[u8], value: Vec<u8>, has_lease: bool) {
        self.remove(key);
        if self.bytes + value.len() <= MAX_REREAD_BYTES {
            self.bytes += value.len();
            self.by_key.insert(key.to_vec(), (value, has_lease));
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(Vec<u8>, bool)> {
        let version = self.by_key.remove(key)?;
        self.bytes -= version.0.len();
        Some(version)
    }
}

/// The first pass over the changes.
#[derive(Default)]
pub(super) struct Census {
    /// The number of changes of each key that is not routine.
    counts: HashMap<Vec<u8>, u32>,
    /// The keys that Kubernetes manages, or that have a lease.
    routine: HashSet<Vec<u8>>,
    /// The keys whose first change replaces a version in the snapshot.
    pub(super) needs_base: HashSet<Vec<u8>>,
    pub(super) undecrypted: UndecryptedValues,
    busy: BusyWriters,
}

impl Census {
    pub(super) fn add(&mut self, rules: &DiffRules, change: ScannedChange) {
        let key = &change.key;
        let is_noise = Role::of(key).is_noise() && rules.omits_routine(key);
        let is_tracked = self.counts.contains_key(key);
        let is_routine = if change.is_deletion {
            self.routine.remove(key)
        } else {
            change.lease != 0 && rules.omits_routine(key) || is_routine(rules, key, &change.value)
        };
        if is_noise || is_routine && !is_tracked {
            self.busy.add(change.writer.as_deref(), &change);
            if !is_noise && !change.is_deletion {
                self.routine.insert(change.key);
            }
            return;
        }

        if !is_tracked && (change.is_deletion || change.version > 1) {
            self.needs_base.insert(key.clone());
        }
        if change.value.starts_with(ENCRYPTED_PREFIX) {
            self.undecrypted.add(key, &change.value, change.id.revision);
        }
        *self.counts.entry(change.key).or_default() += 1;
    }

    pub(super) fn into_tracker(
        self,
        previous: PreviousVersions,
        shows_fields: bool,
        since: Option<DateTime<Utc>>,
    ) -> Tracker {
        let findings = Findings { busy: self.busy, ..Findings::default() };
        let remaining = self.counts.clone();
        let described = if shows_fields { 0 } else { MAX_DESCRIBED_WRITES };
        Tracker {
            counts: self.counts,
            remaining,
            previous,
            since,
            described,
            batch: Vec::new(),
            batch_bytes: 0,
            findings,
        }
    }
}

/// The second pass, over the changes of the keys that are not routine.
pub(super) struct Tracker {
    counts: HashMap<Vec<u8>, u32>,
    remaining: HashMap<Vec<u8>, u32>,
    previous: PreviousVersions,
    since: Option<DateTime<Utc>>,
    /// The number of writes whose fields are kept.
    described: usize,
    /// The changes that have not been judged yet, and the size of their versions.
    batch: Vec<Case>,
    batch_bytes: usize,
    findings: Findings,
}

impl Tracker {
    pub(super) fn has_writes_to_attribute(&self) -> bool {
        !self.counts.is_empty()
    }

    pub(super) fn tracked_keys(&self) -> HashSet<Vec<u8>> {
        self.counts.keys().cloned().collect()
    }

    pub(super) fn add(&mut self, rules: &DiffRules, change: ScannedChange) {
        let previous = self.previous.remove(&change.key);
        let remaining = self.remaining.entry(change.key.clone()).or_default();
        *remaining = remaining.saturating_sub(1);
        if *remaining > 0 && !change.is_deletion {
            self.previous.insert(&change.key, change.value.clone(), change.lease != 0);
        }
        if self.since.is_some_and(|since| change.id.at < since) {
            return;
        }

        self.batch_bytes += change.value.len() + previous.as_ref().map_or(0, |it| it.0.len());
        let key_writes = self.counts.get(&change.key).copied().unwrap_or_default();
        let shows_fields = self.described < MAX_DESCRIBED_WRITES;
        self.batch.push(Case { change, previous, key_writes, shows_fields });
        if self.batch_bytes >= MAX_BATCH_BYTES || self.batch.len() >= MAX_BATCH_CHANGES {
            self.judge_batch(rules);
        }
    }

    pub(super) fn finish(mut self, rules: &DiffRules) -> Findings {
        self.judge_batch(rules);
        self.findings
    }

    fn judge_batch(&mut self, rules: &DiffRules) {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        for (case, verdict) in batch.iter().zip(judge_all(rules, &batch)) {
            match verdict {
                Verdict::Listed(mut write) => {
                    if case.shows_fields {
                        self.described += 1;
                        let name_only = || Box::new(new_difference(&write.key, write.change));
                        write.fields.get_or_insert_with(name_only);
                    }
                    self.findings.writes.push_back(*write);
                }
                Verdict::Counted { manager, objects, bytes } => {
                    self.findings.busy.add_growth(manager.as_deref(), &case.change, objects, bytes);
                }
                Verdict::Ignored => {}
            }
        }
        self.findings.drop_oldest();
    }
}

/// Judges the cases on all cores, because decoding both versions takes most of a search's time.
/// The limits of a batch keep the wait of the async caller to a few milliseconds.
fn judge_all(rules: &DiffRules, cases: &[Case]) -> Vec<Verdict> {
    let cores = etcdr_schemas::workers::for_decoding();
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for share in cases.chunks(cases.len().div_ceil(cores).max(1)) {
            workers
                .push(scope.spawn(move || Vec::from_iter(share.iter().map(|it| it.judge(rules)))));
        }

        let mut verdicts = Vec::new();
        for worker in workers {
            verdicts.extend(worker.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        verdicts
    })
}

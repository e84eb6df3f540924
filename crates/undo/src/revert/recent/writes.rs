//! Decides for each archived change whether a person may have made it, or only counts it.
//!
//! That needs the previous version of the key. A first pass, the [`Census`], finds the keys whose
//! versions must come from the snapshot. The [`Tracker`] then keeps a version only while the key
//! has a later change.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use chrono::{DateTime, Utc};
use etcdr_backup::archive::ScannedChange;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::{ENCRYPTED_PREFIX, ObjectKey, Role};
use etcdr_revert::{
    ObjectId, UNKNOWN_MANAGER, Version, Writers, attribute, has_pending_handover, has_same_view,
    is_terminating, main_manager,
};
use etcdr_schemas::report::{ChangeKind, ObjectDifference};
use serde_json::Value;

use super::busy::BusyWriters;
use crate::diff::{DiffRules, MAX_REREAD_BYTES, UndecryptedValues, describe_edit};
use crate::object_keys::object_id;
use crate::revert::versions::{is_routine, may_have_labels, to_version};

/// The maximum number of writes that one step keeps. The newest are kept.
const MAX_WRITES: usize = 200_000;
/// The maximum number of writes whose fields are kept.
const MAX_DESCRIBED_WRITES: usize = 2_000;
/// The number of writes in one step above which a plain key counts as rewritten all the time.
const MAX_WRITES_OF_PLAIN_KEY: u32 = 10;

/// A change that a person may have made.
#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) id: ArchivedChange,
    pub(super) is_late: bool,
    pub(super) key: Vec<u8>,
    /// `None` for a plain key.
    pub(super) object: Option<ObjectId>,
    pub(super) change: ChangeKind,
    /// The tool that is known to have made it.
    pub(super) tool: Option<&'static str>,
    /// The managers that select it in a revert. There is none if a value cannot be read.
    pub(super) managers: BTreeSet<String>,
    /// The `status` label before and after, for a record of Helm.
    pub(super) release_status: [Option<String>; 2],
    pub(super) fields: Option<Box<ObjectDifference>>,
}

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
        Tracker { counts: self.counts, remaining, previous, since, described, findings }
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
        if self.since.is_none_or(|since| change.id.at >= since) {
            let write = match object_id(&change.key) {
                Some(id) => self.judge_object(rules, id, &change, previous.as_ref()),
                None => self.judge_plain_key(rules, &change, previous.as_ref()),
            };
            self.findings.writes.extend(write);
            self.findings.drop_oldest();
        }

        let remaining = self.remaining.entry(change.key.clone()).or_default();
        *remaining = remaining.saturating_sub(1);
        if *remaining > 0 && !change.is_deletion {
            self.previous.insert(&change.key, change.value, change.lease != 0);
        }
    }

    pub(super) fn finish(self) -> Findings {
        self.findings
    }

    fn judge_plain_key(
        &mut self,
        rules: &DiffRules,
        change: &ScannedChange,
        previous: Option<&(Vec<u8>, bool)>,
    ) -> Option<Write> {
        let write = Write::new(change, None);
        let is_busy =
            self.counts.get(&change.key).is_some_and(|count| *count > MAX_WRITES_OF_PLAIN_KEY);
        let has_lease = change.lease != 0 || previous.is_some_and(|(_, has_lease)| *has_lease);
        let is_same =
            !change.is_deletion && previous.is_some_and(|(value, _)| *value == change.value);
        if write.change == ChangeKind::Created
            || is_same
            || (is_busy || has_lease) && rules.omits_routine(&change.key)
        {
            self.findings.busy.add(None, change);
            return None;
        }
        Some(write)
    }

    fn judge_object(
        &mut self,
        rules: &DiffRules,
        id: ObjectId,
        change: &ScannedChange,
        previous: Option<&(Vec<u8>, bool)>,
    ) -> Option<Write> {
        let mut write = Write::new(change, Some(id));
        let key = &change.key;
        let old_value = previous.map(|(value, _)| value.as_slice());
        if old_value.is_some_and(|value| is_routine(rules, key, value)) {
            self.findings.busy.add(change.writer.as_deref(), change);
            return None;
        }

        let old = match old_value {
            _ if write.change == ChangeKind::Created => Version::Absent,
            Some(value) => to_version(rules, key, value, change.id.revision),
            None => Version::Unreadable,
        };
        let mut new = Version::Absent;
        if !change.is_deletion {
            new = to_version(rules, key, &change.value, change.id.revision);
        }
        if !may_have_labels(rules, key, &old) && !may_have_labels(rules, key, &new) {
            return None;
        }
        write.release_status = [&old, &new].map(|version| match version {
            Version::Object(object) => {
                object["metadata"]["labels"]["status"].as_str().map(Into::into)
            }
            _ => None,
        });

        match (old, new) {
            (Version::Unreadable, _) | (_, Version::Unreadable) => Some(write),
            (Version::Object(old), _) if is_terminating(&old) => None,
            (Version::Object(old), Version::Object(new)) if !is_terminating(&new) => {
                let values = [old_value.unwrap_or_default(), &change.value];
                let is_encrypted = values.iter().any(|value| value.starts_with(ENCRYPTED_PREFIX));
                let mut write = self.judge_edit(write, change, &old, &new)?;
                if self.described < MAX_DESCRIBED_WRITES {
                    self.described += 1;
                    write.fields =
                        Some(Box::new(describe_edit(rules, key, is_encrypted, [old, new])));
                }
                Some(write)
            }
            (Version::Object(old), _) => {
                let size = old_value.map_or(0, <[u8]>::len);
                self.judge_deletion(write, change, &old, size)
            }
            (Version::Absent, Version::Object(new)) => self.judge_creation(write, change, &new),
            (Version::Absent, Version::Absent) => None,
        }
    }

    fn judge_creation(
        &mut self,
        mut write: Write,
        change: &ScannedChange,
        new: &Value,
    ) -> Option<Write> {
        let manager = main_manager(new);
        write.tool = Writers::tool_of(manager);
        if write.tool.is_none() {
            let size = i64::try_from(change.value_size).unwrap_or(0);
            self.findings.busy.add_growth(Some(manager), change, 1, size);
            return None;
        }
        write.managers.insert(manager.to_owned());
        Some(write)
    }

    fn judge_deletion(
        &mut self,
        mut write: Write,
        change: &ScannedChange,
        old: &Value,
        size: usize,
    ) -> Option<Write> {
        let manager = main_manager(old);
        // A provisioner deletes a volume after its claim, and the garbage collector what is owned.
        let is_owned = old["metadata"]["ownerReferences"].is_array();
        let holds_data = write
            .object
            .as_ref()
            .is_some_and(|id| id.is_container() && !id.is("persistentvolumes"));
        let is_of_person = Writers::tool_of(manager).is_some() || manager == UNKNOWN_MANAGER;
        if !(is_of_person || holds_data && !is_owned) {
            let size = i64::try_from(size).unwrap_or(0);
            self.findings.busy.add_growth(Some(manager), change, -1, -size);
            return None;
        }
        write.change = ChangeKind::Deleted;
        write.managers.insert(manager.to_owned());
        Some(write)
    }

    fn judge_edit(
        &mut self,
        mut write: Write,
        change: &ScannedChange,
        old: &Value,
        new: &Value,
    ) -> Option<Write> {
        if has_same_view(old, new) {
            // The second write of a revert belongs to the change that is already listed.
            let is_handover = has_pending_handover(old) && !has_pending_handover(new);
            if !is_handover {
                self.findings.busy.add(change.writer.as_deref(), change);
            }
            return None;
        }

        let edit = attribute(old, new, &Writers::tools());
        let is_scaled_to_zero = new["spec"]["replicas"] == 0 && old["spec"]["replicas"] != 0;
        let has_no_author = edit.authors.is_empty();
        write.tool = edit.authors.iter().find_map(|manager| Writers::tool_of(manager));
        write.managers = edit.selected;
        if has_no_author && (is_scaled_to_zero || edit.left_out.contains(UNKNOWN_MANAGER)) {
            write.managers.extend(edit.left_out);
        } else if write.managers.is_empty() {
            self.findings.busy.add(edit.left_out.first().map(String::as_str), change);
            return None;
        }
        Some(write)
    }
}

impl Write {
    fn new(change: &ScannedChange, object: Option<ObjectId>) -> Self {
        let kind = match change.version {
            _ if change.is_deletion => ChangeKind::Deleted,
            1 => ChangeKind::Created,
            _ => ChangeKind::Changed,
        };
        Self {
            id: change.id,
            is_late: change.is_late,
            key: change.key.clone(),
            object,
            change: kind,
            tool: None,
            managers: BTreeSet::new(),
            release_status: [None, None],
            fields: None,
        }
    }

    /// Returns the namespace of the object, or its name if it is a namespace.
    pub(super) fn namespace(&self) -> Option<&str> {
        let name = ObjectKey::parse(&self.key)?;
        if name.is_namespace() { Some(name.name) } else { name.namespace }
    }
}

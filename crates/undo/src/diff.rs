//! Compares the objects and keys of two recovery points.
//!
//! [`compare`] finds the differences, for `etcdr diff` and for the preview of a restore. `diff`
//! then adds their writers from the change archive, and plans the commands that revert them.

use std::collections::{BTreeMap, HashSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::lookup::keyspace::{KeysPosition, Keyspace};
use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, KeptVersion, KeyFilter, KeyState, ObjectKey, PLAIN_KEYS,
};
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::escape::{key_text, shortened};
use etcdr_schemas::report::{
    ChangeKind, KindChanges, ObjectDifference, OmittedDifferences, RevertState,
};
use etcdr_schemas::{Notice, NoticeKind, Subcommand, message};
use etcdr_setup::support::at_rest::EncryptionConfig;
use tokio::task::spawn_blocking;

use crate::Error;

mod content;
mod credentials;
mod excerpt;
mod fields;
mod keys;
mod revert;
mod routine;
mod rules;
mod summary;
mod undecrypted;
mod writers;

use content::{Content, Digest};
pub(crate) use keys::{KeptValues, KeyComparison};
pub use revert::UndeleteGroup;
pub use rules::{Detail, DiffRules};
use summary::{Summarizer, Summary};
pub use undecrypted::UndecryptedValues;
pub use writers::ArchivedWrites;
pub(crate) use writers::TIME_MARGIN;

/// The memory for the values of each point, in the pass that finds the differences.
const MAX_KEPT_BYTES: usize = 8 << 20;
/// The same limit in the second and last pass, for the listed objects whose values did not fit.
pub(crate) const MAX_REREAD_BYTES: usize = 256 << 20;
/// Agents upload at least every minute, and warn after two.
const MAX_ARCHIVE_DELAY: TimeDelta = TimeDelta::minutes(5);
/// The maximum number of listed objects in a diff, and in a preview.
const MAX_LISTED_OBJECTS: usize = 10_000;
const MAX_PREVIEWED_OBJECTS: usize = 1_000;
/// The maximum size of the keys, paths and values of the listed objects.
const MAX_LISTED_BYTES: usize = 8 << 20;
/// The maximum number of pairs of kind and namespace. Objects in further pairs count as plain keys.
const MAX_KIND_GROUPS: usize = 30_000;

/// The result of [`compare`].
#[derive(Default)]
pub struct Differences {
    listed: BTreeMap<Vec<u8>, ListedObject>,
    listed_bytes: usize,
    /// The first key for which the list has no room.
    first_unlisted: Option<Vec<u8>>,
    /// The differences that are not listed.
    pub omitted: OmittedDifferences,
    /// The counts of all differences, as the effect of going back to the first point.
    pub all_kinds: KindCounts,
    /// The same counts without routine objects and status updates.
    pub shown_kinds: KindCounts,
    /// The number of selected keys that exist at one of the points.
    pub key_count: u64,
    /// The values for which the rules have no encryption key.
    pub undecrypted: UndecryptedValues,
}

struct ListedObject {
    difference: ObjectDifference,
    /// The digests of the compared content before and after.
    digests: [Digest; 2],
    memory_bytes: usize,
}

/// Counts of differences by namespace and kind.
#[derive(Default)]
pub struct KindCounts(BTreeMap<(Option<String>, String), KindChanges>);

/// Compares the keys that `rules` selects. Keys of `before` that `restored` excludes count as
/// absent, as they would be after a restore.
///
/// # Errors
/// Fails if either source is corrupt or cannot be read.
pub async fn compare(
    before: &Keyspace,
    after: &Keyspace,
    rules: &DiffRules,
    restored: &Selection,
) -> Result<Differences, Error> {
    let comparison = KeyComparison::start(before, after, restored);
    let rules = rules.clone();
    spawn_blocking(move || {
        let summarizer = Summarizer::new(&rules);
        let needs_value: &KeyFilter<'_> = &|key| rules.needs_value(key);
        let selected = KeptValues {
            includes: &|key| rules.selector.matches(key),
            needs_value,
            max_bytes: MAX_KEPT_BYTES,
            summarize: &|state| summarizer.summarize(state),
        };
        let mut differences = Differences::default();
        let key_count = comparison.visit(&selected, &mut |old, new| {
            differences.add(&summarizer, old, new);
        })?;

        let keys = differences.keys_without_fields();
        if !keys.is_empty() {
            let listed = KeptValues {
                includes: &|key| keys.contains(key),
                needs_value,
                max_bytes: MAX_REREAD_BYTES,
                summarize: &|_| (),
            };
            comparison.visit(&listed, &mut |old, new| {
                if let (Some(KeptVersion::Whole(old)), Some(KeptVersion::Whole(new))) = (old, new) {
                    differences.add_fields(&rules, [&old, &new]);
                }
            })?;
        }
        Ok(Differences { key_count, undecrypted: summarizer.into_undecrypted(), ..differences })
    })
    .await?
}

/// Returns a warning if `newest`, the last recovery point, is older than the archive should be.
#[must_use]
pub fn stale_backups_warning(newest: KeysPosition, now: DateTime<Utc>) -> Option<Notice> {
    if now - newest.until <= MAX_ARCHIVE_DELAY {
        return None;
    }
    if !newest.is_archived {
        return Some(NoticeKind::DiffStale.with(message![
            "the changes since the last snapshot are not archived. To include them, run ",
            Subcommand::SnapshotSave,
            " on an etcd host, and then this command again"
        ]));
    }
    Some(NoticeKind::DiffStale.with(message![
        format!(
            "the change archive ends at {}, so later changes are missing unless etcd has been \
             idle. To check the agents, run ",
            newest.until.format("%Y-%m-%d %H:%M:%S UTC")
        ),
        Subcommand::Status
    ]))
}

/// Describes the edit of one object, given its JSON before and after.
pub(crate) fn describe_edit(
    rules: &DiffRules,
    key: &[u8],
    is_encrypted: bool,
    objects: [serde_json::Value; 2],
) -> ObjectDifference {
    let mut contents = objects.map(Content::Object);
    contents.iter_mut().for_each(Content::remove_bookkeeping);
    let visibility = rules.visibility(key, is_encrypted, &contents);
    let (fields, more_fields) = fields::compare(&contents, visibility);
    ObjectDifference { fields, more_fields, ..new_difference(key, ChangeKind::Changed) }
}

/// Returns the paths of the first fields in which two stored values differ, without the status and
/// the API server's bookkeeping. Returns `None` unless both are readable objects.
pub(crate) fn differing_paths(
    encryption: &EncryptionConfig,
    key: &[u8],
    values: [&[u8]; 2],
) -> Option<Vec<String>> {
    let mut contents = values.map(|value| Content::of(&encryption.object(key, value)));
    if !matches!(contents, [Content::Object(_), Content::Object(_)]) {
        return None;
    }
    contents.iter_mut().for_each(Content::remove_bookkeeping);
    let (fields, _) = fields::compare(&contents, fields::Visibility::None);
    Some(fields.into_iter().map(|field| field.path).collect())
}

impl Differences {
    /// Returns the listed objects, sorted by etcd key.
    #[must_use]
    pub fn objects(&self) -> Vec<ObjectDifference> {
        self.listed.values().map(|listed| listed.difference.clone()).collect()
    }

    /// Counts or lists a key whose stored values may differ.
    fn add(
        &mut self,
        summarizer: &Summarizer<'_>,
        before: Option<KeptVersion<Summary>>,
        after: Option<KeptVersion<Summary>>,
    ) {
        let rules = summarizer.rules;
        let (before, old_state) = summarizer.split(before);
        let (after, new_state) = summarizer.split(after);
        let (key, change) = match (&before, &after) {
            (Some(old), Some(new)) if old.has_same_content(new) => return,
            (Some(old), Some(_)) => (&old.key, ChangeKind::Changed),
            (Some(old), None) => (&old.key, ChangeKind::Deleted),
            (None, Some(new)) => (&new.key, ChangeKind::Created),
            (None, None) => return,
        };
        let sides = || before.iter().chain(&after);
        if !sides().any(|side| side.is_selected) {
            return;
        }
        self.all_kinds.add(key, change);

        let is_routine = sides().all(|side| side.is_routine);
        if is_routine && rules.omits_routine(key) {
            self.omitted.routine += 1;
            return;
        }

        let digests = [&before, &after]
            .map(|side| side.as_ref().map_or_else(|| Content::Absent.digest(), |it| it.digest));
        let is_status_only = digests[0] == digests[1];
        if is_status_only && !rules.all_kinds {
            self.omitted.status_only += 1;
            return;
        }
        self.shown_kinds.add(key, change);
        if self.first_unlisted.as_ref().is_some_and(|first| key > first) {
            self.omitted.over_limit += 1;
            return;
        }

        let mut difference = new_difference(key, change);
        if is_routine || is_status_only {
            difference.revert = RevertState::Routine;
        }
        difference.encrypted = sides().any(|side| side.is_encrypted);
        difference.undecoded = sides().any(|side| side.is_undecoded);
        let lacks_fields = change == ChangeKind::Changed && rules.detail == Detail::Fields;
        difference.fields_omitted = lacks_fields;
        self.list(key, ListedObject { difference, digests, memory_bytes: 0 }, rules.detail);
        if let (Some(old), Some(new), true) = (&old_state, &new_state, lacks_fields) {
            self.add_fields(rules, [old, new]);
        }
    }

    /// Compares the fields of an object, if it is listed.
    fn add_fields(&mut self, rules: &DiffRules, states: [&KeyState; 2]) {
        let key = &states[0].key;
        let Some(mut listed) = self.listed.remove(key) else { return };
        self.listed_bytes -= listed.memory_bytes;

        let mut contents = states.map(|state| rules.content_of_state(state, &rules.object(state)));
        if !rules.all_kinds {
            contents.iter_mut().for_each(Content::remove_bookkeeping);
        }
        let is_encrypted = states.iter().any(|state| state.value.starts_with(ENCRYPTED_PREFIX));
        let visibility = rules.visibility(key, is_encrypted, &contents);
        (listed.difference.fields, listed.difference.more_fields) =
            fields::compare(&contents, visibility);
        listed.difference.fields_omitted = false;
        self.list(key, listed, rules.detail);
    }

    fn keys_without_fields(&self) -> HashSet<Vec<u8>> {
        let lacking = self.listed.iter().filter(|(_, listed)| listed.difference.fields_omitted);
        lacking.map(|(key, _)| key.clone()).collect()
    }

    /// Lists an object. If the list is full, the objects with the last keys are dropped.
    fn list(&mut self, key: &[u8], mut listed: ListedObject, detail: Detail) {
        listed.memory_bytes = serde_json::to_vec(&listed.difference).map_or(0, |json| json.len());
        self.listed_bytes += listed.memory_bytes;
        self.listed.insert(key.to_vec(), listed);

        let max_objects = match detail {
            Detail::Names => MAX_PREVIEWED_OBJECTS,
            Detail::Fields => MAX_LISTED_OBJECTS,
        };
        while (self.listed.len() > max_objects || self.listed_bytes > MAX_LISTED_BYTES)
            && let Some((key, dropped)) = self.listed.pop_last()
        {
            self.listed_bytes -= dropped.memory_bytes;
            self.omitted.over_limit += 1;
            self.first_unlisted = Some(key);
        }
    }
}

pub(crate) fn new_difference(key: &[u8], change: ChangeKind) -> ObjectDifference {
    let (kind, namespace, name) = match ObjectKey::parse(key) {
        Some(object) => {
            (object.full_resource(), object.namespace.map(str::to_owned), object.name.to_owned())
        }
        None => (PLAIN_KEYS.to_owned(), None, key_text(key)),
    };
    ObjectDifference {
        key: key_text(key),
        kind,
        namespace,
        name,
        change,
        fields: Vec::new(),
        more_fields: 0,
        fields_omitted: false,
        encrypted: false,
        undecoded: false,
        writes: Vec::new(),
        revert: revert::initial_state(key, change),
    }
}

impl KindCounts {
    /// Returns the counts, sorted by namespace and kind.
    #[must_use]
    pub fn into_vec(self) -> Vec<KindChanges> {
        let mut kinds = Vec::new();
        for ((namespace, kind), counts) in self.0 {
            kinds.push(KindChanges { kind, namespace, ..counts });
        }
        kinds
    }

    fn add(&mut self, key: &[u8], change: ChangeKind) {
        let mut group = (None, PLAIN_KEYS.to_owned());
        if let Some(object) = ObjectKey::parse(key) {
            let namespace = object.namespace.map(|name| shortened(name).into_owned());
            let own_group = (namespace, shortened(&object.full_resource()).into_owned());
            if self.0.len() < MAX_KIND_GROUPS || self.0.contains_key(&own_group) {
                group = own_group;
            }
        }

        let counts = self.0.entry(group).or_default();
        match change {
            ChangeKind::Created => counts.vanish += 1,
            ChangeKind::Deleted => counts.come_back += 1,
            ChangeKind::Changed => counts.change += 1,
        }
    }
}

#[cfg(test)]
mod tests;

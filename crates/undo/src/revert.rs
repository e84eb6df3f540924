//! Reads from the backups what `etcdr_revert` takes back, and reports the result.
//!
//! [`prepare`] follows the objects that differ between two recovery points through their archived
//! writes. [`recent`] finds the changes that an operator may want to take back, for `etcdr diff`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use etcdr_backup::get::ChosenKeyspace;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, KeptVersion, KeyState, ObjectName, Role, Selector,
};
use etcdr_restore_engine::plan::Selection;
use etcdr_revert::{History, ObjectId, Request, Revert, Version, Writers, has_same_view, outline};
use etcdr_setup::settings::Settings;
use tokio::task::spawn_blocking;

use crate::Error;
use crate::diff::{
    ArchivedWrites, DiffRules, KeptValues, KeyComparison, MAX_REREAD_BYTES, UndecryptedValues,
};
use crate::object_keys::object_id;

mod commands;
pub mod recent;
mod report;
mod versions;

pub use commands::Commands;
pub use report::RevertCommand;
use versions::{is_routine, to_version};

/// The maximum number of objects in one revert.
const MAX_OBJECTS: usize = 100_000;
/// The maximum number of separate edits that are kept for one object.
const MAX_EDITS_OF_OBJECT: usize = 1_000;

/// A revert that has not contacted the cluster yet.
pub struct PreparedRevert {
    /// The steps.
    pub revert: Revert,
    /// The values for which the rules have no encryption key.
    pub undecrypted: UndecryptedValues,
    /// Whether the selection matches a key at either point.
    pub has_match: bool,
    /// The number of selected keys outside Kubernetes that differ.
    plain_keys: u64,
    stored: BTreeMap<ObjectId, StoredObject>,
}

/// What a report needs of an object's stored form.
struct StoredObject {
    key: Vec<u8>,
    is_encrypted: bool,
    is_under_kms: bool,
}

/// An object that differs between the two points.
struct ChangedObject {
    id: ObjectId,
    ends: [Version; 2],
    is_selected: bool,
    /// Whether only its metadata is kept, because it was created and the memory is full.
    is_outline: bool,
}

/// The result of comparing the two points.
#[derive(Default)]
struct ChangedObjects {
    by_key: HashMap<Vec<u8>, ChangedObject>,
    stored: BTreeMap<ObjectId, StoredObject>,
    undecrypted: UndecryptedValues,
    plain_keys: u64,
    is_too_large: bool,
}

/// Reads the writes to the selected objects between two points. Without a complete change archive,
/// the difference between the points counts as one write.
///
/// # Errors
/// Fails if the backups are corrupt or cannot be read, or if too much has changed.
pub async fn prepare(
    settings: &Settings,
    [from, to]: [&ChosenKeyspace; 2],
    rules: &DiffRules,
    writers: &Writers,
) -> Result<PreparedRevert, Error> {
    let archived = ArchivedWrites::between(settings, from, to);
    let (changed, has_match) = compare(from, to, rules).await?;
    let ChangedObjects { by_key, stored, undecrypted, plain_keys, is_too_large } = changed;
    if is_too_large {
        return Err(Error::RevertTooLarge);
    }

    let mut histories = match archived {
        Some(archived) if !by_key.is_empty() => follow(archived, &by_key, rules, writers).await?,
        _ => HashMap::new(),
    };
    let mut request = Request {
        selected: Vec::new(),
        related: Vec::new(),
        namespace_uids: read_namespace_uids(from, &by_key, rules).await?,
        writers: writers.clone(),
        names_kinds: !rules.selector.objects.is_empty(),
    };
    for (key, ChangedObject { id, ends: [first, last], is_selected, .. }) in by_key {
        let history = histories.remove(&key).unwrap_or_else(|| {
            let mut history = History::new(id, first);
            history.push(last, writers);
            history
        });
        if is_selected { &mut request.selected } else { &mut request.related }.push(history);
    }
    Ok(PreparedRevert { revert: Revert::new(request), undecrypted, has_match, plain_keys, stored })
}

/// Returns the objects that differ, and whether the selection matches any key.
async fn compare(
    from: &Keyspace,
    to: &Keyspace,
    rules: &DiffRules,
) -> Result<(ChangedObjects, bool), Error> {
    let comparison = KeyComparison::start(from, to, &Selection::default());
    let rules = rules.clone();
    spawn_blocking(move || {
        let has_match = std::sync::atomic::AtomicBool::new(false);
        let includes = |key: &[u8]| {
            if rules.selector.matches(key) {
                has_match.store(true, std::sync::atomic::Ordering::Relaxed);
                return !(Role::of(key).is_noise() && rules.omits_routine(key));
            }
            object_id(key).is_some_and(|id| id.is_container() || id.helm_record().is_some())
        };
        let summarize = |state: &KeyState| {
            let version = match to_version(&rules, &state.key, &state.value, state.revision) {
                Version::Object(object) => Version::Object(outline(&object)),
                other => other,
            };
            (state.key.clone(), version, is_routine(&rules, &state.key, &state.value))
        };
        let kept = KeptValues {
            includes: &includes,
            needs_value: &|key| object_id(key).is_some(),
            max_bytes: MAX_REREAD_BYTES,
            summarize: &summarize,
        };

        let mut changed = ChangedObjects::default();
        comparison.visit(&kept, &mut |old, new| changed.add(&rules, [old, new]))?;
        Ok((changed, has_match.into_inner()))
    })
    .await?
}

/// The key, the outline of a version whose value did not fit in memory, and whether it is routine.
type Outline = (Vec<u8>, Version, bool);

impl ChangedObjects {
    fn add(&mut self, rules: &DiffRules, kept: [Option<KeptVersion<Outline>>; 2]) {
        let mut stored = StoredObject { key: Vec::new(), is_encrypted: false, is_under_kms: false };
        let (mut is_outline, mut has_labels, mut is_always_routine) = (false, false, true);
        let ends = kept.map(|version| match version {
            None => Version::Absent,
            Some(KeptVersion::Summary((key, version, is_routine))) => {
                has_labels |= versions::may_have_labels(rules, &key, &version);
                is_always_routine &= is_routine;
                (stored.key, is_outline) = (key, true);
                version
            }
            Some(KeptVersion::Whole(KeyState { key, value, revision, .. })) => {
                let version = to_version(rules, &key, &value, revision);
                if version == Version::Unreadable {
                    self.undecrypted.add(&key, &value, revision);
                }
                has_labels |= versions::may_have_labels(rules, &key, &version);
                is_always_routine &= is_routine(rules, &key, &value);
                stored.is_encrypted |= value.starts_with(ENCRYPTED_PREFIX);
                stored.is_under_kms |= value.starts_with(b"k8s:enc:kms:");
                stored.key = key;
                version
            }
        });

        let key = stored.key.clone();
        let Some(id) = object_id(&key) else {
            self.plain_keys += 1;
            return;
        };
        if is_always_routine {
            return;
        }
        self.is_too_large |=
            is_outline && ends[0] != Version::Absent || self.by_key.len() >= MAX_OBJECTS;
        if self.is_too_large {
            return;
        }
        if let [Version::Object(first), Version::Object(last)] = &ends
            && has_same_view(first, last)
        {
            return;
        }

        let is_selected = has_labels && rules.selector.matches(&key);
        self.stored.insert(id.clone(), stored);
        self.by_key.insert(key, ChangedObject { id, ends, is_selected, is_outline });
    }
}

/// Returns the histories of the objects whose archived writes lead from one point to the other.
async fn follow(
    archived: ArchivedWrites,
    changed: &HashMap<Vec<u8>, ChangedObject>,
    rules: &DiffRules,
    writers: &Writers,
) -> Result<HashMap<Vec<u8>, History>, Error> {
    // Each history comes with whether it has reached the version at the second point.
    let mut by_stretch = HashMap::<(usize, Vec<u8>), (History, bool)>::new();
    let mut is_too_large = false;
    let scan = archived.scan(changed.keys().cloned().collect(), rules, |change| {
        let Some(object) = changed.get(&change.key) else { return };
        let mut version = Version::Absent;
        if !change.is_deletion {
            version = to_version(rules, &change.key, &change.value, change.id.revision);
        }
        if let Version::Object(whole) = &version
            && object.is_outline
        {
            version = Version::Object(outline(whole));
        }

        let (history, is_complete) = by_stretch
            .entry((change.stretch, change.key))
            .or_insert_with(|| (History::new(object.id.clone(), object.ends[0].clone()), false));
        is_too_large |= history.kept_edits() >= MAX_EDITS_OF_OBJECT;
        if !is_too_large {
            *is_complete = version == object.ends[1];
            history.push(version, writers);
        }
    });
    let complete_stretches = scan.await?;
    if is_too_large {
        return Err(Error::RevertTooLarge);
    }

    let mut histories = HashMap::new();
    for ((stretch, key), (history, is_complete)) in by_stretch {
        if is_complete && complete_stretches.contains(&stretch) {
            histories.insert(key, history);
        }
    }
    Ok(histories)
}

/// Returns the UIDs that `kube-system` and the namespaces of the objects have at either point.
async fn read_namespace_uids(
    from: &Keyspace,
    changed: &HashMap<Vec<u8>, ChangedObject>,
    rules: &DiffRules,
) -> Result<BTreeMap<String, BTreeSet<String>>, Error> {
    let mut uids = BTreeMap::<String, BTreeSet<String>>::new();
    let mut names = BTreeSet::from(["kube-system"]);
    for ChangedObject { id, ends: [_, last], is_selected, .. } in changed.values() {
        if *is_selected {
            names.extend(id.namespace.as_deref());
        }
        if let Version::Object(last) = last
            && let Some(uid) = last["metadata"]["uid"].as_str()
            && id.is("namespaces")
        {
            uids.entry(id.name.clone()).or_default().insert(uid.to_owned());
        }
    }
    if !changed.values().any(|object| object.is_selected) {
        return Ok(uids);
    }

    let objects = names.iter().filter_map(|name| ObjectName::parse(&format!("namespaces/{name}")));
    let selector = Selector { objects: objects.collect(), ..Selector::default() };
    let found =
        from.read(move |reader| reader.collect(&selector, &|record| record.stored.to_vec()));
    for (key, version) in found.await?.keys {
        let object = rules.object_of(&key, &version.value);
        if let Some(name) = object.name() {
            uids.entry(name.name.to_owned()).or_default().insert(object.metadata().uid.clone());
        }
    }
    Ok(uids)
}

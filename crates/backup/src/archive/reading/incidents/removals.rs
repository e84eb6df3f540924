//! Follows each key from the request to delete it to its removal from etcd.

use std::collections::{HashMap, HashSet};

use chrono::TimeDelta;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::facts::Reference;
use etcdr_restore_engine::kubernetes::{LabelSelector, Metadata, ObjectKey, Role};
use etcdr_schemas::Revision;

use crate::archive::reading::changes::ScannedChange;

/// The longest pause within the deletion of a namespace: twice the default grace period of a pod.
const MAX_NAMESPACE_DELETION_PAUSE: TimeDelta = TimeDelta::seconds(60);

/// The longest time from the start of `helm uninstall` to its end: Helm's default `--timeout`.
const MAX_UNINSTALL_DURATION: TimeDelta = TimeDelta::minutes(5);

/// The maximum number of removals to keep of one stretch. Each takes about 200 bytes.
const MAX_REMOVALS: usize = 1_000_000;

/// The deletion of one key.
#[derive(Debug, Clone)]
pub struct Removal {
    /// The etcd key.
    pub key: Vec<u8>,
    /// The update that marked the object for deletion, or else the removal itself.
    pub start: ArchivedChange,
    /// Whether only its time suggests that `start` belongs to this deletion.
    pub(crate) is_start_inferred: bool,
    /// The removal, or the last update of an object that is still terminating.
    pub last: ArchivedChange,
    pub(crate) is_finished: bool,
    /// What the last value showed. A deletion has no value, so this is unknown unless the key was
    /// written within the scanned period.
    pub facts: Option<Box<KeyFacts>>,
    /// The last write before the deletion began, if it lies within the scanned period.
    pub written: Option<Revision>,
    /// The creation of the key, if it lies within the scanned period.
    pub(crate) created: Option<Revision>,
}

/// The parts of a value that link its deletion to others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyFacts {
    pub(crate) uid: String,
    /// The UIDs of the object's owners.
    pub owners: Vec<String>,
    /// The Helm release that installed the object, as `NAMESPACE/NAME`.
    pub release: Option<String>,
    /// The claim of a PersistentVolume.
    pub claim: Option<Box<Reference>>,
    /// Whether the key was attached to a lease.
    pub has_lease: bool,
    /// Whether the object is known not to have the selected labels.
    pub lacks_labels: bool,
}

impl KeyFacts {
    /// Takes the facts from an object's metadata. `selected` are the labels that the user asked
    /// for.
    pub fn new(metadata: &Metadata, lease: i64, selected: Option<&LabelSelector>) -> Self {
        Self {
            uid: metadata.uid.clone(),
            owners: metadata.owners.iter().map(|owner| owner.uid.clone()).collect(),
            release: metadata.helm_release().map(str::to_owned),
            claim: None,
            has_lease: lease != 0,
            lacks_labels: selected.is_some_and(|labels| labels.matches(metadata) == Some(false)),
        }
    }

    /// Returns `true` if a lease or a controller ends the key's life in a healthy cluster.
    pub const fn is_short_lived(&self) -> bool {
        self.has_lease || !self.owners.is_empty()
    }
}

impl Removal {
    pub(crate) fn object(&self) -> Option<ObjectKey<'_>> {
        ObjectKey::parse(&self.key)
    }

    /// Returns `true` if a healthy cluster routinely deletes keys like this one.
    pub fn is_routine_kind(&self) -> bool {
        Role::of(&self.key).is_routinely_deleted()
    }

    /// Returns the namespace of the object. A Namespace belongs to itself.
    pub(super) fn namespace(&self) -> Option<&str> {
        namespace_of(&self.object()?)
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.object().is_some_and(|object| object.is_namespace())
    }

    /// Returns `true` for a namespace or a CRD, whose deletion deletes the objects in it.
    pub(super) fn is_container(&self) -> bool {
        self.object().is_some_and(|object| object.is_container())
    }

    /// Returns the release if this is Helm's record of one, and an uninstall has marked it. Helm
    /// deletes the records of old revisions without a mark.
    pub(super) fn uninstalled_release(&self) -> Option<String> {
        if self.is_finished && self.start == self.last {
            return None;
        }
        recorded_release(&self.object()?)
    }
}

/// The removals in one uninterrupted stretch of the archive.
#[derive(Debug, Default)]
pub struct Removals {
    /// The removals, in the order in which they started.
    pub all: Vec<Removal>,
    /// The keys that were written after their last removal, or have none.
    pub rewritten: HashSet<Vec<u8>>,
    /// The revisions that were received late, so that their times are only upper bounds.
    pub(crate) late: HashSet<Revision>,
    /// The start of the first removal, if the oldest ones were dropped to limit memory.
    pub dropped_since: Option<ArchivedChange>,
}

/// What the changes so far show of a key that exists.
#[derive(Default)]
struct LiveKey {
    facts: Option<Box<KeyFacts>>,
    written: Option<Revision>,
    created: Option<Revision>,
    /// The first and the last update since the object was marked for deletion.
    marks: Option<(ArchivedChange, ArchivedChange)>,
    /// The last update, if its value was unreadable. It may have been a mark.
    unreadable_update: Option<ArchivedChange>,
}

/// Collects the removals from the changes of one stretch.
#[derive(Default)]
pub struct RemovalTracker {
    labels: Option<LabelSelector>,
    live: HashMap<Vec<u8>, LiveKey>,
    /// For each namespace, the first and last change of its current run of closely spaced changes.
    bursts: HashMap<String, (ArchivedChange, ArchivedChange)>,
    removals: Removals,
}

impl RemovalTracker {
    pub(crate) fn new(labels: Option<LabelSelector>) -> Self {
        Self { labels, ..Self::default() }
    }

    /// Follows the next change, in the order of the archive.
    pub fn add(&mut self, change: ScannedChange) {
        if change.is_late {
            self.removals.late.insert(change.id.revision);
        }
        let inferred_start = self.infer_namespace_deletion_start(&change);
        if !change.is_deletion {
            self.add_write(change);
            return;
        }

        let LiveKey { facts, written, created, marks, unreadable_update } =
            self.live.remove(&change.key).unwrap_or_default();
        let mut start = marks.map(|(first, _)| first).or(inferred_start);
        if let Some(update) = unreadable_update
            && change.id.at - update.at <= MAX_UNINSTALL_DURATION
            && ObjectKey::parse(&change.key).is_some_and(|it| recorded_release(&it).is_some())
        {
            start = Some(update);
        }

        let (key, last) = (change.key, change.id);
        let start = start.unwrap_or(last);
        let is_start_inferred = start != marks.map_or(last, |(first, _)| first);
        let all = &mut self.removals.all;
        all.push(Removal {
            key,
            start,
            is_start_inferred,
            last,
            is_finished: true,
            facts,
            written,
            created,
        });
        if all.len() > MAX_REMOVALS {
            let dropped = all.drain(..MAX_REMOVALS / 10).map(|removal| removal.start);
            let starts = dropped.chain(self.removals.dropped_since);
            self.removals.dropped_since = starts.min_by_key(|start| start.revision);
        }
    }

    fn add_write(&mut self, change: ScannedChange) {
        let metadata = change.metadata.unwrap_or_default();
        let live = self.live.entry(change.key).or_default();
        let facts = KeyFacts::new(&metadata, change.lease, self.labels.as_ref());
        live.facts = Some(Box::new(KeyFacts { claim: change.claim, ..facts }));
        if metadata.has_deletion_begun() {
            live.marks.get_or_insert((change.id, change.id)).1 = change.id;
            live.unreadable_update = None;
            return;
        }

        live.marks = None;
        live.written = Some(change.id.revision);
        live.unreadable_update = None;
        if change.version == 1 {
            live.created = live.written;
        } else if !metadata.is_readable() {
            live.unreadable_update = Some(change.id);
        }
    }

    /// Infers where the deletion of a namespace began if its deletion timestamp is unreadable, as
    /// with encryption at rest: at the first of its updates and deletions that follow without a
    /// long pause. Returns that change if `change` removes the namespace.
    fn infer_namespace_deletion_start(&mut self, change: &ScannedChange) -> Option<ArchivedChange> {
        let object = ObjectKey::parse(&change.key)?;
        let namespace = namespace_of(&object)?;
        let is_update = object.is_namespace() && change.version > 1;
        if !is_update && (!change.is_deletion || object.role().is_routinely_deleted()) {
            return None;
        }

        let mut first = change.id;
        if let Some((start, last)) = self.bursts.remove(namespace)
            && change.id.at - last.at <= MAX_NAMESPACE_DELETION_PAUSE
        {
            first = start;
        }
        if object.is_namespace() && change.is_deletion {
            return Some(first);
        }
        self.bursts.insert(namespace.to_owned(), (first, change.id));
        None
    }

    /// Returns the removals, including those of the objects that are still terminating.
    pub fn finish(self) -> Removals {
        let mut removals = self.removals;
        for (key, LiveKey { facts, written, created, marks, .. }) in self.live {
            if let Some((start, last)) = marks {
                removals.all.push(Removal {
                    key,
                    start,
                    is_start_inferred: false,
                    last,
                    is_finished: false,
                    facts,
                    written,
                    created,
                });
            } else {
                removals.rewritten.insert(key);
            }
        }
        sort_by_start(&mut removals.all);

        let mistaken = find_mistaken_uninstalls(&removals.all);
        for index in &mistaken {
            let removal = &mut removals.all[*index];
            (removal.start, removal.is_start_inferred) = (removal.last, false);
        }
        if !mistaken.is_empty() {
            sort_by_start(&mut removals.all);
        }
        removals
    }
}

/// Sorts removals. A container comes before the objects that were deleted in the same revision.
fn sort_by_start(all: &mut [Removal]) {
    all.sort_by_cached_key(|it| (it.start.revision, !it.is_container()));
}

/// Returns the indexes of the release records whose unreadable update cannot have begun an
/// uninstall, because nothing was deleted between it and the deletion of their namespace.
fn find_mistaken_uninstalls(all: &[Removal]) -> Vec<usize> {
    let mut inferred: HashMap<&str, Vec<usize>> = HashMap::new();
    let mut mistaken = Vec::new();
    for (index, removal) in all.iter().enumerate() {
        let Some(namespace) = removal.namespace() else { continue };
        if removal.is_start_inferred && removal.uninstalled_release().is_some() {
            inferred.entry(namespace).or_default().push(index);
        } else if !removal.is_routine_kind()
            && let Some(mut records) = inferred.remove(namespace)
            && removal.is_namespace()
            && !removal.is_start_inferred
        {
            records.retain(|record| all[*record].last.revision >= removal.start.revision);
            mistaken.append(&mut records);
        }
    }
    mistaken
}

fn namespace_of<'k>(object: &ObjectKey<'k>) -> Option<&'k str> {
    if object.is_namespace() { Some(object.name) } else { object.namespace }
}

/// Returns the release, as `NAMESPACE/NAME`, if the object is Helm's record of a revision.
pub fn recorded_release(object: &ObjectKey<'_>) -> Option<String> {
    if object.group.is_some() || !matches!(object.resource, "secrets" | "configmaps") {
        return None;
    }
    let (name, _) = object.name.strip_prefix("sh.helm.release.v1.")?.rsplit_once(".v")?;
    Some(format!("{}/{name}", object.namespace?))
}

//! Collects the newest version of each selected key, and decides whether corruption affects it.
//!
//! Unread revisions are harmless for a named key that has a later record, and for any selection
//! if the key index shows that they belong to other keys.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcdr_restore_engine::index::{IndexSearch, NewestRecords, UnreadSearch};
use etcdr_restore_engine::kubernetes::{Object, ObjectKey, ObjectKind, ObjectName, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::{Choose, Rows, Unread};
use etcdr_schemas::Revision;
use etcdr_setup::support::at_rest::EncryptionConfig;
use tokio::task::spawn_blocking;

use super::{Database, Keyspace};
use crate::Error;

/// Keys, each with a record that is known to delete it. An index alone cannot show that,
/// because it has only hashes of names.
pub type KnownDeletions = BTreeMap<Vec<u8>, RowKey>;

/// A callback that reduces a record to what the caller keeps of it. It runs on any thread, and also
/// for versions that turn out to be superseded.
type Summarize<'a, T> = dyn Fn(&Record<'_>) -> T + Sync + 'a;

/// The blocking reads of a [`Keyspace`].
pub struct Reader<'k> {
    keyspace: &'k Keyspace,
    rows: Rows<Database>,
    unread: RefCell<Unread>,
}

/// One write of a key.
pub struct Record<'a> {
    /// The key and its value, which is decrypted and parsed on demand.
    pub object: Object<'a>,
    /// The value as etcd stores it.
    pub stored: &'a [u8],
    /// The ID of the attached lease, or 0 if there is none.
    pub lease: i64,
    /// `false` for a namespace or a CRD that is read only because the selected keys may need it.
    pub is_selected: bool,
}

/// What a caller keeps of a [`Record`].
pub trait Summary: Send {
    /// Returns the memory that the summary takes beyond its own size.
    fn heap_bytes(&self) -> usize {
        0
    }

    /// Returns `true` if the caller prefers the previous version of the key to this one.
    fn prefers_previous(&self) -> bool {
        false
    }
}

impl Summary for () {}
impl Summary for bool {}
impl Summary for Vec<u8> {
    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

/// The newest version of a key.
#[derive(Debug, Clone)]
pub struct Version<T = Vec<u8>> {
    /// The key of the MVCC record, which contains the revision.
    pub at: RowKey,
    /// What is kept of the value.
    pub value: T,
    /// The ID of the attached lease, or 0 if there is none.
    pub lease: i64,
    /// etcd's version counter for the key.
    pub(super) number: i64,
    /// The size of the stored value in bytes.
    pub value_size: u64,
}

/// The keys that a selector matches.
pub struct Selected<T> {
    /// The selector, with its custom kinds resolved.
    pub selector: Selector,
    /// The newest version of each key that exists.
    pub keys: BTreeMap<Vec<u8>, Version<T>>,
    /// The individually named keys that were deleted.
    pub deletions: KnownDeletions,
    /// The other namespaces and CRDs, or `None` if the key index made a scan unnecessary.
    containers: Option<BTreeMap<Vec<u8>, Version<T>>>,
    /// The custom kinds by the keys of their CRDs, if the selector needs them.
    kinds: BTreeMap<Vec<u8>, Box<ObjectKind>>,
    memory_bytes: usize,
}

/// What a [`Selected`] needs of one record.
struct Change<T> {
    key: Vec<u8>,
    at: RowKey,
    is_selected: bool,
    /// `None` for a deletion.
    version: Option<Version<T>>,
    kind: Option<Box<ObjectKind>>,
}

impl Keyspace {
    /// Runs `work` on a blocking thread. Its reads share their caches.
    pub async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Reader<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let keyspace = self.clone();
        spawn_blocking(move || {
            let mut has_unread = false;
            let result = Reader::open(&keyspace).and_then(|reader| {
                let result = work(&reader);
                has_unread = !reader.unread().is_empty();
                result
            });
            match &keyspace.stamp {
                Some(stamp) => stamp.check(result, |_| has_unread),
                None => result,
            }
        })
        .await?
    }
}

impl<'k> Reader<'k> {
    fn open(keyspace: &'k Keyspace) -> Result<Self, Error> {
        Ok(Self { keyspace, rows: keyspace.open_mvcc_records()?, unread: RefCell::default() })
    }

    /// Returns the newest version of each key that `selector` matches, regardless of its labels.
    ///
    /// # Errors
    /// Fails if corruption could affect the result, if the selector is ambiguous, or if the result
    /// exceeds the memory limit.
    pub fn collect<T: Summary>(
        &self,
        selector: &Selector,
        summarize: &Summarize<'_, T>,
    ) -> Result<Selected<T>, Error> {
        let (selected, unread) = self.collect_readable(selector, summarize)?;
        if let Some(until) = unread.until() {
            self.require_readable(&selected.unsettled_names(until), &unread)?;
        }
        Ok(selected)
    }

    /// Like [`Self::collect`], but skips corrupt pages. A key that was written in the unread
    /// revisions is missing or has an older value.
    pub(super) fn collect_readable<T: Summary>(
        &self,
        selector: &Selector,
        summarize: &Summarize<'_, T>,
    ) -> Result<(Selected<T>, Unread), Error> {
        let (mut selected, unread) = match self.look_up(selector, summarize) {
            Some(selected) => (selected, Unread::default()),
            None => self.scan(selector, summarize)?,
        };
        if selected.has_all_literal_keys() {
            selected.keep_literal_keys();
            return Ok((selected, unread));
        }

        let mut resolved = selector.clone();
        resolved.resolve(&selected.kinds.values().map(Box::as_ref).collect::<Vec<_>>())?;
        if resolved == *selector {
            return Ok((selected, unread));
        }
        drop(selected);
        self.scan(&resolved, summarize)
    }

    /// Returns those of `keys` that exist. They must be namespaces or CRDs, which the scan for
    /// `selected` has read too.
    ///
    /// # Errors
    /// Fails if corruption could affect one of them.
    pub fn containers<T: Summary + Clone>(
        &self,
        selected: &Selected<T>,
        keys: BTreeSet<Bytes>,
        summarize: &Summarize<'_, T>,
    ) -> Result<BTreeMap<Vec<u8>, Version<T>>, Error> {
        let keys: Vec<_> = keys.into_iter().map(Vec::from).collect();
        let mut unsettled = Selector { keys, ..Selector::default() };
        if unsettled.keys.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Some(containers) = &selected.containers else {
            return Ok(self.collect(&unsettled, summarize)?.keys);
        };

        let mut found = BTreeMap::new();
        for key in &unsettled.keys {
            if let Some(version) = selected.keys.get(key).or(containers.get(key)) {
                found.insert(key.clone(), version.clone());
            }
        }

        let unread = self.unread();
        let is_settled = |version: &Version<T>| Some(version.at.main) >= unread.until();
        unsettled.keys.retain(|key| !found.get(key).is_some_and(is_settled));
        if !unsettled.keys.is_empty() {
            self.require_readable(&[unsettled], &unread)?;
        }
        Ok(found)
    }

    /// Passes each value that `choose` returns to `take`, in revision order.
    ///
    /// # Errors
    /// Fails if a corrupt page may have a record of a `needed` key.
    pub fn visit<T: Send>(
        &self,
        needed: &[Selector],
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<(), Error> {
        self.require_readable(needed, &self.visit_readable(choose, take)?)
    }

    /// Like [`Self::visit`], for a caller that keeps the values. The scan may then hold as many as
    /// the caller would, which saves passes.
    pub fn visit_to_keep<T: Send>(
        &self,
        needed: &[Selector],
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<(), Error> {
        let unread = self.rows.select_buffered(self.keyspace.max_bytes, choose, take)?;
        self.require_readable(needed, &self.record_unread(unread))
    }

    /// Like [`Self::visit`], but skips corrupt pages.
    pub fn visit_readable<T: Send>(
        &self,
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<Unread, Error> {
        Ok(self.record_unread(self.rows.select_readable(choose, take)?))
    }

    fn record_unread(&self, unread: Unread) -> Unread {
        self.unread.borrow_mut().clone_from(&unread);
        unread
    }

    /// Returns the records, to read single ones by their revisions.
    pub const fn rows(&self) -> &Rows<Database> {
        &self.rows
    }

    /// Returns the configuration that decrypts the values.
    pub fn encryption(&self) -> &'k EncryptionConfig {
        &self.keyspace.encryption
    }

    /// Returns the corruption that the last scan has passed.
    pub fn unread(&self) -> Ref<'_, Unread> {
        self.unread.borrow()
    }

    /// Fails unless the `unread` records are known not to belong to the `needed` keys.
    fn require_readable(&self, needed: &[Selector], unread: &Unread) -> Result<(), Error> {
        if needed.is_empty() || unread.is_empty() {
            return Ok(());
        }
        if let Some(origin) = &self.keyspace.origin {
            let mut search = UnreadSearch::new(needed, unread);
            if origin.snapshot_data.read_index(&mut |entries| search.push(entries)).is_some() {
                return Ok(());
            }
        }
        Ok(unread.require_none()?)
    }

    /// Finds named keys through the key index of a stored snapshot, reading only the pages that
    /// lead to them. Returns `None` if only a scan can give the result.
    fn look_up<T: Summary>(
        &self,
        selector: &Selector,
        summarize: &Summarize<'_, T>,
    ) -> Option<Selected<T>> {
        if !suits_index(selector) || self.keyspace.archived_changes.is_some() {
            return None;
        }
        let image = &self.keyspace.origin.as_ref()?.snapshot_data;
        let NewestRecords { records, is_exhaustive, has_objects } =
            image.without_prefetch(|| {
                let mut search = IndexSearch::new(selector);
                image.read_index(&mut |entries| search.push(entries))?;
                search.confirm(&self.rows)
            })?;

        let mut selected = Selected::new(selector);
        for (at, message) in records.into_values() {
            let record = KeyValue::parse(&message)?;
            let change = Change::of(at, &record, selector, self.encryption(), summarize)?;
            if change.version.as_ref().is_some_and(|version| version.value.prefers_previous()) {
                return None;
            }
            selected.apply(change);
        }

        // Only a scan finds the CRDs that could make a name ambiguous. A name that belongs to a
        // deleted object selects nothing in any case.
        let is_deleted = selected.keys.is_empty() && !selected.deletions.is_empty();
        let lacks_definitions = has_objects && selector.needs_definitions() && !is_deleted;
        if selected.has_all_literal_keys() || is_exhaustive && !lacks_definitions {
            return Some(selected);
        }
        None
    }

    fn scan<T: Summary>(
        &self,
        selector: &Selector,
        summarize: &Summarize<'_, T>,
    ) -> Result<(Selected<T>, Unread), Error> {
        let encryption = self.encryption();
        let choose = |at, record: &KeyValue<'_>| {
            let change = Change::of(at, record, selector, encryption, summarize)?;
            let version = change.version.as_ref();
            let bytes = change.key.len() + version.map_or(0, |version| version.value.heap_bytes());
            Some((change, bytes))
        };

        let max_bytes = self.keyspace.max_bytes;
        let mut selected = Selected::new(selector);
        selected.containers = Some(BTreeMap::new());
        let unread = self.visit_readable(&choose, &mut |change| {
            if selected.memory_bytes <= max_bytes {
                selected.apply(change);
            }
        })?;
        if selected.memory_bytes > max_bytes {
            return Err(Error::TooMuch { most: max_bytes });
        }
        Ok((selected, unread))
    }
}

/// Returns `true` if `selector` has names that a key index can find.
pub(super) fn suits_index(selector: &Selector) -> bool {
    !selector.prefix && selector.names().next().is_some()
}

impl<T> Change<T> {
    /// Returns `None` unless the key is selected, a namespace or a CRD.
    fn of(
        at: RowKey,
        record: &KeyValue<'_>,
        selector: &Selector,
        encryption: &EncryptionConfig,
        summarize: &Summarize<'_, T>,
    ) -> Option<Self> {
        let is_selected = selector.matches(record.key);
        if !is_selected && !ObjectKey::parse(record.key).is_some_and(|name| name.is_container()) {
            return None;
        }

        let key = record.key.to_vec();
        let mut change = Self { key, at, is_selected, version: None, kind: None };
        if at.tombstone {
            return Some(change);
        }

        let KeyValue { value: stored, lease, version: number, .. } = *record;
        let object = encryption.object(record.key, stored);
        if selector.needs_definitions() {
            change.kind = object.defined_kind().map(Box::new);
        }
        let value = summarize(&Record { object, stored, lease, is_selected });
        let value_size = stored.len() as u64;
        change.version = Some(Version { at, value, lease, number, value_size });
        Some(change)
    }
}

impl<T: Summary> Selected<T> {
    fn new(selector: &Selector) -> Self {
        Self {
            selector: selector.clone(),
            keys: BTreeMap::new(),
            deletions: KnownDeletions::new(),
            containers: None,
            kinds: BTreeMap::new(),
            memory_bytes: 0,
        }
    }

    /// Applies the next change in revision order.
    fn apply(&mut self, Change { key, at, is_selected, version, kind }: Change<T>) {
        let versions = match &mut self.containers {
            Some(containers) if !is_selected => containers,
            _ => &mut self.keys,
        };
        let prefers_previous = version.as_ref().is_some_and(|new| new.value.prefers_previous());
        if prefers_previous && versions.contains_key(&key) {
            return;
        }

        if let Some(previous) = versions.remove(&key) {
            self.memory_bytes -= memory_bytes(&key, &previous);
            self.kinds.remove(&key);
        }
        let Some(version) = version else {
            if self.selector.names_individually(&key) {
                self.deletions.insert(key, at);
            }
            return;
        };

        self.deletions.remove(&key);
        if let Some(kind) = kind {
            self.kinds.insert(key.clone(), kind);
        }
        self.memory_bytes += memory_bytes(&key, &version);
        versions.insert(key, version);
    }

    /// Returns the names of the custom kinds that a scan has seen, such as `widgets.example.com`.
    pub(super) fn custom_kinds(&self) -> Vec<String> {
        let Some(containers) = &self.containers else { return Vec::new() };
        let keys = self.keys.keys().chain(containers.keys());
        let definitions = keys.filter_map(|key| ObjectKey::parse(key));
        definitions.filter(ObjectKey::is_definition).map(|crd| crd.name.to_owned()).collect()
    }

    /// Returns `true` if the words that can be both keys and kinds all exist as keys.
    fn has_all_literal_keys(&self) -> bool {
        let keys = &self.selector.keys;
        !keys.is_empty() && keys.iter().all(|key| self.keys.contains_key(key))
    }

    fn keep_literal_keys(&mut self) {
        self.selector.objects.clear();
        self.keys.retain(|key, _| self.selector.matches(key));
    }

    /// Returns the parts of the selection that records up to revision `until` could change.
    fn unsettled_names(&self, until: Revision) -> Vec<Selector> {
        let written = self.keys.iter().map(|(key, version)| (key, &version.at));
        let mut later: Vec<_> = written.chain(&self.deletions).collect();
        later.retain(|(_, at)| at.main >= until);

        let mut names = self.selector.split();
        names.retain(|name| !name.is_single() || !later.iter().any(|(key, _)| name.matches(key)));
        if self.selector.needs_definitions() {
            let objects = Vec::from_iter(ObjectName::parse("customresourcedefinitions"));
            names.push(Selector { objects, ..Selector::default() });
        }
        names
    }
}

/// Estimates the memory that a version and its key occupy in a map.
fn memory_bytes<T: Summary>(key: &[u8], version: &Version<T>) -> usize {
    2 * size_of::<Version<T>>() + key.len() + version.value.heap_bytes()
}

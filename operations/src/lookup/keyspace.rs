//! Reads individual keys and their values from a backup, so that a deleted object can be recovered
//! without restoring the whole cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_repository::{Repository, SealedImage};
use etcdr_restore_engine::index::{IndexSearch, NewestRecords};
use etcdr_restore_engine::kubernetes::{Continuation, ObjectKey, ObjectKind, Selector};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey, TakeRow};
use etcdr_restore_engine::replay::RowSource as _;
use etcdr_restore_engine::scan::{Changes, Rows};
use etcdr_schemas::escape::key_text;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{StoredKey, UnreadRevisions};
use etcdr_schemas::{NoProgress, Progress, ReadAt, SnapshotId};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::{Finder, FoundPoint, HistoryQuestion, LabeledKeys};
use crate::support::at_rest::EncryptionConfig;
use crate::support::file_stamp::FileStamp;

mod absence;
mod saved_keys;

pub(crate) use absence::KnownDeletions;
pub use saved_keys::find_saved_encryption_configs;

/// The maximum number of bytes of keys and values to hold in memory for a report.
const MAX_REPORT_BYTES: usize = 256 << 20;
/// The maximum number of similar keys to suggest.
const MAX_SUGGESTED_KEYS: usize = 5;

/// The values that a search loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Values {
    /// Load the values of all matching keys.
    All,
    /// Load only the values of individually named keys or objects. A listing shows no values.
    Single,
}

/// The result of searching a backup for keys.
#[derive(Debug, Default)]
pub struct KeyMatches {
    /// The selector that was used, with custom kinds resolved through their CRDs.
    pub selector: Selector,
    /// The matching live keys, with their newest versions.
    pub keys: BTreeMap<Vec<u8>, Version>,
    /// The most similar key names, if no key matched.
    pub nearest: Vec<String>,
    /// The revision ranges that could not be read because of corruption.
    pub unread: Vec<UnreadRevisions>,
    /// The namespaces and CRDs that did not match the selector, without their values.
    pub(crate) namespaces_and_crds: BTreeMap<Vec<u8>, Version>,
}

/// The newest version of a key.
#[derive(Debug)]
pub struct Version {
    /// The key of the MVCC record, which contains the revision.
    pub at: RowKey,
    /// The value, or an empty vector if it was not requested.
    pub value: Vec<u8>,
    /// The ID of the attached lease, or 0 if there is none.
    pub lease: i64,
    /// etcd's version counter for the key.
    number: i64,
    /// The size of the value in bytes, even if the value was not loaded.
    pub(crate) value_size: u64,
    /// Whether all versions of the key matched [`KeySearch::skips_version`].
    pub(crate) is_skipped: bool,
    /// Whether the value was dropped by [`KeySearch::omits_value`].
    pub(crate) is_value_omitted: bool,
    /// The custom kind that this key defines, if it is a CRD that the selector needs.
    crd_kind: Option<Box<ObjectKind>>,
}

impl Version {
    /// Converts this version of `key` into a report entry.
    #[must_use]
    pub fn into_stored_key(self, key: &[u8]) -> StoredKey {
        StoredKey {
            key: key_text(key),
            revision: self.at.main,
            version: self.number,
            size: self.value_size,
            lease: (self.lease != 0).then(|| format!("{:x}", self.lease)),
            value: STANDARD.encode(self.value),
        }
    }

    /// Estimates the number of bytes that this version and its key occupy in memory.
    fn memory_size(&self, key: &[u8]) -> usize {
        let kind_size = if self.crd_kind.is_some() { 2048 } else { 0 };
        2 * size_of::<Self>() + key.len() + self.value.len() + kind_size
    }
}

impl KeyMatches {
    /// Resolves words that are both a key and a kind in favor of the key. Returns `true` if all
    /// literal keys exist, and then drops all other matches.
    fn prefer_literal_keys(&mut self) -> bool {
        let keys = &self.selector.keys;
        let all_keys_exist = !keys.is_empty() && keys.iter().all(|key| self.keys.contains_key(key));
        if all_keys_exist {
            self.selector.objects.clear();
            self.keys.retain(|key, _| self.selector.matches(key));
        }
        all_keys_exist
    }

    /// Drops the objects that lack the selector's labels. Their values must be loaded. Returns the
    /// number of objects that were dropped because they cannot be decrypted or decoded.
    pub fn retain_labeled(&mut self, encryption: &[EncryptionConfig]) -> usize {
        let Some(labels) = &self.selector.labels else { return 0 };
        let mut unreadable = 0;
        let dropped = self.keys.extract_if(.., |key, version| {
            let value = EncryptionConfig::open_with_any(encryption, key, &version.value);
            let is_selected = labels.matches_object(&value);
            unreadable += usize::from(is_selected.is_none() && !version.is_value_omitted);
            is_selected != Some(true)
        });
        for (key, version) in dropped {
            if ObjectKey::parse(&key)
                .is_some_and(|name| name.is_namespace() || name.is_definition())
            {
                self.namespaces_and_crds.insert(key, Version { value: Vec::new(), ..version });
            }
        }
        unreadable
    }

    /// Returns the names of the custom kinds in the backup, such as `widgets.example.com`.
    #[must_use]
    pub fn custom_kinds(&self) -> Vec<String> {
        self.keys
            .keys()
            .chain(self.namespaces_and_crds.keys())
            .filter_map(|key| ObjectKey::parse(key))
            .filter(ObjectKey::is_definition)
            .map(|definition| definition.name.to_owned())
            .collect()
    }
}

/// Reads the keys that match `selector`.
///
/// # Errors
/// Fails if the source cannot be read, the selector is ambiguous, or the result is too large.
/// Corrupt pages are not an error, and are listed in [`KeyMatches::unread`].
pub async fn read(
    source: Keyspace,
    selector: Selector,
    values: Values,
) -> Result<KeyMatches, Error> {
    read_with_progress(source, selector, values, Arc::new(NoProgress)).await
}

pub(crate) async fn read_with_progress(
    source: Keyspace,
    selector: Selector,
    values: Values,
    progress: Arc<dyn Progress>,
) -> Result<KeyMatches, Error> {
    let stamp = source.stamp.clone();
    let result = spawn_blocking(move || {
        let search = KeySearch {
            values,
            max_buffered_bytes: MAX_REPORT_BYTES,
            omits_value: &|_| false,
            skips_version: &|_| false,
        };
        let rows = source.open_mvcc_records()?.with_progress(progress);

        match search.search_index(&source, &rows, &selector) {
            Some(matches) => Ok(matches),
            None => search.run(&rows, selector),
        }
    })
    .await?;
    match stamp {
        Some(stamp) => stamp.check(result, |matches| !matches.unread.is_empty()),
        None => result,
    }
}

/// Resolves the custom kinds of `selector` through the CRDs of the first source that has a match.
///
/// # Errors
/// Returns the same errors as [`read`].
pub async fn resolve_kinds(
    sources: [&Keyspace; 2],
    mut selector: Selector,
) -> Result<Selector, Error> {
    for source in sources {
        if !selector.needs_definitions() {
            break;
        }
        let matches = read(source.clone(), selector, Values::Single).await?;
        selector = matches.selector;
        if !matches.keys.is_empty() {
            break;
        }
    }
    Ok(selector)
}

/// Reads the keys that may have the labels of a question from the last snapshot before its period,
/// or else from the first one. Reads nothing if the question has no labels.
///
/// # Errors
/// Fails if that snapshot cannot be read.
pub async fn read_labeled_keys(
    finder: &Finder<'_>,
    question: &HistoryQuestion,
) -> Result<LabeledKeys, Error> {
    let selector = question.selector.clone();
    let Some(labels) = selector.labels.clone() else { return Ok(LabeledKeys::default()) };
    let ids = finder.repository.list(finder.cluster).await?.ids;
    let before = ids.iter().filter(|id| id.time() <= question.since).max_by_key(|id| id.time());
    let Some(id) = before.or(ids.iter().min_by_key(|id| id.time())) else {
        return Ok(LabeledKeys::default());
    };

    let source = Keyspace::snapshot(finder, id).await?;
    let mut labeled = LabeledKeys { at: Some(id.time()), ..LabeledKeys::default() };
    spawn_blocking(move || {
        let choose = |at: RowKey, record: &KeyValue<'_>| {
            if !selector.matches(record.key) {
                return None;
            }
            let has_labels = !at.tombstone && labels.matches_object(record.value) != Some(false);
            Some(((record.key.to_vec(), has_labels), record.key.len()))
        };
        source.open_mvcc_records()?.select(&choose, &mut |(key, has_labels)| {
            if has_labels {
                labeled.keys.insert(key);
            } else {
                labeled.keys.remove(&key);
            }
        })?;
        Ok(labeled)
    })
    .await?
}

/// The options for a key search.
pub(crate) struct KeySearch<'a> {
    pub(crate) values: Values,
    /// The maximum number of bytes of keys and values to hold in memory.
    pub(crate) max_buffered_bytes: usize,
    /// A predicate for versions whose value is not needed.
    pub(crate) omits_value: &'a (dyn Fn(&KeyValue<'_>) -> bool + Sync),
    /// A predicate for versions to skip, so that the previous version of the key is kept.
    pub(crate) skips_version: &'a (dyn Fn(&KeyValue<'_>) -> bool + Sync),
}

impl KeySearch<'_> {
    /// Scans all records for matching keys. Resolving custom kinds and suggesting similar keys each
    /// take one more scan.
    pub(crate) fn run(
        &self,
        rows: &Rows<DatabaseReader>,
        mut selector: Selector,
    ) -> Result<KeyMatches, Error> {
        let mut matches = self.scan_records(rows, &selector)?;
        if matches.prefer_literal_keys() {
            return Ok(matches);
        }

        let versions = matches.keys.values().chain(matches.namespaces_and_crds.values());
        let kinds: Vec<_> = versions.filter_map(|version| version.crd_kind.as_deref()).collect();
        selector.resolve(&kinds)?;
        if selector != matches.selector {
            drop(matches);
            matches = self.scan_records(rows, &selector)?;
        }

        if matches.keys.is_empty() {
            matches.nearest = similar_keys(rows, &selector)?;
        }
        Ok(matches)
    }

    /// Looks up individually named keys through the snapshot's index.
    ///
    /// Returns `None` if a key is not found for any reason. The caller then falls back to a full
    /// scan, which reports the cause.
    fn search_index(
        &self,
        source: &Keyspace,
        rows: &Rows<DatabaseReader>,
        selector: &Selector,
    ) -> Option<KeyMatches> {
        let is_object = selector.is_single() && !selector.needs_definitions();
        if selector.keys.is_empty() && !is_object {
            return None;
        }

        let mut matches = KeyMatches { selector: selector.clone(), ..KeyMatches::default() };
        for (key, (at, message)) in source.search_index(rows, selector)?.records {
            if !at.tombstone {
                matches
                    .keys
                    .insert(key, self.to_version(selector, true, at, &KeyValue::parse(&message)?)?);
            }
        }
        (matches.prefer_literal_keys() || is_object && !matches.keys.is_empty()).then_some(matches)
    }

    /// Scans all records once, and collects the newest version of each matching key, namespace and
    /// CRD.
    fn scan_records(
        &self,
        rows: &Rows<DatabaseReader>,
        selector: &Selector,
    ) -> Result<KeyMatches, Error> {
        let mut matches = KeyMatches { selector: selector.clone(), ..KeyMatches::default() };
        let choose = |record_key, record: &KeyValue<'_>| {
            let is_wanted = selector.matches(record.key);
            let version = self.to_version(selector, is_wanted, record_key, record)?;
            let memory_size = version.memory_size(record.key);
            Some(((is_wanted, record.key.to_vec(), version), memory_size))
        };

        let mut buffered_bytes = 0;
        matches.unread = rows.select(&choose, &mut |(is_wanted, key, version)| {
            let versions =
                if is_wanted { &mut matches.keys } else { &mut matches.namespaces_and_crds };
            if buffered_bytes > self.max_buffered_bytes
                || version.is_skipped && versions.contains_key(&key)
            {
                return;
            }
            buffered_bytes -=
                versions.remove(&key).map_or(0, |previous| previous.memory_size(&key));
            if !version.at.tombstone {
                buffered_bytes += version.memory_size(&key);
                versions.insert(key, version);
            }
        })?;
        if buffered_bytes > self.max_buffered_bytes {
            Err(Error::TooMuch { most: self.max_buffered_bytes })
        } else {
            Ok(matches)
        }
    }

    /// Converts a record into a [`Version`]. Returns `None` unless it is wanted, a namespace or a
    /// CRD.
    fn to_version(
        &self,
        selector: &Selector,
        is_wanted: bool,
        record_key: RowKey,
        record: &KeyValue<'_>,
    ) -> Option<Version> {
        let object = ObjectKey::parse(record.key);
        let is_definition = object.is_some_and(|object| object.is_definition());
        if !is_wanted && !is_definition && !object.is_some_and(|object| object.is_namespace()) {
            return None;
        }

        let has_value = self.values == Values::All
            || selector.is_single()
            || selector.keys.iter().any(|key| key == record.key);
        let needs_definition = is_definition && selector.needs_definitions();
        let is_omitted = is_wanted && (self.omits_value)(record);
        Some(Version {
            at: record_key,
            is_value_omitted: is_omitted,
            value: if is_wanted && has_value && !is_omitted {
                record.value.to_vec()
            } else {
                Vec::new()
            },
            lease: record.lease,
            number: record.version,
            value_size: record.value.len() as u64,
            is_skipped: !record_key.tombstone && (self.skips_version)(record),
            crd_kind: needs_definition
                .then(|| ObjectKind::defined_by(record.value))
                .flatten()
                .map(Box::new),
        })
    }
}

/// Returns the live keys that are most similar to the requested one.
///
/// Similarity is Dice's coefficient over pairs of adjacent bytes. It is cheap enough for millions
/// of keys, and does not depend on which part was mistyped.
fn similar_keys(rows: &Rows<DatabaseReader>, selector: &Selector) -> Result<Vec<String>, Error> {
    /// Longer keys are skipped, because a user would not type them.
    const MAX_KEY_BYTES: usize = 512;
    /// This exceeds the number of suggestions, because later records may delete candidates.
    const MAX_CANDIDATES: usize = 1000;
    fn bigrams(text: &str) -> Vec<(u8, u8)> {
        let mut pairs: Vec<_> = text.bytes().zip(text.bytes().skip(1)).collect();
        pairs.sort_unstable();
        pairs.dedup();
        pairs
    }

    let wanted = bigrams(&selector.first_name());

    let choose = |record_key: RowKey, record: &KeyValue<'_>| {
        let name = (record.key.len() <= MAX_KEY_BYTES).then(|| selector.name_of(record.key))?;
        let candidate = bigrams(&name);
        let shared = candidate.iter().filter(|pair| wanted.binary_search(pair).is_ok()).count();
        let percent = 200 * shared / (candidate.len() + wanted.len()).max(1);
        let weight = name.len();
        (percent >= 30).then_some(((record_key.tombstone, (Reverse(percent), name)), weight))
    };

    let mut best = BTreeSet::new();
    rows.select(&choose, &mut |(is_deleted, key)| {
        if is_deleted {
            best.remove(&key);
        } else if best.insert(key) && best.len() > MAX_CANDIDATES {
            best.pop_last();
        }
    })?;
    Ok(best.into_iter().take(MAX_SUGGESTED_KEYS).map(|(_, name)| name).collect())
}

// Sources whose keys are read in place: a file, a snapshot or a point in time.

/// The maximum number of reader threads. Each holds one frame of snapshot data, both compressed and
/// decompressed.
const MAX_READER_THREADS: usize = 4;

/// A snapshot, file or point in time whose keys can be read without a restore.
#[derive(Clone)]
pub struct Keyspace {
    /// Opens a new reader, whose caches are freed when it is dropped.
    open_reader: Arc<dyn Fn() -> DatabaseReader + Send + Sync>,
    /// The archived changes to apply on top of the snapshot, for a point in time.
    archived_changes: Option<Changes>,
    /// The stored snapshot data, used to read its key index.
    snapshot_data: Option<SealedImage>,
    /// The version of a local file when it was opened.
    stamp: Option<FileStamp>,
    /// The stored objects that the records come from.
    origin: Option<Origin>,
}

#[derive(Clone)]
struct Origin {
    repository: Repository,
    base: SnapshotId,
    segment_keys: Vec<String>,
}

/// A random-access reader over a local file or stored snapshot data.
pub(crate) struct DatabaseReader(Arc<dyn ReadAt + Send>);

impl ReadAt for DatabaseReader {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn end_pass(&self) {
        self.0.end_pass();
    }
}

impl Keyspace {
    /// Opens a plain snapshot file or database.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn file(path: &Path) -> Result<Self, Error> {
        let stamp = Some(FileStamp::of(path));
        Ok(Self { stamp, ..Self::from_file(LocalFile::open(path)?) })
    }

    pub(crate) fn from_file(file: LocalFile) -> Self {
        let file = Arc::new(file);
        Self {
            open_reader: Arc::new(move || DatabaseReader(file.clone())),
            archived_changes: None,
            stamp: None,
            snapshot_data: None,
            origin: None,
        }
    }

    /// Opens a stored snapshot of the finder's cluster.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or cannot be decrypted with the finder's keys.
    pub async fn snapshot(finder: &Finder<'_>, id: &SnapshotId) -> Result<Self, Error> {
        let manifest = finder.repository.manifest(finder.cluster, id).await?.manifest;
        Self::from_manifest(finder, &manifest).await
    }

    async fn from_manifest(finder: &Finder<'_>, manifest: &Manifest) -> Result<Self, Error> {
        let image = finder.repository.open_image(&manifest.image, finder.identities).await?;
        Ok(Self {
            snapshot_data: Some(image.clone()),
            open_reader: Arc::new(move || DatabaseReader(Arc::new(image.random()))),
            archived_changes: None,
            stamp: None,
            origin: Some(Origin {
                repository: finder.repository.clone(),
                base: manifest.id,
                segment_keys: Vec::new(),
            }),
        })
    }

    /// Opens a point in time in the change archive. No database is built, so the HashKV is not
    /// verified.
    ///
    /// # Errors
    /// Fails in the same cases as [`Keyspace::snapshot`].
    pub async fn point(finder: &Finder<'_>, point: &FoundPoint) -> Result<Self, Error> {
        Ok(Self::snapshot(finder, &point.base).await?.with_changes(finder, point))
    }

    /// Like [`Keyspace::point`], but reuses the snapshot of this source, and what its repository
    /// has measured of the link. Returns `None` if the point has another base or repository.
    pub(crate) fn point_on_same_base(
        &self,
        finder: &Finder<'_>,
        point: &FoundPoint,
    ) -> Option<Self> {
        let Origin { repository, base, .. } = self.origin.as_ref()?;
        if *base != point.base || repository.location() != finder.repository.location() {
            return None;
        }
        Some(self.clone().with_changes(&finder.with_repository(repository), point))
    }

    fn with_changes(self, finder: &Finder<'_>, point: &FoundPoint) -> Self {
        let segments = Mutex::new(finder.segment_record_source(point));
        let source = Arc::new(move |up_to, take: &mut TakeRow<'_>| {
            segments.lock().unwrap_or_else(PoisonError::into_inner).rows(up_to, take)
        });
        let changes = Changes { source, after: point.base.revision(), up_to: point.revision };
        let origin = Origin {
            repository: finder.repository.clone(),
            base: point.base,
            segment_keys: point.segments.iter().map(|(it, _)| it.key().to_owned()).collect(),
        };
        Self { archived_changes: Some(changes), origin: Some(origin), ..self }
    }

    /// Returns the repository of a stored snapshot or a point in time.
    pub(crate) fn repository(&self) -> Option<&Repository> {
        Some(&self.origin.as_ref()?.repository)
    }

    /// Returns the changes of this source if it only adds archived changes to `earlier`.
    pub(crate) fn continuation_of(&self, earlier: &Self) -> Option<Continuation> {
        let (origin, earlier_origin) = (self.origin.as_ref()?, earlier.origin.as_ref()?);
        let changes = self.archived_changes.clone()?;
        let same_until = earlier.archived_changes.as_ref().map_or(changes.after, |it| it.up_to);

        let continues = origin.base == earlier_origin.base
            && origin.segment_keys.starts_with(&earlier_origin.segment_keys)
            && (changes.after..=changes.up_to).contains(&same_until);
        continues.then_some(Continuation { changes, same_until })
    }

    /// Downloads the snapshot data for a later scan, if the repository has a download cache.
    /// Begins no download after `stop` is set.
    pub(crate) async fn download_ahead(self, stop: Arc<AtomicBool>) {
        if let Some(image) = self.snapshot_data {
            image.download_ahead(&stop).await;
        }
    }

    /// Looks up named keys in the key index of a stored snapshot, reading only the pages that lead
    /// to them. Returns `None` if that is not possible. This function blocks.
    pub(crate) fn search_index(
        &self,
        rows: &Rows<DatabaseReader>,
        selector: &Selector,
    ) -> Option<NewestRecords> {
        if !suits_index(selector) || self.archived_changes.is_some() {
            return None;
        }
        let image = self.snapshot_data.as_ref()?;
        image.without_prefetch(|| {
            let mut search = IndexSearch::new(selector);
            image.read_index(&mut |entries| search.push(entries))?;
            search.confirm(rows)
        })
    }

    /// Opens the MVCC records for scanning. This function blocks.
    pub(crate) fn open_mvcc_records(&self) -> etcdr_restore_engine::Result<Rows<DatabaseReader>> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Rows::open(
            (self.open_reader)(),
            self.archived_changes.clone(),
            cores.min(MAX_READER_THREADS),
        )
    }
}

/// Returns `true` if `selector` has names that a key index can find.
fn suits_index(selector: &Selector) -> bool {
    !selector.prefix && selector.names().next().is_some()
}

//! Reads keys out of a snapshot, with the values that they had: who has deleted one object by
//! mistake wants that back, and not the whole cluster of yesterday.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_repository::SealedImage;
use etcdr_restore_engine::index::IndexSearch;
use etcdr_restore_engine::kubernetes::{ObjectKey, ObjectKind, Selector, compare};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey, TakeRow};
use etcdr_restore_engine::plan::Selection;
use etcdr_restore_engine::replay::RowSource as _;
use etcdr_restore_engine::scan::{Changes, Rows};
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::{KindChanges, StoredKey, UnreadRevisions};
use etcdr_schemas::{ReadAt, SnapshotId};
use tokio::task::spawn_blocking;

pub use crate::Error;
use crate::archive::{Finder, FoundMoment};

pub use crate::kubernetes::at_rest::EncryptionConfig;

/// Bytes of keys and values that are held at once.
pub(crate) const MOST_HELD: usize = 64 << 20;
/// The same for a report.
const MOST_REPORTED: usize = 256 << 20;
/// How many near keys are named.
const NEAREST: usize = 5;

/// Which values are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Values {
    /// Those of all keys.
    All,
    /// That of a key or object that is named alone: a list shows none.
    Single,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Found {
    /// What was asked for, with custom kinds as their definitions name them.
    pub selector: Selector,
    /// The keys that were live.
    pub keys: BTreeMap<Vec<u8>, Version>,
    /// Where there are none: those whose names are nearest.
    pub nearest: Vec<String>,
    /// What damage has put out of reach.
    pub unread: Vec<UnreadRevisions>,
    /// All other namespaces and definitions, without their values.
    pub(crate) containers: BTreeMap<Vec<u8>, Version>,
}

/// The newest version of a key.
#[derive(Debug)]
pub struct Version {
    /// Its row.
    pub at: RowKey,
    /// Its value, where that was asked for.
    pub value: Vec<u8>,
    /// Its lease; 0 for none.
    pub lease: i64,
    number: i64,
    size: u64,
    /// Whether the key has only versions that were to be passed over.
    pub(crate) is_passed_over: bool,
    /// Whether the value was dropped by [`Search::omits_value`].
    pub(crate) is_omitted: bool,
    defines: Option<Box<ObjectKind>>,
}

impl Version {
    /// As reports have it.
    #[must_use]
    pub fn stored(self, key: &[u8]) -> StoredKey {
        StoredKey {
            key: key_text(key),
            revision: self.at.main,
            version: self.number,
            size: self.size,
            lease: (self.lease != 0).then(|| format!("{:x}", self.lease)),
            value: STANDARD.encode(self.value),
        }
    }

    fn weight(&self, key: &[u8]) -> usize {
        let names = if self.defines.is_some() { 2048 } else { 0 };
        2 * size_of::<Self>() + key.len() + self.value.len() + names
    }
}

impl Found {
    /// A word can be both a key and a kind. Where there is such a key, the key is meant.
    fn prefer_keys(&mut self) -> bool {
        let keys = &self.selector.keys;
        let are_keys = !keys.is_empty() && keys.iter().all(|key| self.keys.contains_key(key));
        if are_keys {
            self.selector.objects.clear();
            self.keys.retain(|key, _| self.selector.fits(key));
        }
        are_keys
    }

    /// The custom kinds of that state: `widgets.example.com`.
    #[must_use]
    pub fn custom_kinds(&self) -> Vec<String> {
        let all = self.keys.keys().chain(self.containers.keys());
        let all = all.filter_map(|key| ObjectKey::parse(key)).filter(ObjectKey::is_definition);
        all.map(|definition| definition.name.to_owned()).collect()
    }
}

/// Reads the keys that a selector means.
///
/// # Errors
/// [`Error`]. Damaged pages are none: [`Found::unread`] names them.
pub async fn read(source: KeySource, selector: Selector, values: Values) -> Result<Found, Error> {
    spawn_blocking(move || {
        let most = MOST_REPORTED;
        let search = Search { values, most, omits_value: &|_| false, passes_over: &|_| false };
        let rows = source.rows()?;
        let image = source.image.filter(|_| source.changes.is_none());
        let by_index = |image: SealedImage| {
            image.without_prefetch(|| search.by_index(&image, &rows, &selector))
        };
        let found = image.and_then(by_index);
        found.map_or_else(|| search.run(&rows, selector), Ok)
    })
    .await?
}

/// How keys are searched.
pub(crate) struct Search<'a> {
    pub(crate) values: Values,
    /// Bytes that may be held.
    pub(crate) most: usize,
    /// Versions of which only the key is needed.
    pub(crate) omits_value: &'a (dyn Fn(&KeyValue<'_>) -> bool + Sync),
    /// Versions that leave the one before them in its place.
    pub(crate) passes_over: &'a (dyn Fn(&KeyValue<'_>) -> bool + Sync),
}

impl Search<'_> {
    /// One pass over the rows; one more for custom kinds, and one for near keys.
    pub(crate) fn run(&self, rows: &Rows<Medium>, mut selector: Selector) -> Result<Found, Error> {
        let mut found = self.pass(rows, &selector)?;
        if found.prefer_keys() {
            return Ok(found);
        }
        let all = found.keys.values().chain(found.containers.values());
        selector.resolve(&all.filter_map(|one| one.defines.as_deref()).collect::<Vec<_>>())?;
        if selector != found.selector {
            drop(found);
            found = self.pass(rows, &selector)?;
        }
        if found.keys.is_empty() {
            found.nearest = nearest(rows, &selector)?;
        }
        Ok(found)
    }

    /// Reads only the pages that lead to keys which are named one by one. `None` where one is not
    /// found so, whatever the reason: a pass over all rows then says it.
    fn by_index(
        &self,
        image: &SealedImage,
        rows: &Rows<Medium>,
        selector: &Selector,
    ) -> Option<Found> {
        let is_object = selector.is_single() && !selector.needs_definitions();
        if selector.prefix || selector.keys.is_empty() && !is_object {
            return None;
        }
        let mut search = IndexSearch::new(selector);
        image.read_index(&mut |entries| search.push(entries))?;
        let mut found = Found { selector: selector.clone(), ..Found::default() };
        for (key, mut candidates) in search.candidates {
            let version = loop {
                let at = candidates.pop_last()?;
                // It may be of a free page, or of another key with the same hash.
                let Some(message) = rows.message(at).ok()? else { continue };
                let row = KeyValue::parse(&message)?;
                if row.key == key {
                    break self.version(selector, true, at, &row)?;
                }
            };
            if version.weight(&key) > self.most / 16 {
                return None;
            }
            if !version.at.tombstone {
                found.keys.insert(key, version);
            }
        }
        (found.prefer_keys() || is_object && !found.keys.is_empty()).then_some(found)
    }

    fn pass(&self, rows: &Rows<Medium>, selector: &Selector) -> Result<Found, Error> {
        let mut found = Found { selector: selector.clone(), ..Found::default() };
        let choose = |at, row: &KeyValue<'_>| {
            let is_wanted = selector.fits(row.key);
            let version = self.version(selector, is_wanted, at, row)?;
            let weight = version.weight(row.key);
            Some(((is_wanted, row.key.to_vec(), version), weight))
        };
        let mut held = 0;
        found.unread = rows.select(&choose, &mut |(is_wanted, key, version)| {
            let all = if is_wanted { &mut found.keys } else { &mut found.containers };
            if held > self.most || version.is_passed_over && all.contains_key(&key) {
                return;
            }
            held -= all.remove(&key).map_or(0, |before| before.weight(&key));
            if !version.at.tombstone {
                held += version.weight(&key);
                all.insert(key, version);
            }
        })?;
        if held > self.most { Err(Error::TooMuch { most: self.most }) } else { Ok(found) }
    }

    fn version(
        &self,
        selector: &Selector,
        is_wanted: bool,
        at: RowKey,
        row: &KeyValue<'_>,
    ) -> Option<Version> {
        let object = ObjectKey::parse(row.key);
        let is_definition = object.is_some_and(|one| one.is_definition());
        if !is_wanted && !is_definition && !object.is_some_and(|one| one.is_namespace()) {
            return None;
        }
        let has_value = self.values == Values::All
            || selector.is_single()
            || selector.keys.iter().any(|key| key == row.key);
        let explains = is_definition && selector.needs_definitions();
        let is_omitted = is_wanted && (self.omits_value)(row);
        Some(Version {
            at,
            is_omitted,
            value: if is_wanted && has_value && !is_omitted {
                row.value.to_vec()
            } else {
                Vec::new()
            },
            lease: row.lease,
            number: row.version,
            size: row.value.len() as u64,
            is_passed_over: !at.tombstone && (self.passes_over)(row),
            defines: explains.then(|| ObjectKind::defined_by(row.value)).flatten().map(Box::new),
        })
    }
}

/// The live keys that share most pairs of letters with what was asked for (Dice's coefficient):
/// cheap enough for millions of keys, and indifferent to which part was mistyped.
fn nearest(rows: &Rows<Medium>, selector: &Selector) -> Result<Vec<String>, Error> {
    /// Nobody types a longer key.
    const LONGEST: usize = 512;
    /// More than are named, since later rows delete some.
    const KEPT: usize = 1000;
    fn pairs(text: &str) -> Vec<(u8, u8)> {
        let mut pairs: Vec<_> = text.bytes().zip(text.bytes().skip(1)).collect();
        pairs.sort_unstable();
        pairs.dedup();
        pairs
    }
    let wanted = pairs(&selector.example());
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        let name = (row.key.len() <= LONGEST).then(|| selector.name_of(row.key))?;
        let own = pairs(&name);
        let shared = own.iter().filter(|pair| wanted.binary_search(pair).is_ok()).count();
        let percent = 200 * shared / (own.len() + wanted.len()).max(1);
        let weight = name.len();
        (percent >= 30).then_some(((at.tombstone, (Reverse(percent), name)), weight))
    };
    let mut best = BTreeSet::new();
    rows.select(&choose, &mut |(is_deleted, key)| {
        if is_deleted {
            best.remove(&key);
        } else if best.insert(key) && best.len() > KEPT {
            best.pop_last();
        }
    })?;
    Ok(best.into_iter().take(NEAREST).map(|(_, name)| name).collect())
}

// A state of a cluster whose keys are read where they are: a file, a snapshot, or a moment.

/// Each thread holds a frame of the image, packed and plain.
const MOST_WORKERS: usize = 4;

/// A state that is ready to be read.
pub struct KeySource {
    /// Gives a reader, whose caches end with it.
    open: Box<dyn Fn() -> Medium + Send>,
    changes: Option<Changes>,
    /// For its index.
    image: Option<SealedImage>,
}

/// A file or an image.
pub(crate) struct Medium(Arc<dyn ReadAt + Send>);

impl ReadAt for Medium {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

impl KeySource {
    /// A plain snapshot file or database.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn file(path: &Path) -> Result<Self, Error> {
        let file = Arc::new(LocalFile::open(path)?);
        Ok(Self { open: Box::new(move || Medium(file.clone())), changes: None, image: None })
    }

    /// A snapshot of the finder's cluster.
    ///
    /// # Errors
    /// When its image does not open with these keys.
    pub async fn snapshot(finder: &Finder<'_>, id: &SnapshotId) -> Result<Self, Error> {
        let manifest = finder.repository.manifest(finder.cluster, id).await?.manifest;
        let image = finder.repository.open_image(&manifest.image, finder.identities).await?;
        Ok(Self {
            image: Some(image.clone()),
            open: Box::new(move || Medium(Arc::new(image.random()))),
            changes: None,
        })
    }

    /// A moment of the archive. No database is written for it, and so no HashKV is compared.
    ///
    /// # Errors
    /// As [`KeySource::snapshot`].
    pub async fn moment(finder: &Finder<'_>, moment: &FoundMoment) -> Result<Self, Error> {
        let segments = Mutex::new(finder.changes_to(moment));
        let source = Arc::new(move |up_to, take: &mut TakeRow<'_>| {
            segments.lock().unwrap_or_else(PoisonError::into_inner).rows(up_to, take)
        });
        let changes = Changes { source, after: moment.base.revision(), up_to: moment.revision };
        Ok(Self { changes: Some(changes), ..Self::snapshot(finder, &moment.base).await? })
    }

    /// What happens to the keys of `newest` when a selection of this state is restored.
    ///
    /// # Errors
    /// When one of the two is damaged or cannot be read.
    pub async fn compare(
        self,
        newest: Self,
        selection: Selection,
    ) -> Result<Vec<KindChanges>, Error> {
        let keeps = move |key: &[u8]| {
            let any = |all: &[String]| all.iter().any(|one| key.starts_with(one.as_bytes()));
            let Selection { only_prefixes: only, exclude_prefixes: excluded, .. } = &selection;
            (only.is_empty() || any(only)) && !any(excluded)
        };
        spawn_blocking(move || Ok(compare(&|| self.rows(), &|| newest.rows(), &keeps)?)).await?
    }

    /// Blocks.
    pub(crate) fn rows(&self) -> etcdr_restore_engine::Result<Rows<Medium>> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Rows::open((self.open)(), self.changes.clone(), cores.min(MOST_WORKERS))
    }
}

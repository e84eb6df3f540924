//! Computes the expected contents of the restored cluster without running etcd.
//!
//! Leases, users and roles are read from the snapshot data. Keys are counted in the restored files
//! before etcd opens them.

use std::path::Path;
use std::sync::Arc;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::check::{Records, records};
use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{Result, scan, semantic};
use etcdr_schemas::manifest::HashKv;
use etcdr_schemas::report::inspect::{Form, Prefixes};
use etcdr_schemas::report::{Contents, OfflineHash};
use etcdr_schemas::{NoProgress, Progress, ReadAt, workers};

/// The maximum number of prefixes whose key counts are compared.
const MAX_COMPARED_PREFIXES: usize = 20;
/// The number of path segments in a prefix, as in `/registry/pods/`.
const PREFIX_DEPTH: u32 = 2;
/// The limit that makes the scan report every prefix that it counts separately.
const ALL_PREFIXES_LIMIT: usize = usize::MAX;

/// The numbers of live keys in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyCounts {
    pub(super) total: u64,
    /// The number of live keys under each of the prefixes with the most revisions.
    pub(super) by_prefix: Vec<(String, u64)>,
}

/// Reads the leases, users and roles from snapshot data.
pub(super) fn read_leases_and_auth(image: impl ReadAt) -> Result<Records> {
    records(&Db::open(image)?)
}

/// Computes the HashKV of a restored database at the revisions recorded in `saved`.
pub(super) fn compute_hash_kv(db: &Path, saved: &HashKv) -> Result<OfflineHash> {
    let db = Db::open(LocalFile::open(db)?)?.with_scratch_dir(db.parent());
    scan::hash_kv_before_bump(&db, saved.revision, saved.compact_revision, workers::for_pages())
}

/// Opens the records of a restored database.
pub(super) fn open_records(db: &Path) -> Result<scan::Rows<LocalFile>> {
    scan::Rows::open(LocalFile::open(db)?, None, workers::for_pages())
}

/// Counts the live keys by prefix. The result has no prefixes if the scan could only estimate the
/// counts.
pub(super) fn count_keys(db: &Path, total: u64, progress: &Arc<dyn Progress>) -> Result<KeyCounts> {
    let options = Options { meta: None, prefix_depth: PREFIX_DEPTH, top: ALL_PREFIXES_LIMIT };
    let subject = db.display().to_string();
    let form = Form::RawDatabase;
    let file = LocalFile::open(db)?;
    let report = inspect::database(subject, form, file, |_| false, options, progress.as_ref())?;

    let is_estimated = report.keys.is_none_or(|keys| keys.estimated);
    let by_prefix =
        report.prefixes.filter(|_| !is_estimated).map(|prefixes| key_counts_per_prefix(&prefixes));
    Ok(KeyCounts { total, by_prefix: by_prefix.unwrap_or_default() })
}

/// Returns the number of keys that a range request finds under each prefix, which includes the keys
/// of longer prefixes.
fn key_counts_per_prefix(prefixes: &Prefixes) -> Vec<(String, u64)> {
    if prefixes.others.is_some() {
        return Vec::new();
    }

    // A backslash indicates an escaped prefix, which differs from the real key bytes.
    let usable = prefixes.by_count.iter().filter(|entry| {
        entry.prefix.ends_with('/') && !entry.prefix.contains('\\') && entry.live_keys > 0
    });
    let count_under = |prefix: &str| {
        let nested = prefixes.by_count.iter().filter(|entry| entry.prefix.starts_with(prefix));
        nested.map(|entry| entry.live_keys).sum()
    };
    usable
        .take(MAX_COMPARED_PREFIXES)
        .map(|entry| (entry.prefix.clone(), count_under(&entry.prefix)))
        .collect()
}

/// Counts the Kubernetes values that cannot be decoded. Returns `None` if the database has no
/// Kubernetes objects.
pub(super) fn count_undecodable_values(db: &Path) -> Result<Option<u64>> {
    let file = LocalFile::open(db)?;
    let examined =
        semantic::examine_with(&file, None, workers::for_pages().into(), db.parent(), &NoProgress)?;

    let contents = examined.semantic.and_then(|semantic| semantic.contents);
    let count_unknown = |contents: &Contents| {
        let unknown = contents.encodings.iter().find(|encoding| encoding.name == "unknown");
        unknown.map_or(0, |encoding| encoding.keys)
    };
    Ok(contents.filter(|contents| contents.kubernetes).as_ref().map(count_unknown))
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::report::inspect::PrefixFacts;

    use super::*;

    #[test]
    fn prefix_count_includes_nested_prefixes() {
        let facts = |prefix: &str, live_keys| PrefixFacts {
            prefix: prefix.to_owned(),
            live_keys,
            ..PrefixFacts::default()
        };
        let entries = [
            facts("/registry/pods/", 5),
            facts("/registry/", 2),
            facts("", 9),
            facts("/x\\x00/", 3),
            facts("/gone/", 0),
        ];
        let prefixes = Prefixes { by_count: entries.to_vec(), ..Prefixes::default() };
        let expected = [("/registry/pods/".to_owned(), 5), ("/registry/".to_owned(), 7)];
        assert_eq!(key_counts_per_prefix(&prefixes), expected);
        let others = Some(facts("", 1));
        assert_eq!(key_counts_per_prefix(&Prefixes { others, ..prefixes }), []);
    }
}

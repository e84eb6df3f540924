//! Verifies a database at the `semantic` level, which checks that its records are consistent.
//!
//! The records of the `key` bucket are checked while the structural check reads their pages, so the
//! two levels share one read of the database. Each record is first checked in isolation, on the
//! thread that reads it. The history of each key is then checked in revision order, from a short
//! summary of each record. Data that does not fit in memory is spilled to a scratch file. Without a
//! scratch file, the records are read in several passes, each covering a subset of the keys.

use std::cmp::Reverse;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::plural;
use etcdr_schemas::report::{
    Breakdown, Contents, Counted, DanglingLease, EncryptionKey, Finding, LeaseSummary, OfflineHash,
    Tally,
};
use etcdr_schemas::stream::RowSum;
use etcdr_schemas::{NoProgress, Progress, ReadAt};

use super::error_to_finding;
use super::file::{self, Content};
use super::structure::{Outline, Structure, check_with_visitor, structure};
use crate::format::bolt::page_reader::walk_leaves;
use crate::format::bolt::{Bucket, Db, Root, ScanBudget};
use crate::format::facts::{ImageFacts, facts_and_key_bucket};
use crate::kubernetes::merge_spurious_key_names;
use crate::scan::fingerprint::NameInterner;
use crate::scan::key_hash::KeyHasher;
use crate::scan::keys::{KeyTracker, MarkLimits};
use crate::scan::rows::ScanExtent;
use crate::stream::ExpectedChecksum;
use crate::{Error, Result};
use history::{HistoryCheck, HistoryTally, OrderCheck, TallyById};
use row::{CheckedLeaf, NameTables, RowChecker, RowFindings, encoding_label};
use small_buckets::{MetaChecker, SmallBuckets};
use summaries::{LeafSummaries, Summarizer, SummaryVisitor};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{Examined, KEY_TABLE, content_and_rows};

mod history;
pub mod kinds;
mod row;
mod small_buckets;
mod summaries;

/// The maximum size of the key table in bytes, which is enough for 3.6 million keys in one pass.
pub const MAX_KEY_TABLE_BYTES: usize = 148 << 20;

/// The result of verifying a database at the `semantic` level.
#[derive(Debug, Clone)]
pub struct Semantic {
    /// Statistics about the contents of the database, or `None` if an invalid record stopped the
    /// scan.
    pub contents: Option<Contents>,
    /// The problems found.
    pub findings: Vec<Finding>,
    /// The checksum of the records up to the HashKV revision, including superseded records.
    pub sum: RowSum,
}

/// The results of the `structure` and `semantic` verification levels.
#[derive(Debug, Clone)]
pub struct DatabaseVerdict {
    /// The result of the `structure` level.
    pub structure: Structure,
    /// The result of the `semantic` level, or `None` if the structure is corrupt.
    pub semantic: Option<Semantic>,
}

/// Verifies a database at the `structure` and `semantic` levels in one scan. If a snapshot manifest
/// is given, its values are compared with the database.
///
/// # Errors
/// Returns [`Error::Read`] if the database cannot be read. Corruption is reported as a finding.
pub fn examine<R: ReadAt>(
    image: R,
    manifest: Option<&Manifest>,
    budget: impl Into<ScanBudget>,
    progress: &dyn Progress,
) -> Result<DatabaseVerdict> {
    examine_with(&image, manifest, budget.into(), None, progress)
}

/// Like [`examine`], but with a directory for scratch files (see [`Db::with_scratch_dir`]).
///
/// This function is not generic, so that it is compiled with this crate's optimization settings
/// rather than the caller's.
///
/// # Errors
/// See [`examine`].
pub fn examine_with(
    image: &dyn ReadAt,
    manifest: Option<&Manifest>,
    budget: ScanBudget,
    scratch_dir: Option<&Path>,
    progress: &dyn Progress,
) -> Result<DatabaseVerdict> {
    let db = match Db::open(image) {
        Ok(db) => db.with_scratch_dir(scratch_dir),
        Err(_) => return Ok(without_semantic(structure(image, progress)?)),
    };
    // If the metadata cannot be read, the structural check reports the cause.
    let Ok(metadata) = DatabaseMetadata::read(&db) else {
        return Ok(without_semantic(structure(image, progress)?));
    };

    let meta_checker = MetaChecker { facts: &metadata.facts, manifest };
    SemanticCheck::new(&db, &metadata, &meta_checker, budget).run(&db, None, progress)
}

/// Verifies snapshot data at the `content`, `structure` and `semantic` levels in one pass over
/// `chunks`.
///
/// `image` must contain the same bytes as `chunks`. It is used only to read etcd's metadata, the
/// leaves that have a finding, and the leaves with records that a compaction has superseded. If the
/// second result is `None`, call [`examine`] to find the cause.
///
/// # Errors
/// Returns [`Error::Source`] if `chunks` yields an error.
pub fn examine_stream(
    chunks: &mut dyn Iterator<Item = io::Result<Bytes>>,
    expected: Option<ExpectedChecksum>,
    image: &dyn ReadAt,
    manifest: Option<&Manifest>,
    budget: ScanBudget,
    scratch_dir: Option<&Path>,
    progress: &dyn Progress,
) -> Result<(Content, Option<DatabaseVerdict>)> {
    let opened = Db::open(image)
        .and_then(|db| Ok((DatabaseMetadata::read(&db)?, db.with_scratch_dir(scratch_dir))));
    let Ok((
        metadata @ DatabaseMetadata { key_bucket: Bucket { root: Root::Page(_), .. }, .. },
        db,
    )) = opened
    else {
        return Ok((file::content(chunks, expected, progress)?, None));
    };

    let meta_checker = MetaChecker { facts: &metadata.facts, manifest };
    let budget = ScanBudget { answers: Outline::RESULT_BUDGET_BYTES, ..budget };
    let check = SemanticCheck::new(&db, &metadata, &meta_checker, budget);
    let mut summarizer = Summarizer::new(check.row_checker(true), budget.table / 2, scratch_dir);
    let content = file::check_chunks(chunks, expected, &mut summarizer, progress)?;

    let examined = summarizer.finish().and_then(|(outline, summaries)| {
        let examined = check.run(&outline, Some(&summaries), &NoProgress).ok()?;
        // Stale records on free pages may have filled the table of missing lease IDs, so a result
        // with dangling leases is not reliable.
        let dangling_keys = examined.semantic.as_ref()?.contents.as_ref()?.leases.dangling_keys;
        (examined.structure.findings.is_empty() && dangling_keys == 0).then_some(examined)
    });
    Ok((content, examined))
}

const fn without_semantic(structure: Structure) -> DatabaseVerdict {
    DatabaseVerdict { structure, semantic: None }
}

/// The small parts of a database, which are read before the records of the `key` bucket.
struct DatabaseMetadata {
    facts: ImageFacts,
    key_bucket: Bucket,
    buckets: Vec<Bucket>,
    small_buckets: SmallBuckets,
}

impl DatabaseMetadata {
    fn read<R: ReadAt>(db: &Db<R>) -> Result<Self> {
        let (facts, key_bucket) = facts_and_key_bucket(db)?;
        let buckets = db.buckets()?;
        let small_buckets = small_buckets::read(db, &buckets)?;
        Ok(Self { facts, key_bucket, buckets, small_buckets })
    }
}

/// A semantic check of all records, which takes as many passes as the number of keys requires.
struct SemanticCheck<'a, R> {
    db: &'a Db<R>,
    metadata: &'a DatabaseMetadata,
    meta_checker: &'a MetaChecker<'a>,
    budget: ScanBudget,
    extent: ScanExtent,
    names: NameTables,
    /// The HashKV value from the snapshot manifest, if it can be compared with this database.
    expected_hash: Option<OfflineHash>,
    findings: Vec<Finding>,
}

impl<'a, R: ReadAt> SemanticCheck<'a, R> {
    fn new(
        db: &'a Db<R>,
        metadata: &'a DatabaseMetadata,
        meta_checker: &'a MetaChecker<'a>,
        budget: ScanBudget,
    ) -> Self {
        let mut findings = Vec::new();
        let expected_hash = match meta_checker.expected_hash() {
            Some(Ok(hash)) => Some(hash),
            Some(Err(finding)) => {
                findings.push(finding);
                None
            }
            None => None,
        };

        let revision = expected_hash.map_or(metadata.facts.revision, |hash| hash.revision);
        let extent = ScanExtent {
            revision,
            compact_revision: meta_checker.compact_revision(),
            reads_later_rows: true,
        };
        let names = NameTables::default();
        Self { db, metadata, meta_checker, budget, extent, names, expected_hash, findings }
    }

    /// Runs the check. `tree_db` is the database itself, or its outline if `summaries` is given.
    fn run(
        mut self,
        tree_db: &Db<impl ReadAt>,
        summaries: Option<&LeafSummaries>,
        progress: &dyn Progress,
    ) -> Result<DatabaseVerdict> {
        let compact_revision = self.meta_checker.compact_revision();
        let finished_compact_revision = self.meta_checker.finished_compact_revision();
        let marks =
            MarkLimits { newest_as_of: self.extent.revision.0, mark_up_to: compact_revision };
        let analyzer = HistoryCheck { compact_revision, finished_compact_revision };
        let keys = KeyTracker::new(analyzer, marks, self.budget.table, self.db.scratch_dir());
        let mut scan = ScanState {
            hasher: KeyHasher::new(keys, self.extent, self.budget.workers),
            order: OrderCheck::new(compact_revision),
            row_findings: RowFindings::default(),
            row_error: None,
            is_first_pass: true,
        };

        // The first pass is combined with the structural check.
        let visitor = SummaryVisitor { checker: self.row_checker(true), db: self.db, summaries };
        let consume_leaves = &mut |leaves| scan.add_leaves(leaves);
        let findings =
            check_with_visitor(tree_db, self.budget, progress, &visitor, consume_leaves)?;
        let structure = Structure::from_findings(self.db, findings)?;
        if structure.is_damaged() {
            return Ok(without_semantic(structure));
        }

        // Further passes handle the keys that did not fit in the table.
        scan.is_first_pass = false;
        let page_size = u64::from(self.db.page_size());
        while scan.row_error.is_none() && scan.hasher.end_pass()? {
            let visitor =
                SummaryVisitor { checker: self.row_checker(false), db: self.db, summaries };
            let consume_leaves = &mut |leaves: Vec<(u64, CheckedLeaf)>| {
                let offset = leaves.first().map_or(0, |(page, _)| page * page_size);
                progress.go_on().map_err(|source| Error::Read { offset, source })?;
                scan.add_leaves(leaves)
            };
            walk_leaves(tree_db, &self.metadata.key_bucket, self.budget, &visitor, consume_leaves)?;
        }

        self.findings.extend(self.meta_checker.check(self.db, &self.metadata.buckets)?);
        self.findings.extend(self.metadata.small_buckets.findings.iter().cloned());
        let sum = scan.hasher.total_sum().into();
        let contents = match scan.row_error.take() {
            Some(error) => {
                let finding = match small_buckets::row_error_to_finding(&error) {
                    Some(finding) => finding,
                    None => error_to_finding(error)?,
                };
                self.findings.push(finding);
                None
            }
            None => Some(self.finish_scan(scan)?),
        };

        let semantic = Semantic { contents, findings: self.findings, sum };
        Ok(DatabaseVerdict { structure, semantic: Some(semantic) })
    }

    fn row_checker(&self, is_first_pass: bool) -> RowChecker<'_> {
        let lease_ids = self.metadata.small_buckets.lease_ids.as_deref();
        RowChecker { extent: self.extent, names: &self.names, lease_ids, is_first_pass }
    }

    /// Compares HashKV with the expected value, adds the findings for individual records, and
    /// returns the statistics.
    fn finish_scan(&mut self, scan: ScanState) -> Result<Contents> {
        let hash = OfflineHash {
            revision: self.extent.revision,
            compact_revision: self.extent.compact_revision,
            hash: scan.hasher.compute_hash(self.db, &self.metadata.key_bucket)?,
        };
        let row_count = scan.hasher.row_count();
        let mut tally = scan.hasher.into_tally();
        tally.row_findings.merge(scan.row_findings);

        let mut contents = build_contents(
            &mut tally,
            std::mem::take(&mut self.names),
            &self.metadata.small_buckets,
            &mut self.findings,
        );
        contents.rows = row_count;
        contents.hash_kv = Some(hash);
        contents.hash_kv_matches = self.expected_hash.map(|expected| expected == hash);

        if let Some(expected) = self.expected_hash.filter(|expected| *expected != hash) {
            let message = format!(
                "HashKV at revision {} is {}, but the live members reported {}",
                hash.revision, hash.hash, expected.hash
            );
            self.findings.push(kinds::HASH_DIFFERS.at("bucket key", message));
        }
        tally.row_findings.append_to(self.db, &self.metadata.key_bucket, &mut self.findings);
        Ok(contents)
    }
}

/// The state of a scan of the `key` bucket, which receives the leaves in revision order.
struct ScanState {
    hasher: KeyHasher<HistoryCheck>,
    order: OrderCheck,
    row_findings: RowFindings,
    /// The error that stopped the scan, such as an unreadable or out-of-order record.
    row_error: Option<Error>,
    is_first_pass: bool,
}

impl ScanState {
    /// Adds the next leaves. Returns `Break` once an invalid record has stopped the scan.
    fn add_leaves(&mut self, leaves: Vec<(u64, CheckedLeaf)>) -> Result<ControlFlow<()>> {
        if self.row_error.is_some() {
            return Ok(ControlFlow::Break(()));
        }

        let mut leaf_summaries = Vec::with_capacity(leaves.len());
        for (page, mut leaf) in leaves {
            if let Some(error) = leaf.summary.error.take() {
                self.row_error = Some(error);
                return Ok(ControlFlow::Break(()));
            }
            if self.is_first_pass {
                self.row_findings.merge(leaf.row_findings);
                for row in &leaf.summary.rows {
                    self.order.check_row(row, &mut self.row_findings);
                }
            }
            leaf_summaries.push((page, leaf.summary));
        }

        match self.hasher.add_leaves(&leaf_summaries) {
            Err(error @ Error::Row { .. }) => {
                self.row_error = Some(error);
                Ok(ControlFlow::Break(()))
            }
            other => other.map(|()| ControlFlow::Continue(())),
        }
    }
}

// Conversion of the counts into the report format.

/// The maximum number of entries in each list of the report.
const MAX_LISTED_ENTRIES: usize = 200;

/// Builds the statistics by resolving interned IDs to names. For Kubernetes data, also adds a
/// finding for each encryption key that a restored cluster needs.
fn build_contents(
    tally: &mut HistoryTally,
    names: NameTables,
    small_buckets: &SmallBuckets,
    findings: &mut Vec<Finding>,
) -> Contents {
    let encodings = std::mem::take(&mut tally.encodings);
    let first_encrypted = usize::from(encoding_label::FIRST_ENCRYPTED);
    let encrypted = TallyById {
        by_id: encodings.by_id.get(first_encrypted..).unwrap_or_default().to_vec(),
        other: encodings.other,
    };

    let kubernetes = is_kubernetes(&encodings);
    let encryption_keys = list_encryption_keys(&encrypted, &into_strings(names.encryption_keys));
    if kubernetes {
        findings.extend(encryption_keys.iter().map(|key| {
            let message = format!("this key encrypts {}", plural::counted(key.values, "value"));
            kinds::KUBERNETES_SEALED.at(format!("k8s:enc:{}:{}", key.provider, key.key), message)
        }));
    } else {
        // Another application may use keys that look like Kubernetes keys for other kinds of
        // values.
        tally.row_findings.remove_kind(kinds::KUBERNETES_VALUE);
    }

    let class_names = into_strings(names.classes);
    let (resources, prefixes) = split_classes(std::mem::take(&mut tally.classes), &class_names);
    let namespaces = named_counts(&tally.namespaces, &into_strings(names.namespaces));

    Contents {
        live: tally.live,
        kubernetes,
        resources,
        namespaces: build_breakdown(namespaces, tally.namespaces.other),
        prefixes,
        encodings: list_encodings(&encodings, &encrypted),
        encryption_keys,
        leases: summarize_leases(tally, &into_strings(names.missing_leases), small_buckets),
        auth: small_buckets.auth,
        ..Contents::default()
    }
}

/// Returns the interned names in ID order. All of them were interned from valid UTF-8.
fn into_strings(interner: NameInterner) -> Vec<String> {
    let to_string = |name: Box<[u8]>| String::from_utf8_lossy(&name).into_owned();
    interner.into_names().into_iter().map(to_string).collect()
}

fn tally_for_label(encodings: &TallyById, label: u16) -> Tally {
    encodings.by_id.get(usize::from(label)).copied().unwrap_or_default()
}

fn sum_tallies(tallies: &TallyById) -> Tally {
    let mut total = tallies.other;
    tallies.by_id.iter().for_each(|tally| total.add(*tally));
    total
}

/// Returns `true` if at least half of the values under Kubernetes keys have a Kubernetes encoding.
fn is_kubernetes(encodings: &TallyById) -> bool {
    let unknown = tally_for_label(encodings, encoding_label::UNKNOWN).keys;
    let non_kubernetes = tally_for_label(encodings, encoding_label::NONE).keys;
    let candidates = sum_tallies(encodings).keys.saturating_sub(non_kubernetes);
    candidates > 0 && unknown <= candidates / 2
}

/// Returns the counts for each value encoding that is in use.
fn list_encodings(encodings: &TallyById, encrypted: &TallyById) -> Vec<Counted> {
    let tallies = [
        ("protobuf", tally_for_label(encodings, encoding_label::PROTOBUF)),
        ("json", tally_for_label(encodings, encoding_label::JSON)),
        ("cbor", tally_for_label(encodings, encoding_label::CBOR)),
        ("encrypted", sum_tallies(encrypted)),
        ("unknown", tally_for_label(encodings, encoding_label::UNKNOWN)),
    ];
    let present = tallies.into_iter().filter(|(_, tally)| tally.keys > 0);
    present.map(|(name, tally)| named_count(name.to_owned(), tally)).collect()
}

/// Returns the encryption-at-rest keys in use, with the number of values that each one encrypts.
fn list_encryption_keys(encrypted: &TallyById, names: &[String]) -> Vec<EncryptionKey> {
    let mut keys: Vec<_> = named_counts(encrypted, names)
        .into_iter()
        .filter_map(|count| {
            let (provider, key) = count.name.split_once(' ')?;
            Some(EncryptionKey {
                provider: provider.to_owned(),
                key: key.to_owned(),
                values: count.keys,
            })
        })
        .collect();
    keys = merge_spurious_key_names(keys);

    if encrypted.other.keys > 0 {
        keys.push(EncryptionKey {
            provider: "more".to_owned(),
            key: "than are listed".to_owned(),
            values: encrypted.other.keys,
        });
    }
    keys
}

/// Splits the counts by class into Kubernetes resources and the prefixes of other keys.
fn split_classes(mut classes: TallyById, names: &[String]) -> (Breakdown, Breakdown) {
    let other = std::mem::take(&mut classes.other);
    let mut resources = Vec::new();
    let mut prefixes = Vec::new();

    for class in named_counts(&classes, names) {
        match class.name.strip_prefix(' ') {
            Some(prefix) => prefixes.push(Counted { name: prefix.to_owned(), ..class }),
            None => resources.push(class),
        }
    }
    (build_breakdown(resources, Tally::default()), build_breakdown(prefixes, other))
}

fn named_count(name: String, Tally { keys, bytes }: Tally) -> Counted {
    Counted { name, keys, bytes }
}

/// Returns the names that have live keys with their counts, in descending order of key count.
fn named_counts(tallies: &TallyById, names: &[String]) -> Vec<Counted> {
    let live = names.iter().zip(&tallies.by_id).filter(|(_, tally)| tally.keys > 0);
    let mut counts: Vec<_> = live.map(|(name, tally)| named_count(name.clone(), *tally)).collect();
    counts.sort_by(|a, b| (Reverse(a.keys), &a.name).cmp(&(Reverse(b.keys), &b.name)));
    counts
}

/// Keeps the first [`MAX_LISTED_ENTRIES`] entries of `named`, and adds the rest to `other`.
fn build_breakdown(mut named: Vec<Counted>, mut other: Tally) -> Breakdown {
    for Counted { keys, bytes, .. } in named.iter().skip(MAX_LISTED_ENTRIES) {
        other.add(Tally { keys: *keys, bytes: *bytes });
    }
    named.truncate(MAX_LISTED_ENTRIES);
    Breakdown { named, other }
}

fn summarize_leases(
    tally: &HistoryTally,
    missing_ids: &[String],
    small_buckets: &SmallBuckets,
) -> LeaseSummary {
    let mut dangling = named_counts(&tally.missing_leases, missing_ids);
    dangling.truncate(MAX_LISTED_ENTRIES);
    let dangling =
        dangling.into_iter().map(|Counted { name, keys, .. }| DanglingLease { id: name, keys });

    LeaseSummary {
        count: small_buckets.lease_count,
        attached_keys: tally.leased_keys,
        dangling: dangling.collect(),
        dangling_keys: sum_tallies(&tally.missing_leases).keys,
    }
}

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
use etcdr_schemas::report::{
    Breakdown, Contents, Counted, DanglingLease, EncryptionKey, Finding, LeaseSummary, OfflineHash,
    Tally,
};
use etcdr_schemas::stream::RowSum;
use etcdr_schemas::{NoProgress, Progress, ReadAt, plural};
use history::{KeyHistoryCheck, KeyHistoryTally, KeyTallyByNameId, RevisionGapCheck};
use row::{
    CheckedLeaf, KeyRecordChecker, KeyRecordFacts, RecordFindings, StatsNameCaches,
    StatsNameTables, encoding_label,
};
use small_buckets::{MetaBucketChecker, SmallBucketSummary};
use summaries::LeafCheckVisitor;

use super::error_to_finding;
use super::file::{self, Content};
use super::structure::{
    Outline, Structure, check_with_visitor, is_damage_beyond_freelist, structure,
};
use super::summaries::{LeafSummaries, LeafSummarySink, Summarize};
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page_reader::{LeafVisitor as _, walk_leaves};
use crate::format::bolt::{Bucket, Db, Root, ScanBudget};
use crate::format::facts::{ImageFacts, read_facts_and_key_bucket};
use crate::kubernetes::merge_misparsed_key_names;
use crate::scan::fingerprint::NameInterner;
use crate::scan::key_hash::MultiPassHashKv;
use crate::scan::keys::{LastRecordTracker, LiveRecordLimits};
use crate::scan::rows::ScanRevisionBounds;
use crate::stream::ExpectedChecksum;
use crate::{Error, Result, findings};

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
    /// Statistics about the contents of the database, or `None` if a record is unreadable.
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
    /// The result of the `semantic` level, or `None` if a page tree is corrupt.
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
        Err(_) => return Ok(structure_only_verdict(structure(image, 1, progress)?)),
    };
    // If the metadata cannot be read, the structural check reports the cause.
    let Ok(metadata) = DatabaseMetadata::read(&db) else {
        return Ok(structure_only_verdict(structure(image, 1, progress)?));
    };

    let meta_checker = MetaBucketChecker { facts: &metadata.facts, manifest };
    SemanticCheck::new(&db, &metadata, &meta_checker, budget).run(&db, None, progress)
}

/// Verifies snapshot data at the `content`, `structure` and `semantic` levels in one pass over
/// `chunks`.
///
/// `image` must contain the same bytes as `chunks`. It is used only to read etcd's metadata and the
/// leaves that have a finding. If the second result is `None`, call [`examine`] to find the cause.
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

    let meta_checker = MetaBucketChecker { facts: &metadata.facts, manifest };
    let budget = ScanBudget { answers: Outline::RESULT_BUDGET_BYTES, ..budget };
    let check = SemanticCheck::new(&db, &metadata, &meta_checker, budget);
    let new_summarizer = |_| -> Box<Summarize<'_, KeyRecordFacts>> {
        let checker = check.record_checker(true);
        let mut cache = StatsNameCaches::default();
        Box::new(move |page, node| {
            let (leaf, _) = checker.visit_leaf(&mut cache, page, node);
            leaf.record_findings.is_empty().then_some(leaf.summary)
        })
    };
    let summarizers = (0..budget.workers.max(1)).map(new_summarizer);
    let mut summarizer = LeafSummarySink::new(summarizers, budget.table / 2, scratch_dir);
    let content = file::check_content_chunks(chunks, expected, &mut summarizer, progress)?;

    let examined = summarizer.finish().and_then(|(outline, summaries)| {
        let examined = check.run(&outline, Some(&summaries), &NoProgress).ok()?;
        // Stale records on free pages may have filled the table of missing lease IDs, so a result
        // with dangling leases is not reliable.
        let dangling_keys = examined.semantic.as_ref()?.contents.as_ref()?.leases.dangling_keys;
        (examined.structure.findings.is_empty() && dangling_keys == 0).then_some(examined)
    });
    Ok((content, examined))
}

const fn structure_only_verdict(structure: Structure) -> DatabaseVerdict {
    DatabaseVerdict { structure, semantic: None }
}

/// The small parts of a database, which are read before the records of the `key` bucket.
struct DatabaseMetadata {
    facts: ImageFacts,
    key_bucket: Bucket,
    buckets: Vec<Bucket>,
    small_buckets: SmallBucketSummary,
}

impl DatabaseMetadata {
    fn read<R: ReadAt>(db: &Db<R>) -> Result<Self> {
        let (facts, key_bucket) = read_facts_and_key_bucket(db)?;
        let buckets = db.buckets()?;
        let small_buckets = small_buckets::read_small_buckets(db, &buckets)?;
        Ok(Self { facts, key_bucket, buckets, small_buckets })
    }
}

/// A semantic check of all records, which takes as many passes as the number of keys requires.
struct SemanticCheck<'a, R> {
    db: &'a Db<R>,
    metadata: &'a DatabaseMetadata,
    meta_bucket_checker: &'a MetaBucketChecker<'a>,
    budget: ScanBudget,
    scan_extent: ScanRevisionBounds,
    name_tables: StatsNameTables,
    /// The HashKV value from the snapshot manifest, if it can be compared with this database.
    expected_hash_kv: Option<OfflineHash>,
    findings: Vec<Finding>,
}

impl<'a, R: ReadAt> SemanticCheck<'a, R> {
    fn new(
        db: &'a Db<R>,
        metadata: &'a DatabaseMetadata,
        meta_bucket_checker: &'a MetaBucketChecker<'a>,
        budget: ScanBudget,
    ) -> Self {
        let mut findings = Vec::new();
        let expected_hash_kv = match meta_bucket_checker.expected_hash_kv() {
            Some(Ok(hash)) => Some(hash),
            Some(Err(finding)) => {
                findings.push(finding);
                None
            }
            None => None,
        };

        let revision = expected_hash_kv.map_or(metadata.facts.revision, |hash| hash.revision);
        let scan_extent = ScanRevisionBounds {
            revision,
            compact_revision: meta_bucket_checker.compact_revision(),
            reads_past_revision: true,
        };
        let name_tables = StatsNameTables::default();
        Self {
            db,
            metadata,
            meta_bucket_checker,
            budget,
            scan_extent,
            name_tables,
            expected_hash_kv,
            findings,
        }
    }

    /// Runs the check. `tree_db` is the database itself, or its outline if `summaries` is given.
    fn run(
        mut self,
        tree_db: &Db<impl ReadAt>,
        summaries: Option<&LeafSummaries<KeyRecordFacts>>,
        progress: &dyn Progress,
    ) -> Result<DatabaseVerdict> {
        let compact_revision = self.meta_bucket_checker.compact_revision();
        let finished_compact_revision = self.meta_bucket_checker.finished_compact_revision();
        let marks = LiveRecordLimits {
            as_of_revision: self.scan_extent.revision.0,
            max_record_revision: compact_revision,
        };
        let analyzer = KeyHistoryCheck { compact_revision, finished_compact_revision };
        let keys =
            LastRecordTracker::new(analyzer, marks, self.budget.table, self.db.scratch_dir());
        let mut scan = KeyBucketScan {
            hasher: MultiPassHashKv::new(keys, self.scan_extent, self.budget.workers),
            gap_check: RevisionGapCheck::new(compact_revision),
            record_findings: RecordFindings::default(),
            record_error: None,
            is_first_pass: true,
        };

        // The first pass is combined with the structural check.
        let visitor =
            LeafCheckVisitor { checker: self.record_checker(true), db: self.db, summaries };
        let consume_leaves = &mut |leaves| scan.add_leaves(leaves);
        let findings =
            check_with_visitor(tree_db, self.budget, progress, &visitor, consume_leaves)?;
        let structure = Structure::from_findings(self.db, findings)?;
        if structure.findings.iter().any(is_damage_beyond_freelist) {
            return Ok(structure_only_verdict(structure));
        }

        // Further passes handle the keys that did not fit in the table.
        scan.is_first_pass = false;
        let page_size = u64::from(self.db.page_size());
        while scan.record_error.is_none() && scan.hasher.end_pass()? {
            let visitor =
                LeafCheckVisitor { checker: self.record_checker(false), db: self.db, summaries };
            let consume_leaves = &mut |leaves: Vec<(u64, CheckedLeaf)>| {
                let offset = leaves.first().map_or(0, |(page, _)| page * page_size);
                progress.go_on().map_err(|source| Error::Read { offset, source })?;
                scan.add_leaves(leaves)
            };
            walk_leaves(tree_db, &self.metadata.key_bucket, self.budget, &visitor, consume_leaves)?;
        }

        self.findings.extend(self.meta_bucket_checker.check(self.db, &self.metadata.buckets)?);
        self.findings.extend(self.metadata.small_buckets.findings.iter().cloned());
        let sum = scan.hasher.total_checksum().into();
        let contents = match scan.record_error.take() {
            Some(error) => {
                let finding = match small_buckets::record_error_to_finding(&error) {
                    Some(finding) => finding,
                    None => error_to_finding(error)?,
                };
                self.findings.push(finding);
                None
            }
            None => {
                let earlier_findings = self.findings.len();
                let contents = self.finish_scan(scan, summaries)?;
                // The scan continues past a value that cannot be decoded, but etcd exits on it.
                let mut of_records = self.findings.iter().skip(earlier_findings);
                of_records.all(|finding| finding.code != findings::ROW.code).then_some(contents)
            }
        };

        let semantic = Semantic { contents, findings: self.findings, sum };
        Ok(DatabaseVerdict { structure, semantic: Some(semantic) })
    }

    fn record_checker(&self, is_first_pass: bool) -> KeyRecordChecker<'_> {
        let lease_ids = self.metadata.small_buckets.lease_ids.as_deref();
        KeyRecordChecker {
            scan_extent: self.scan_extent,
            names: &self.name_tables,
            lease_ids,
            is_first_pass,
        }
    }

    /// Compares HashKV with the expected value, adds the findings for individual records, and
    /// returns the statistics.
    fn finish_scan(
        &mut self,
        scan: KeyBucketScan,
        summaries: Option<&LeafSummaries<KeyRecordFacts>>,
    ) -> Result<Contents> {
        let mut window = ReadWindow::default();
        let stored_summary = &mut |page| summaries?.get(page, &mut window);
        let hash = OfflineHash {
            revision: self.scan_extent.revision,
            compact_revision: self.scan_extent.compact_revision,
            hash: scan.hasher.compute_hash(self.db, &self.metadata.key_bucket, stored_summary)?,
        };
        let row_count = scan.hasher.record_count();
        let mut tally = scan.hasher.into_analyzer_results();
        tally.record_findings.merge(scan.record_findings);

        let mut contents = build_content_stats(
            &mut tally,
            std::mem::take(&mut self.name_tables),
            &self.metadata.small_buckets,
            &mut self.findings,
        );
        contents.rows = row_count;
        contents.hash_kv = Some(hash);
        contents.hash_kv_matches = self.expected_hash_kv.map(|expected| expected == hash);

        if contents.hash_kv_matches == Some(false) {
            // An audit stores this message unencrypted, so it has neither value.
            let message = format!(
                "HashKV at revision {} differs from the one that the live members reported",
                hash.revision
            );
            self.findings.push(kinds::HASH_DIFFERS.at("bucket key", message));
        }
        tally.record_findings.append_to(self.db, &self.metadata.key_bucket, &mut self.findings);
        Ok(contents)
    }
}

/// The state of a scan of the `key` bucket, which receives the leaves in revision order.
struct KeyBucketScan {
    hasher: MultiPassHashKv<KeyHistoryCheck>,
    gap_check: RevisionGapCheck,
    record_findings: RecordFindings,
    /// The error that stopped the scan, such as an unreadable or out-of-order record.
    record_error: Option<Error>,
    is_first_pass: bool,
}

impl KeyBucketScan {
    /// Adds the next leaves. Returns `Break` once an invalid record has stopped the scan.
    fn add_leaves(&mut self, leaves: Vec<(u64, CheckedLeaf)>) -> Result<ControlFlow<()>> {
        if self.record_error.is_some() {
            return Ok(ControlFlow::Break(()));
        }

        let mut leaf_summaries = Vec::with_capacity(leaves.len());
        for (page, mut leaf) in leaves {
            if let Some(error) = leaf.summary.error.take() {
                self.record_error = Some(error);
                return Ok(ControlFlow::Break(()));
            }
            if self.is_first_pass {
                self.record_findings.merge(leaf.record_findings);
                for row in &leaf.summary.records {
                    self.gap_check.check_record(row, &mut self.record_findings);
                }
            }
            leaf_summaries.push((page, leaf.summary));
        }

        match self.hasher.add_leaves(&leaf_summaries) {
            Err(error @ Error::Row { .. }) => {
                self.record_error = Some(error);
                Ok(ControlFlow::Break(()))
            }
            other => other.map(|()| ControlFlow::Continue(())),
        }
    }
}

// Conversion of the counts into the report format.

/// The maximum number of entries in each list of the report.
const MAX_REPORT_LIST_ENTRIES: usize = 200;

/// Builds the statistics by resolving interned IDs to names. For Kubernetes data, also adds a
/// finding for each encryption key that a restored cluster needs.
fn build_content_stats(
    tally: &mut KeyHistoryTally,
    names: StatsNameTables,
    small_buckets: &SmallBucketSummary,
    findings: &mut Vec<Finding>,
) -> Contents {
    let encodings = std::mem::take(&mut tally.by_encoding);
    let first_encrypted = usize::from(encoding_label::FIRST_ENCRYPTION_KEY);
    let encrypted = KeyTallyByNameId {
        by_id: encodings.by_id.get(first_encrypted..).unwrap_or_default().to_vec(),
        without_id: encodings.without_id,
    };

    let class_names = into_interned_names(names.resources_and_prefixes);
    let kubernetes = is_kubernetes_data(&encodings, &class_names);
    let encryption_keys =
        list_encryption_keys(&encrypted, &into_interned_names(names.encryption_keys));
    if kubernetes {
        findings.extend(encryption_keys.iter().map(|key| {
            let message = format!("this key encrypts {}", plural::counted(key.values, "value"));
            kinds::KUBERNETES_SEALED.at(format!("k8s:enc:{}:{}", key.provider, key.key), message)
        }));
    } else {
        // Another application may use keys that look like Kubernetes keys for other kinds of
        // values.
        tally.record_findings.remove_kind(kinds::KUBERNETES_VALUE);
        tally.record_findings.remove_kind(kinds::KUBERNETES_UNCHECKED);
    }

    let (resources, prefixes) = split_resources_and_prefixes(
        std::mem::take(&mut tally.by_resource_or_prefix),
        &class_names,
    );
    let namespaces = named_counts(&tally.by_namespace, &into_interned_names(names.namespaces));

    Contents {
        live: tally.live_keys,
        kubernetes,
        resources,
        namespaces: build_breakdown(namespaces, tally.by_namespace.without_id),
        prefixes,
        encodings: list_value_encodings(&encodings, &encrypted),
        encryption_keys,
        leases: summarize_leases(tally, &into_interned_names(names.missing_leases), small_buckets),
        auth: small_buckets.auth,
        ..Contents::default()
    }
}

/// Returns the interned names in ID order. All of them were interned from valid UTF-8.
fn into_interned_names(interner: NameInterner) -> Vec<String> {
    let to_string = |name: Box<[u8]>| String::from_utf8_lossy(&name).into_owned();
    interner.into_names().into_iter().map(to_string).collect()
}

fn tally_for_encoding(encodings: &KeyTallyByNameId, label: u16) -> Tally {
    encodings.by_id.get(usize::from(label)).copied().unwrap_or_default()
}

fn sum_tallies(tallies: &KeyTallyByNameId) -> Tally {
    let mut total = tallies.without_id;
    tallies.by_id.iter().for_each(|tally| total.add(*tally));
    total
}

/// Counts the values that are malformed or have an unknown encoding.
fn tally_unreadable(encodings: &KeyTallyByNameId) -> Tally {
    let mut tally = tally_for_encoding(encodings, encoding_label::UNKNOWN);
    tally.add(tally_for_encoding(encodings, encoding_label::MALFORMED));
    tally
}

/// Returns `true` if at least half of the values under Kubernetes keys have a Kubernetes encoding.
/// Namespaces are evidence too, because a later Kubernetes may encode all values in a new way.
fn is_kubernetes_data(encodings: &KeyTallyByNameId, class_names: &[String]) -> bool {
    let has_namespaces = class_names.iter().any(|name| name == "namespaces");
    let unreadable = tally_unreadable(encodings).keys;
    let non_kubernetes = tally_for_encoding(encodings, encoding_label::NONE).keys;
    let candidates = sum_tallies(encodings).keys.saturating_sub(non_kubernetes);
    candidates > 0 && (has_namespaces || unreadable <= candidates / 2)
}

/// Returns the counts for each value encoding that is in use.
fn list_value_encodings(
    encodings: &KeyTallyByNameId,
    encrypted: &KeyTallyByNameId,
) -> Vec<Counted> {
    let tallies = [
        ("protobuf", tally_for_encoding(encodings, encoding_label::PROTOBUF)),
        ("json", tally_for_encoding(encodings, encoding_label::JSON)),
        ("cbor", tally_for_encoding(encodings, encoding_label::CBOR)),
        ("encrypted", sum_tallies(encrypted)),
        ("unknown", tally_unreadable(encodings)),
    ];
    let present = tallies.into_iter().filter(|(_, tally)| tally.keys > 0);
    present.map(|(name, tally)| named_count(name.to_owned(), tally)).collect()
}

/// Returns the encryption-at-rest keys in use, with the number of values that each one encrypts.
fn list_encryption_keys(encrypted: &KeyTallyByNameId, names: &[String]) -> Vec<EncryptionKey> {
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
    keys = merge_misparsed_key_names(keys);

    if encrypted.without_id.keys > 0 {
        keys.push(EncryptionKey {
            provider: "more".to_owned(),
            key: "than are listed".to_owned(),
            values: encrypted.without_id.keys,
        });
    }
    keys
}

/// Splits the counts by class into Kubernetes resources and the prefixes of other keys.
fn split_resources_and_prefixes(
    mut classes: KeyTallyByNameId,
    names: &[String],
) -> (Breakdown, Breakdown) {
    let other = std::mem::take(&mut classes.without_id);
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
fn named_counts(tallies: &KeyTallyByNameId, names: &[String]) -> Vec<Counted> {
    let live = names.iter().zip(&tallies.by_id).filter(|(_, tally)| tally.keys > 0);
    let mut counts: Vec<_> = live.map(|(name, tally)| named_count(name.clone(), *tally)).collect();
    counts.sort_by(|a, b| (Reverse(a.keys), &a.name).cmp(&(Reverse(b.keys), &b.name)));
    counts
}

/// Keeps the first [`MAX_REPORT_LIST_ENTRIES`] entries of `named`, and adds the rest to `other`.
fn build_breakdown(mut named: Vec<Counted>, mut other: Tally) -> Breakdown {
    for Counted { keys, bytes, .. } in named.iter().skip(MAX_REPORT_LIST_ENTRIES) {
        other.add(Tally { keys: *keys, bytes: *bytes });
    }
    named.truncate(MAX_REPORT_LIST_ENTRIES);
    Breakdown { named, other }
}

fn summarize_leases(
    tally: &KeyHistoryTally,
    missing_ids: &[String],
    small_buckets: &SmallBucketSummary,
) -> LeaseSummary {
    let mut dangling = named_counts(&tally.by_missing_lease, missing_ids);
    dangling.truncate(MAX_REPORT_LIST_ENTRIES);
    let dangling =
        dangling.into_iter().map(|Counted { name, keys, .. }| DanglingLease { id: name, keys });

    LeaseSummary {
        count: small_buckets.lease_count,
        attached_keys: tally.leased_keys,
        dangling: dangling.collect(),
        dangling_keys: sum_tallies(&tally.by_missing_lease).keys,
    }
}

//! Checks single records of the `key` bucket in isolation. These checks run on any thread.

use std::collections::BTreeMap;

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Finding, FindingKind};
use etcdr_schemas::{ReadAt, Revision};

use super::kinds;
use crate::format::bolt::page::{LeafElement, Node};
use crate::format::bolt::page_reader::LeafVisitor;
use crate::format::bolt::{Bucket, Db};
use crate::format::mvcc::{KeyValue, RowKey};
use crate::kubernetes::{Encoding, ObjectKey, Unreadable, encoding};
use crate::scan::fingerprint::{InternCache, KeyFingerprint, NameInterner, NameInternerLimits};
use crate::scan::rows::{LeafRecordSummary, ScanRevisionBounds};
use crate::scan::table::{AnalyzerFields, NumericAnalyzerFields};
use crate::{Error, findings};

/// The maximum number of key classes that are counted separately. A class is a Kubernetes resource,
/// or the prefix of a non-Kubernetes key.
const MAX_RESOURCES_AND_PREFIXES: usize = 2048;
/// The maximum number of namespaces that are counted separately.
const MAX_NAMESPACES: usize = 4096;
/// The maximum number of encryption-at-rest keys that are counted separately.
const MAX_ENCRYPTION_KEYS: usize = 256;
/// The maximum number of missing leases that are counted separately.
const MAX_MISSING_LEASES: usize = 1024;
/// The maximum length of the prefix by which a non-Kubernetes key is classified.
const MAX_KEY_PREFIX_BYTES: usize = 64;
/// The maximum length of an interned name. Any resource name with its API group is shorter.
const MAX_INTERNED_NAME_BYTES: usize = 320;
/// The label shared by all names that exceed the limits of their interner.
const UNINTERNED_NAME_LABEL: u16 = u16::MAX;
/// The namespace label of a key that has no namespace.
pub(super) const NO_NAMESPACE_LABEL: u16 = UNINTERNED_NAME_LABEL - 1;

/// The labels that identify the encoding of a value.
pub(super) mod encoding_label {
    /// The key is not under a Kubernetes prefix.
    pub(crate) const NONE: u16 = 0;
    pub(crate) const PROTOBUF: u16 = 1;
    pub(crate) const JSON: u16 = 2;
    pub(crate) const CBOR: u16 = 3;
    pub(crate) const UNKNOWN: u16 = 4;
    pub(crate) const MALFORMED: u16 = 5;
    /// The label of the first encryption-at-rest key. Further keys have consecutive labels.
    pub(crate) const FIRST_ENCRYPTION_KEY: u16 = 6;
}

/// The labels that identify the lease status of a record.
pub(super) mod lease_label {
    pub(crate) const NONE: u16 = 0;
    pub(crate) const EXISTS: u16 = 1;
    /// The label of the first lease that does not exist. Further missing leases have consecutive
    /// labels.
    pub(crate) const FIRST_MISSING_LEASE: u16 = 2;
}

/// The data from a record that is needed to check and count the history of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyRecordFacts {
    pub(super) create_revision: i64,
    pub(super) version: i64,
    pub(super) value_bytes: u32,
    /// The label of the Kubernetes resource, or of the prefix for other keys.
    pub(super) resource_or_prefix_label: u16,
    /// The label of the namespace, or [`NO_NAMESPACE_LABEL`].
    pub(super) namespace_label: u16,
    /// A label from [`encoding_label`].
    pub(super) encoding_label: u16,
    /// A label from [`lease_label`].
    pub(super) lease_label: u16,
    /// Whether the record changes no key, because it is invalid or only bumps the revision.
    pub(super) changes_no_key: bool,
}

/// The packed widths of the class, namespace, encoding and lease labels.
///
/// [`NO_NAMESPACE_LABEL`] and [`UNINTERNED_NAME_LABEL`] are the two highest 16-bit values. Adding 2
/// to each label wraps them around to 0 and 1, so that they fit in fewer bits.
const PACKED_LABEL_BITS: [u32; 4] = [12, 13, 9, 11];

impl AnalyzerFields for KeyRecordFacts {
    fn to_numbers(self) -> NumericAnalyzerFields {
        let Self {
            create_revision,
            version,
            value_bytes,
            resource_or_prefix_label,
            namespace_label,
            encoding_label,
            lease_label,
            changes_no_key,
        } = self;
        let analyzer_bits =
            [resource_or_prefix_label, namespace_label, encoding_label, lease_label];
        let analyzer_bits = analyzer_bits
            .iter()
            .zip(PACKED_LABEL_BITS)
            .fold(u64::from(changes_no_key), |packed, (label, bits)| {
                packed << bits | u64::from(label.wrapping_add(2))
            });
        NumericAnalyzerFields { create_revision, version, value_bytes, analyzer_bits }
    }

    fn from_numbers(numbers: NumericAnalyzerFields) -> Self {
        let NumericAnalyzerFields { create_revision, version, value_bytes, mut analyzer_bits } =
            numbers;
        let [class_bits, namespace_bits, encoding_bits, lease_bits] = PACKED_LABEL_BITS;
        let mut pop_label = |bits: u32| {
            let label =
                u16::try_from(analyzer_bits & ((1 << bits) - 1)).unwrap_or(UNINTERNED_NAME_LABEL);
            analyzer_bits >>= bits;
            label.wrapping_sub(2)
        };

        // The labels are unpacked in the reverse order of packing.
        let lease_label = pop_label(lease_bits);
        let encoding_label = pop_label(encoding_bits);
        let namespace_label = pop_label(namespace_bits);
        let resource_or_prefix_label = pop_label(class_bits);
        Self {
            create_revision,
            version,
            value_bytes,
            resource_or_prefix_label,
            namespace_label,
            encoding_label,
            lease_label,
            changes_no_key: analyzer_bits == 1,
        }
    }
}

impl KeyRecordFacts {
    /// The facts of a record that has no value, such as a tombstone.
    const NO_VALUE: Self = Self {
        create_revision: 0,
        version: 0,
        value_bytes: 0,
        resource_or_prefix_label: UNINTERNED_NAME_LABEL,
        namespace_label: NO_NAMESPACE_LABEL,
        encoding_label: encoding_label::NONE,
        lease_label: lease_label::NONE,
        changes_no_key: false,
    };
    const NO_KEY_CHANGE: Self = Self { changes_no_key: true, ..Self::NO_VALUE };
}

/// The interned names by which records are grouped in the statistics.
#[derive(Debug)]
pub(super) struct StatsNameTables {
    /// Kubernetes resources, such as `pods` or `certificates.cert-manager.io`, and the prefixes of
    /// other keys. A prefix is stored with a leading space.
    pub(super) resources_and_prefixes: NameInterner,
    pub(super) namespaces: NameInterner,
    /// Encryption-at-rest keys, each stored as the provider and the key name separated by a space.
    pub(super) encryption_keys: NameInterner,
    /// The IDs of leases that do not exist, in hexadecimal.
    pub(super) missing_leases: NameInterner,
}

impl Default for StatsNameTables {
    fn default() -> Self {
        let new_interner = |max_names| {
            NameInterner::new(NameInternerLimits {
                max_names,
                max_name_bytes: MAX_INTERNED_NAME_BYTES,
                max_total_bytes: usize::MAX,
            })
        };
        Self {
            resources_and_prefixes: new_interner(MAX_RESOURCES_AND_PREFIXES),
            namespaces: new_interner(MAX_NAMESPACES),
            encryption_keys: new_interner(MAX_ENCRYPTION_KEYS),
            missing_leases: new_interner(MAX_MISSING_LEASES),
        }
    }
}

/// Checks each record of a leaf page, and extracts its [`KeyRecordFacts`].
pub(super) struct KeyRecordChecker<'a> {
    pub(super) scan_extent: ScanRevisionBounds,
    pub(super) names: &'a StatsNameTables,
    /// The IDs of all leases in ascending order, or `None` if there are too many.
    pub(super) lease_ids: Option<&'a [i64]>,
    /// Whether to collect findings. Later passes read the same records and would report them again.
    pub(super) is_first_pass: bool,
}

/// The summary of a leaf page, with the findings for its records.
pub(super) struct CheckedLeaf {
    pub(super) summary: LeafRecordSummary<KeyRecordFacts>,
    pub(super) record_findings: RecordFindings,
}

/// The per-thread caches for [`StatsNameTables`], and a reusable buffer for building names.
#[derive(Default)]
pub(super) struct StatsNameCaches {
    resources_and_prefixes: InternCache,
    namespaces: InternCache,
    encryption_keys: InternCache,
    missing_leases: InternCache,
    name_buffer: String,
}

impl LeafVisitor for KeyRecordChecker<'_> {
    type ThreadCache = StatsNameCaches;
    type Out = CheckedLeaf;

    fn visit_leaf(
        &self,
        cache: &mut StatsNameCaches,
        page: u64,
        node: &Node<'_>,
    ) -> (CheckedLeaf, usize) {
        let page_error = |problem| Error::Page { page, offset: 0, problem };
        let mut record_findings = RecordFindings::default();
        let mut read_facts = |key: RowKey, element: &LeafElement<'_>| {
            let mut report = |kind: FindingKind, message: String| {
                if self.is_first_pass {
                    record_findings.add(kind, key, || message);
                }
            };
            Ok(self.check_record(cache, key, element, &mut report))
        };

        let summary =
            LeafRecordSummary::from_node(node, self.scan_extent, page_error, Some(&mut read_facts));
        let heap_bytes = summary.heap_bytes() + record_findings.heap_bytes();
        (CheckedLeaf { summary, record_findings }, heap_bytes)
    }
}

/// A callback that reports a finding for the current record.
type FindingCallback<'a> = dyn FnMut(FindingKind, String) + 'a;

impl KeyRecordChecker<'_> {
    /// Checks one record. Returns the fingerprint of its key and the facts for the history check.
    fn check_record(
        &self,
        cache: &mut StatsNameCaches,
        key: RowKey,
        element: &LeafElement<'_>,
        report: &mut FindingCallback<'_>,
    ) -> (KeyFingerprint, KeyRecordFacts) {
        let Some(kv) = KeyValue::parse(element.value) else {
            report(findings::ROW, "the value is not a valid KeyValue message".to_owned());
            return (KeyFingerprint::from_key(element.key), KeyRecordFacts::NO_KEY_CHANGE);
        };

        let fingerprint = KeyFingerprint::from_key(kv.key);
        if element.value.is_empty() && !key.tombstone {
            report(kinds::ROW_BUMP, "the record is empty and only bumps the revision".to_owned());
            return (fingerprint, KeyRecordFacts::NO_KEY_CHANGE);
        }
        if kv.key.is_empty() {
            report(kinds::KEY_EMPTY, "the record has an empty key".to_owned());
            return (fingerprint, KeyRecordFacts::NO_KEY_CHANGE);
        }
        if key.tombstone {
            if !kv.has_only_key() {
                let message = "the deletion record contains fields other than the key".to_owned();
                report(kinds::TOMBSTONE_SHAPE, message);
            }
            return (fingerprint, KeyRecordFacts::NO_VALUE);
        }

        check_put_revisions(key, &kv, report);
        (fingerprint, self.extract_facts(cache, &kv))
    }

    fn extract_facts(&self, cache: &mut StatsNameCaches, kv: &KeyValue<'_>) -> KeyRecordFacts {
        let (resource_or_prefix_label, namespace_label, encoding_label) =
            self.classify_record(cache, kv);
        KeyRecordFacts {
            create_revision: kv.create_revision.0,
            version: kv.version,
            value_bytes: u32::try_from(kv.value.len()).unwrap_or(u32::MAX),
            resource_or_prefix_label,
            namespace_label,
            encoding_label,
            lease_label: self.classify_lease(cache, kv.lease),
            changes_no_key: false,
        }
    }

    /// Returns the class, namespace and encoding labels of a record.
    fn classify_record(&self, cache: &mut StatsNameCaches, kv: &KeyValue<'_>) -> (u16, u16, u16) {
        let names = self.names;
        cache.name_buffer.clear();
        let Some(object) = ObjectKey::parse(kv.key) else {
            cache.name_buffer.push(' ');
            cache.name_buffer.push_str(first_path_segment(kv.key));
            let class = intern_label(
                &names.resources_and_prefixes,
                &mut cache.resources_and_prefixes,
                &cache.name_buffer,
            );
            return (class, NO_NAMESPACE_LABEL, encoding_label::NONE);
        };

        cache.name_buffer.push_str(object.resource);
        if let Some(group) = object.group {
            cache.name_buffer.push('.');
            cache.name_buffer.push_str(group);
        }
        let class = intern_label(
            &names.resources_and_prefixes,
            &mut cache.resources_and_prefixes,
            &cache.name_buffer,
        );
        let namespace = object.namespace.map_or(NO_NAMESPACE_LABEL, |namespace| {
            intern_label(&names.namespaces, &mut cache.namespaces, namespace)
        });

        let value_encoding = match encoding(kv.value) {
            Encoding::Protobuf => encoding_label::PROTOBUF,
            Encoding::Json => encoding_label::JSON,
            Encoding::Cbor => encoding_label::CBOR,
            Encoding::Unreadable(Unreadable::Unknown(_)) => encoding_label::UNKNOWN,
            Encoding::Unreadable(Unreadable::Malformed(_)) => encoding_label::MALFORMED,
            Encoding::Encrypted { provider, key } => {
                cache.name_buffer.clear();
                cache.name_buffer.push_str(provider);
                cache.name_buffer.push(' ');
                cache.name_buffer.push_str(key);
                let key_label = intern_label(
                    &names.encryption_keys,
                    &mut cache.encryption_keys,
                    &cache.name_buffer,
                );
                key_label.saturating_add(encoding_label::FIRST_ENCRYPTION_KEY)
            }
        };
        (class, namespace, value_encoding)
    }

    /// Returns the lease label for a lease ID. If there are too many leases to check, every lease
    /// is assumed to exist.
    fn classify_lease(&self, cache: &mut StatsNameCaches, id: i64) -> u16 {
        let exists = |lease_ids: &[i64]| lease_ids.binary_search(&id).is_ok();
        if id == 0 {
            lease_label::NONE
        } else if self.lease_ids.is_none_or(exists) {
            lease_label::EXISTS
        } else {
            let label = intern_label(
                &self.names.missing_leases,
                &mut cache.missing_leases,
                &format!("{id:x}"),
            );
            label.saturating_add(lease_label::FIRST_MISSING_LEASE)
        }
    }
}

/// Returns the ID of a name, or [`UNINTERNED_NAME_LABEL`] if the name exceeds the limits of the
/// interner.
fn intern_label(names: &NameInterner, cache: &mut InternCache, name: &str) -> u16 {
    let id = names.intern(cache, name.as_bytes());
    id.and_then(|id| u16::try_from(id).ok()).unwrap_or(UNINTERNED_NAME_LABEL)
}

/// Checks that the mod revision, create revision and version of a put are valid at its revision.
fn check_put_revisions(key: RowKey, kv: &KeyValue<'_>, report: &mut FindingCallback<'_>) {
    let main = key.main;
    let create_revision = kv.create_revision;
    if kv.mod_revision != main {
        let message = format!(
            "the stored mod revision ({}) does not match the revision of the record",
            kv.mod_revision
        );
        report(kinds::ROW_REVISION, message);
    }

    let version = kv.version;
    let is_in_range = version >= 1 && create_revision.0 >= 1 && create_revision <= main;
    if !is_in_range || (version == 1) != (create_revision == main) {
        let message = format!(
            "version {version} and create revision {create_revision} are not valid at this revision"
        );
        report(kinds::VERSION, message);
    }
}

/// Returns the first path segment of a key, including the trailing slash, or an empty string if
/// there is none.
fn first_path_segment(key: &[u8]) -> &str {
    let head = key.get(..key.len().min(MAX_KEY_PREFIX_BYTES)).unwrap_or_default();
    let start = usize::from(head.first() == Some(&b'/'));
    let slash = head.iter().skip(start).position(|byte| *byte == b'/');
    let prefix = slash.and_then(|position| head.get(..=position + start)).unwrap_or_default();
    std::str::from_utf8(prefix).unwrap_or_default()
}

// Findings for individual records.

/// The maximum number of findings listed per kind. Further findings are only counted.
const MAX_FINDINGS_PER_KIND: usize = 20;
/// The approximate heap size of one finding.
const ESTIMATED_FINDING_BYTES: usize = 256;
/// The maximum number of bytes of an etcd key shown in a finding.
const MAX_DISPLAYED_KEY_BYTES: usize = 200;

/// A finding for one record. Only the revision is stored; the etcd key is read again for the
/// report.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordFinding {
    pub(super) revision_key: RowKey,
    pub(super) message: String,
}

/// The findings of one kind: their total number, and those with the lowest revisions.
#[derive(Debug)]
struct FindingsOfKind {
    kind: FindingKind,
    count: u64,
    earliest: Vec<RecordFinding>,
}

/// The findings for individual records, grouped by kind. For each kind, those with the lowest
/// revisions are kept and the rest are counted, regardless of the order in which threads add them.
#[derive(Debug, Default)]
pub(super) struct RecordFindings(BTreeMap<&'static str, FindingsOfKind>);

impl RecordFindings {
    /// Counts a finding. `message` is called only if the finding is among those that are kept.
    pub(super) fn add(
        &mut self,
        kind: FindingKind,
        revision_key: RowKey,
        message: impl FnOnce() -> String,
    ) {
        let group = self.of_kind_mut(kind);
        group.count += 1;
        if group.earliest.len() < MAX_FINDINGS_PER_KIND
            || group.earliest.last().is_some_and(|last| revision_key < last.revision_key)
        {
            group.insert(RecordFinding { revision_key, message: message() });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn merge(&mut self, other: Self) {
        for other in other.0.into_values() {
            let group = self.of_kind_mut(other.kind);
            group.count += other.count;
            other.earliest.into_iter().for_each(|finding| group.insert(finding));
        }
    }

    pub(super) fn remove_kind(&mut self, kind: FindingKind) {
        self.0.remove(kind.code);
    }

    /// Returns the approximate heap memory used by the findings, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.0.values().map(|group| group.earliest.len() * ESTIMATED_FINDING_BYTES).sum()
    }

    fn of_kind_mut(&mut self, kind: FindingKind) -> &mut FindingsOfKind {
        self.0.entry(kind.code).or_insert_with(|| FindingsOfKind {
            kind,
            count: 0,
            earliest: Vec::new(),
        })
    }

    /// Appends the findings to `findings`, reading the etcd key of each record from `db`.
    pub(super) fn append_to<R: ReadAt>(
        self,
        db: &Db<R>,
        bucket: &Bucket,
        findings: &mut Vec<Finding>,
    ) {
        for group in self.0.into_values() {
            let listed = group.earliest.len() as u64;
            for finding in group.earliest {
                let (place, problem) = describe_record(db, bucket, finding.revision_key);
                let message = match group.kind {
                    kinds::KUBERNETES_VALUE | kinds::KUBERNETES_UNCHECKED => problem.to_owned(),
                    _ => finding.message,
                };
                findings.push(group.kind.at(place, message));
            }
            if group.count > listed {
                let message = format!(
                    "{} not shown for {}",
                    counted(group.count - listed, "more finding"),
                    group.kind.code
                );
                findings.push(kinds::MORE.at("bucket key", message));
            }
        }
    }
}

impl FindingsOfKind {
    fn insert(&mut self, finding: RecordFinding) {
        let position = self.earliest.partition_point(|other| *other <= finding);
        self.earliest.insert(position, finding);
        self.earliest.truncate(MAX_FINDINGS_PER_KIND);
    }
}

/// Returns the location of a record for display, and the reason why its value cannot be read as a
/// Kubernetes value. The reason is empty if the encoding is recognized.
fn describe_record<R: ReadAt>(db: &Db<R>, bucket: &Bucket, row: RowKey) -> (String, &'static str) {
    let revision = format_revision(row);
    let value = db.get(bucket, &row.encode()).ok().flatten();
    let Some(kv) = value.as_deref().and_then(KeyValue::parse) else {
        return (format!("bucket key, {revision}"), "");
    };

    let problem = match encoding(kv.value) {
        Encoding::Unreadable(reason) => reason.text(),
        _ => "",
    };
    let key = kv.key.get(..MAX_DISPLAYED_KEY_BYTES).unwrap_or(kv.key).escape_ascii();
    (format!("bucket key, {revision}, key {key}"), problem)
}

fn format_revision(row: RowKey) -> String {
    let RowKey { main: Revision(main), sub, tombstone } = row;
    format!("revision {main}.{sub}{}", if tombstone { " (deletion)" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_round_trip_through_packed_form() {
        let max_label = |max_names: usize, first: u16| first + u16::try_from(max_names).unwrap();
        let classes = [0, max_label(MAX_RESOURCES_AND_PREFIXES, 0), UNINTERNED_NAME_LABEL];
        let namespaces =
            [0, max_label(MAX_NAMESPACES, 0), NO_NAMESPACE_LABEL, UNINTERNED_NAME_LABEL];
        let encodings = [
            encoding_label::NONE,
            max_label(MAX_ENCRYPTION_KEYS, encoding_label::FIRST_ENCRYPTION_KEY),
            UNINTERNED_NAME_LABEL,
        ];
        let leases = [
            lease_label::NONE,
            max_label(MAX_MISSING_LEASES, lease_label::FIRST_MISSING_LEASE),
            UNINTERNED_NAME_LABEL,
        ];

        for resource_or_prefix_label in classes {
            for namespace_label in namespaces {
                for encoding in encodings {
                    for (lease, changes_no_key) in leases.into_iter().zip([false, true, false]) {
                        let create_revision = 7;
                        let version = 3;
                        let value_bytes = 100;
                        let facts = KeyRecordFacts {
                            create_revision,
                            version,
                            value_bytes,
                            resource_or_prefix_label,
                            namespace_label,
                            encoding_label: encoding,
                            lease_label: lease,
                            changes_no_key,
                        };
                        let numbers = facts.to_numbers();
                        assert!(numbers.analyzer_bits < 1 << 46, "{facts:?}");
                        assert_eq!(KeyRecordFacts::from_numbers(numbers), facts);
                    }
                }
            }
        }
    }

    #[test]
    fn non_kubernetes_keys_are_grouped_by_first_segment() {
        for (key, expected) in [
            ("/calico/v1/host", "/calico/"),
            ("calico/host", "calico/"),
            ("compact_rev_key", ""),
            ("/a", ""),
            ("//a", "//"),
            ("", ""),
        ] {
            assert_eq!(first_path_segment(key.as_bytes()), expected, "{key}");
        }
        assert_eq!(first_path_segment(b"\xff/x"), "");
        assert_eq!(first_path_segment(&[b'a'; 100]), "");
    }

    #[test]
    fn earliest_findings_are_kept_regardless_of_insertion_order() {
        let mut orders: Vec<Vec<i64>> = vec![(0..100).collect(), (0..100).rev().collect()];
        orders.push((0..100).map(|n| n * 37 % 100).collect());

        for order in orders {
            let mut row_findings = RecordFindings::default();
            let mut others = RecordFindings::default();
            for (number, main) in order.into_iter().enumerate() {
                let row_findings = if number % 3 == 0 { &mut row_findings } else { &mut others };
                let row = RowKey::put(Revision(main), 0);
                row_findings.add(kinds::VERSION, row, || main.to_string());
            }

            row_findings.merge(others);
            let group = row_findings.0.values().next().unwrap();
            let revisions: Vec<_> =
                group.earliest.iter().map(|finding| finding.revision_key.main.0).collect();
            assert_eq!((revisions, group.count), ((0..20).collect(), 100));
        }
    }
}

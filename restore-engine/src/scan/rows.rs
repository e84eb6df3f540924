//! Reads and parses the MVCC records of the `key` bucket in revision order.

use std::ops::ControlFlow;

use etcdr_schemas::{ReadAt, Revision};

use super::fingerprint::KeyFingerprint;
use super::keys::KeyRecordSummary;
use crate::format::bolt::page::{LeafElement, Node};
use crate::format::bolt::{Bucket, Db, Problem};
use crate::format::buckets;
use crate::format::mvcc::{KeyValue, RowKey, RunningCrc};
use crate::{Error, Result};

/// An MVCC record of the `key` bucket, borrowed from a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row<'a> {
    /// The zero-based position of the record in revision order.
    pub index: u32,
    /// The revision of the record, and whether it is a tombstone.
    pub at: RowKey,
    /// The decoded key and value. A tombstone has only the key.
    pub kv: KeyValue<'a>,
    /// The bbolt key of the record, which is the encoded revision.
    pub raw: &'a [u8],
    /// The bbolt value of the record, which is the protobuf message that `kv` was decoded from.
    pub message: &'a [u8],
}

impl<'a> Row<'a> {
    /// Decodes the record at position `index` from its bbolt key and value.
    pub(crate) fn parse(index: u32, raw: &'a [u8], message: &'a [u8]) -> Result<Self> {
        let invalid = |problem| invalid_key_record_error(raw, problem);
        let at = RowKey::parse(raw).ok_or_else(|| invalid("the key is not a valid revision"))?;
        let kv = KeyValue::parse(message)
            .ok_or_else(|| invalid("the value is not a valid KeyValue message"))?;
        Ok(Self { index, at, kv, raw, message })
    }
}

/// A callback that receives each record, and returns whether the scan should continue.
pub type VisitRow<'a> = dyn FnMut(Row<'_>) -> Result<ControlFlow<()>> + 'a;

/// Parses consecutive records, and checks that their revisions are in ascending order.
#[derive(Debug, Default)]
struct KeyRecordParser {
    next_index: u32,
    previous_revision: Option<RowKey>,
}

impl KeyRecordParser {
    fn parse<'a>(&mut self, raw: &'a [u8], message: &'a [u8]) -> Result<Row<'a>> {
        let row = Row::parse(self.next_index, raw, message)?;
        check_revision_order(self.previous_revision.replace(row.at), row.at)?;

        let limit_error =
            Error::Limit { what: "records in a database", limit: u64::from(u32::MAX) };
        self.next_index = row.index.checked_add(1).ok_or(limit_error)?;
        Ok(row)
    }
}

/// Calls `visit` for every record. Pages are read one at a time in revision order, so this needs
/// almost no memory.
pub(crate) fn for_each_key_record<R: ReadAt>(
    db: &Db<R>,
    key_bucket: &Bucket,
    visit: &mut dyn FnMut(Row<'_>) -> Result<()>,
) -> Result<()> {
    let mut parser = KeyRecordParser::default();
    db.scan(key_bucket, &mut |raw, message| {
        visit(parser.parse(raw, message)?)?;
        Ok(ControlFlow::Continue(()))
    })
}

/// Calls `visit` for every record of a database for which random access is expensive.
///
/// `workers` threads read and copy the leaves in file order, and the records are then visited in
/// revision order.
pub(crate) fn for_each_key_record_parallel<R: ReadAt>(
    db: &Db<R>,
    key_bucket: &Bucket,
    workers: usize,
    visit: &mut VisitRow<'_>,
) -> Result<()> {
    let mut parser = KeyRecordParser::default();
    db.scan_on_threads(key_bucket, workers, &mut |raw, message| visit(parser.parse(raw, message)?))
}

// Leaf summaries, which are buffered until the preceding leaves have been read.

/// The revisions that a scan reads and includes in its checksums.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanRevisionBounds {
    /// The highest revision that is included in the checksums.
    pub(crate) revision: Revision,
    /// The revision up to which records may be superseded, or -1 if there was no compaction.
    pub(crate) compact_revision: i64,
    /// Whether the scan also reads the records after `revision`.
    pub(crate) reads_past_revision: bool,
}

/// A summary of the records in one leaf page.
#[derive(Debug)]
pub(crate) struct LeafRecordSummary<F> {
    pub(crate) records: Vec<KeyRecordSummary<F>>,
    /// The revisions of the first and last record that were read.
    pub(crate) revision_range: Option<(RowKey, RowKey)>,
    /// The checksum of the records up to the revision of the scan.
    pub(crate) checksum: RunningCrc,
    /// The CRC and the length of `checksum` after each record at or below the compact revision.
    pub(crate) partial_checksums: Vec<(u32, u32)>,
    /// The number of records at or below the compact revision.
    pub(crate) compacted_record_count: u32,
    /// Whether the leaf has records after the revision of the scan.
    pub(crate) has_records_past_bound: bool,
    /// The error that prevented the rest of the leaf from being read.
    pub(crate) error: Option<Error>,
}

/// A callback that returns the fingerprint of a record's etcd key, and the facts that an analyzer
/// needs.
pub(crate) type ReadAnalyzerFields<'a, F> =
    &'a mut dyn FnMut(RowKey, &LeafElement<'_>) -> Result<(KeyFingerprint, F)>;

impl<F> Default for LeafRecordSummary<F> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            revision_range: None,
            checksum: RunningCrc::default(),
            partial_checksums: Vec::new(),
            compacted_record_count: 0,
            has_records_past_bound: false,
            error: None,
        }
    }
}

impl<F> LeafRecordSummary<F> {
    /// Summarizes the records of a leaf. If `read_facts` is `None`, only the checksum is computed
    /// and `rows` stays empty.
    pub(crate) fn from_node(
        node: &Node<'_>,
        extent: ScanRevisionBounds,
        page_error: impl Fn(Problem) -> Error,
        mut read_facts: Option<ReadAnalyzerFields<'_, F>>,
    ) -> Self {
        let mut leaf = Self::default();
        if read_facts.is_some() {
            leaf.records.reserve_exact(usize::from(node.count()));
        }

        for element in node.rows() {
            let result = element.map_err(&page_error).and_then(|element| {
                let key = leaf.add_to_checksum(extent, &element)?;
                let (Some(key), Some(read_facts)) = (key, read_facts.as_mut()) else {
                    return Ok(());
                };
                let (fingerprint, facts) = read_facts(key, &element)?;
                leaf.push(key, fingerprint, facts);
                if key.main.0 <= extent.compact_revision {
                    let len = u32::try_from(leaf.checksum.len()).unwrap_or(u32::MAX);
                    leaf.partial_checksums.push((leaf.checksum.crc(), len));
                }
                Ok(())
            });

            if let Err(error) = result {
                leaf.error = Some(error);
            }
            if leaf.error.is_some() || (leaf.has_records_past_bound && !extent.reads_past_revision)
            {
                break;
            }
        }
        leaf
    }

    /// Appends a record without adding it to the checksum.
    pub(crate) fn push(&mut self, key: RowKey, fingerprint: KeyFingerprint, analyzer_fields: F) {
        let sub_revision = u32::try_from(key.sub).unwrap_or(u32::MAX);
        let RowKey { main, tombstone, .. } = key;
        self.records.push(KeyRecordSummary {
            fingerprint,
            main_revision: main.0,
            sub_revision,
            is_tombstone: tombstone,
            analyzer_fields,
        });
        self.revision_range = Some((self.revision_range.map_or(key, |(first, _)| first), key));
    }

    /// Adds a record to the checksum and the counts. Returns its revision, or `None` if the scan
    /// does not read that far.
    fn add_to_checksum(
        &mut self,
        extent: ScanRevisionBounds,
        element: &LeafElement<'_>,
    ) -> Result<Option<RowKey>> {
        let raw = element.key;
        let key = RowKey::parse(raw)
            .ok_or_else(|| invalid_key_record_error(raw, "the key is not a valid revision"))?;
        check_revision_order(self.revision_range.map(|(_, last)| last), key)?;

        if key.main > extent.revision {
            self.has_records_past_bound = true;
            if !extent.reads_past_revision {
                return Ok(None);
            }
        } else {
            self.checksum.update(raw);
            self.checksum.update(element.value);
        }

        self.revision_range = Some((self.revision_range.map_or(key, |(first, _)| first), key));
        self.compacted_record_count += u32::from(key.main.0 <= extent.compact_revision);
        Ok(Some(key))
    }

    /// Returns the heap memory used by the summary, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.records.capacity() * size_of::<KeyRecordSummary<F>>()
            + self.partial_checksums.capacity() * size_of::<(u32, u32)>()
    }
}

/// Returns an error unless `key` has a higher revision than `previous`.
pub(crate) fn check_revision_order(previous: Option<RowKey>, key: RowKey) -> Result<()> {
    // Ignore the tombstone flag: a put and a tombstone cannot share a revision and sub-revision.
    let revision = |key: RowKey| (key.main, key.sub);
    match previous {
        Some(previous) if revision(key) <= revision(previous) => {
            Err(invalid_key_record_error(&key.encode(), "the key is out of order"))
        }
        _ => Ok(()),
    }
}

/// Builds the error for an invalid record of the `key` bucket, given its bbolt key.
pub(crate) fn invalid_key_record_error(raw: &[u8], problem: &'static str) -> Error {
    let key = raw.iter().take(32).map(|byte| format!("{byte:02x}")).collect();
    Error::Row { bucket: buckets::display(buckets::KEY), key, problem }
}

//! Collects statistics for each bucket from the pages that the structural check reads.

use std::collections::BTreeMap;

use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::pb::disk::Lease;
use etcdr_schemas::pb::etcd::AlarmMember;
use etcdr_schemas::report::Finding;
use etcdr_schemas::report::inspect::{
    AuthFacts, BucketFacts, ClusterFacts, Downgrade, InspectReport, KeyFacts, LeasesOfTtl,
    RaftFacts, StatusFacts,
};
use etcdr_schemas::{MemberId, RaftIndex, Revision, Term};
use prost::Message;
use serde::Deserialize;

use super::keys::{KeyPrefixInterner, KeyStatsCollector, LeafStats, MAX_SAMPLED_KEYS};
use crate::check::structure::PageObserver;
use crate::findings;
use crate::format::bolt::page::{ELEMENT, HEADER, Node};
use crate::format::bolt::{Bucket, Root};
use crate::format::buckets::{self, display};
use crate::format::membership;
use crate::format::mvcc::{CrcCombiner, RowKey, RunningCrc};

/// The statistics collected from a database for an inspection report.
#[derive(Debug)]
pub(super) struct DatabaseStats {
    /// The name and space usage of each bucket seen so far.
    buckets: Vec<(Vec<u8>, BucketSpaceUsage)>,
    page_size: u64,
    key_stats: KeyStatsCollector,
    small_bucket_records: SmallBucketRecords,
    /// The CRC of all bucket names and records so far, which arrive in order.
    records_crc: RunningCrc,
    crc_combiner: CrcCombiner,
    /// The number of pages in the root bucket.
    root_bucket_pages: u64,
}

impl DatabaseStats {
    pub(super) fn new(page_size: u32) -> Self {
        Self {
            buckets: Vec::new(),
            page_size: u64::from(page_size),
            key_stats: KeyStatsCollector::new(MAX_SAMPLED_KEYS),
            small_bucket_records: SmallBucketRecords::default(),
            records_crc: RunningCrc::default(),
            crc_combiner: CrcCombiner::new(),
            root_bucket_pages: 0,
        }
    }

    /// Adds the next leaf of the current bucket.
    pub(super) fn add_leaf(&mut self, leaf: &LeafStats) {
        let Some((name, usage)) = self.buckets.last_mut() else { return };
        usage.add_leaf(leaf, self.page_size);
        self.records_crc = self.crc_combiner.combine(self.records_crc, leaf.records_crc);
        if name == buckets::KEY {
            return self.key_stats.add_leaf(leaf);
        }

        let rows = Node::parse(&leaf.page_copy).into_iter().flat_map(Node::rows);
        for row in rows.map_while(Result::ok) {
            self.small_bucket_records.add_record(name, row.key, row.value);
        }
    }

    /// Returns the number of readable records in all buckets.
    pub(super) fn record_count(&self) -> u64 {
        self.buckets.iter().map(|(_, usage)| usage.record_count()).sum()
    }

    /// Estimates the size of a defragmented copy of the database, including its leaf, branch, meta
    /// and root pages.
    pub(super) fn estimate_defragmented_bytes(&self) -> u64 {
        let bucket_pages =
            |(_, usage): &(_, BucketSpaceUsage)| usage.estimate_defragmented_pages(self.page_size);
        let leaf_pages: u64 = self.buckets.iter().map(bucket_pages).sum();
        // A branch has more than 100 children. The meta pages and the freelist take three pages.
        (leaf_pages + leaf_pages / 100 + 3 + self.root_bucket_pages).saturating_mul(self.page_size)
    }

    /// Writes the collected statistics to `report`, listing at most `top` prefixes and lease TTLs.
    pub(super) fn fill_report(
        self,
        report: &mut InspectReport,
        prefixes: KeyPrefixInterner,
        top: usize,
        db_size: u64,
    ) {
        let total_rows = self.record_count();
        let totals = self.key_stats.finish();
        let mut keys = totals.facts;
        self.small_bucket_records.fill_report(report, &mut keys, top);

        let compact_revision = keys.scheduled_compact_revision.max(keys.finished_compact_revision);
        keys.compact_revision = compact_revision;
        let revision = totals.newest_revision.max(compact_revision).max(Some(Revision::FIRST));
        keys.revision = revision.unwrap_or(Revision::FIRST);

        let total_keys = keys.live_keys + u64::from(totals.is_empty_key_live);
        report.status = Some(StatusFacts {
            hash: self.records_crc.crc(),
            revision: totals.newest_revision.map_or(0, |revision| revision.0),
            total_rows,
            total_keys: (!keys.estimated).then_some(total_keys),
            total_size: db_size,
        });

        if self.buckets.iter().any(|(name, _)| name == buckets::KEY) {
            report.keys = Some(keys);
            report.prefixes = Some(totals.prefix_counts.into_report(prefixes, top));
        }
        report.buckets = self.buckets.into_iter().map(|(_, usage)| usage.into_facts()).collect();
    }
}

impl PageObserver for DatabaseStats {
    fn observe_root_page(&mut self, page_count: u64) {
        self.root_bucket_pages += page_count;
    }

    fn observe_bucket(&mut self, bucket: &Bucket) {
        self.records_crc.update(&bucket.name);
        self.buckets.push((bucket.name.clone(), BucketSpaceUsage::new(bucket)));
    }

    fn observe_branch(&mut self, page_count: u64, depth: u32) {
        if let Some((_, usage)) = self.buckets.last_mut() {
            usage.add_branch(page_count, depth);
        }
    }
}

// Records of the buckets other than `key`: members, versions, metadata, leases, alarms and users.

/// The maximum number of records listed per bucket.
const MAX_LISTED_RECORDS: usize = 1024;
/// The maximum number of distinct lease TTLs that are counted.
const MAX_DISTINCT_LEASE_TTLS: usize = 4096;
/// The maximum size of a key or value that is parsed in a bucket other than `key`.
const MAX_PARSED_RECORD_BYTES: usize = 64 * 1024;
/// The maximum number of malformed records reported.
const MAX_MALFORMED_RECORD_FINDINGS: usize = 20;
/// The maximum number of bytes of a record's key shown in a finding.
const MAX_DISPLAYED_KEY_BYTES: usize = 64;

/// The JSON value of a record in the `members` bucket.
#[derive(Debug, Deserialize)]
struct MemberRecordJson {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", default)]
    client_urls: Vec<String>,
    #[serde(default)]
    name: String,
    #[serde(rename = "isLearner", default)]
    learner: bool,
}

/// The parsed contents of the buckets other than `key`.
#[derive(Debug, Default)]
pub(super) struct SmallBucketRecords {
    cluster: ClusterFacts,
    raft: RaftFacts,
    auth: AuthFacts,
    alarms: Vec<Alarm>,
    lease_count: u64,
    leases_by_ttl: BTreeMap<i64, u64>,
    scheduled_compact_revision: Option<Revision>,
    finished_compact_revision: Option<Revision>,
    findings: Vec<Finding>,
}

impl SmallBucketRecords {
    /// Adds a record from a bucket other than `key`, and reports it if it is malformed.
    pub(super) fn add_record(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        let result = if key.len().max(value.len()) > MAX_PARSED_RECORD_BYTES {
            Err("the record is larger than any record that etcd writes to this bucket")
        } else {
            self.parse_record(bucket, key, value)
        };

        if let Err(problem) = result
            && self.findings.len() < MAX_MALFORMED_RECORD_FINDINGS
        {
            let key = display(key.get(..MAX_DISPLAYED_KEY_BYTES).unwrap_or(key));
            let place = format!("bucket {}, record {key}", display(bucket));
            self.findings.push(findings::ROW.at(place, problem));
        }
    }

    fn parse_record(
        &mut self,
        bucket: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<(), &'static str> {
        match bucket {
            buckets::META => self.parse_meta_record(key, value),
            buckets::MEMBERS => self.parse_member(key, value),
            buckets::MEMBERS_REMOVED => self.parse_removed_member(key),
            buckets::CLUSTER => self.parse_cluster_record(key, value),
            buckets::LEASE => self.parse_lease(value),
            buckets::ALARM => self.parse_alarm(key),
            buckets::AUTH => self.parse_auth_setting(key, value),
            buckets::AUTH_USERS => {
                self.auth.users += 1;
                Ok(())
            }
            buckets::AUTH_ROLES => {
                self.auth.roles += 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn parse_meta_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        use crate::format::buckets::meta;
        match key {
            meta::CONSISTENT_INDEX => {
                self.raft.consistent_index = Some(RaftIndex(parse_u64(value)?));
            }
            meta::TERM => self.raft.term = Some(Term(parse_u64(value)?)),
            meta::CONF_STATE => self.raft.conf_state = Some(parse_text(value)?),
            meta::STORAGE_VERSION => self.cluster.storage_version = Some(parse_text(value)?),
            meta::SCHEDULED_COMPACT => {
                self.scheduled_compact_revision = Some(parse_revision(value)?);
            }
            meta::FINISHED_COMPACT => self.finished_compact_revision = Some(parse_revision(value)?),
            _ => {}
        }
        Ok(())
    }

    fn parse_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let row: MemberRecordJson =
            serde_json::from_slice(value).map_err(|_| "the value is not valid member JSON")?;
        parse_member_id(key)?;

        if self.cluster.members.len() < MAX_LISTED_RECORDS {
            self.cluster.members.push(Member {
                id: MemberId(row.id),
                name: row.name,
                peer_urls: row.peer_urls,
                client_urls: row.client_urls,
                learner: row.learner,
            });
        }
        Ok(())
    }

    fn parse_removed_member(&mut self, key: &[u8]) -> Result<(), &'static str> {
        let id = parse_member_id(key)?;
        if self.cluster.removed.len() < MAX_LISTED_RECORDS {
            self.cluster.removed.push(id);
        }
        Ok(())
    }

    fn parse_cluster_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        match key {
            buckets::cluster::VERSION => self.cluster.version = Some(parse_text(value)?),
            buckets::cluster::DOWNGRADE => {
                let parsed = serde_json::from_slice::<Downgrade>(value);
                self.cluster.downgrade =
                    Some(parsed.map_err(|_| "the value is not valid downgrade JSON")?);
            }
            _ => {}
        }
        Ok(())
    }

    fn parse_lease(&mut self, value: &[u8]) -> Result<(), &'static str> {
        let lease = Lease::decode(value).map_err(|_| "the value is not a valid lease")?;

        self.lease_count += 1;
        let ttl = lease.ttl.unwrap_or_default();
        if self.leases_by_ttl.len() < MAX_DISTINCT_LEASE_TTLS
            || self.leases_by_ttl.contains_key(&ttl)
        {
            *self.leases_by_ttl.entry(ttl).or_default() += 1;
        }
        Ok(())
    }

    fn parse_alarm(&mut self, key: &[u8]) -> Result<(), &'static str> {
        let alarm = AlarmMember::decode(key).map_err(|_| "the key is not a valid alarm")?;
        let kind = match alarm.alarm {
            1 => "NOSPACE".to_owned(),
            2 => "CORRUPT".to_owned(),
            other => other.to_string(),
        };
        if self.alarms.len() < MAX_LISTED_RECORDS {
            self.alarms.push(Alarm { member_id: MemberId(alarm.member_id), kind });
        }
        Ok(())
    }

    fn parse_auth_setting(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        match key {
            b"authEnabled" => match value {
                [0] => self.auth.enabled = false,
                [1] => self.auth.enabled = true,
                _ => return Err("the value is neither 0 nor 1"),
            },
            b"authRevision" => self.auth.revision = Some(parse_u64(value)?),
            _ => {}
        }
        Ok(())
    }

    /// Writes the parsed contents to `report`, and the compact revisions to `keys`.
    pub(super) fn fill_report(
        mut self,
        report: &mut InspectReport,
        keys: &mut KeyFacts,
        top: usize,
    ) {
        self.cluster.members.sort_by_key(|member| member.id);
        self.cluster.removed.sort();
        let ids: Vec<_> = self.cluster.members.iter().map(|member| member.id).collect();
        if !ids.is_empty() {
            self.cluster.id = Some(membership::compute_cluster_id(&ids));
            self.cluster.id_from = Some("members".to_owned());
        }

        report.cluster = self.cluster;
        report.raft = self.raft;
        report.auth = self.auth;
        self.alarms.sort_by_key(|alarm| alarm.member_id);
        report.alarms = self.alarms;

        report.leases.count = self.lease_count;
        let to_entry = |(ttl_seconds, count)| LeasesOfTtl { ttl_seconds, count };
        report.leases.by_ttl = self.leases_by_ttl.into_iter().map(to_entry).collect();
        report.leases.by_ttl.sort_by_key(|ttl| (std::cmp::Reverse(ttl.count), ttl.ttl_seconds));
        report.leases.by_ttl.truncate(top);

        keys.scheduled_compact_revision = self.scheduled_compact_revision;
        keys.finished_compact_revision = self.finished_compact_revision;
        report.findings.extend(self.findings);
    }
}

fn parse_u64(value: &[u8]) -> Result<u64, &'static str> {
    value.try_into().map(u64::from_be_bytes).map_err(|_| "the value is not 8 bytes long")
}

fn parse_revision(value: &[u8]) -> Result<Revision, &'static str> {
    RowKey::parse(value).map(|row| row.main).ok_or("the value is not a valid revision")
}

fn parse_text(value: &[u8]) -> Result<String, &'static str> {
    std::str::from_utf8(value).map(str::to_owned).map_err(|_| "the value is not valid UTF-8")
}

fn parse_member_id(key: &[u8]) -> Result<MemberId, &'static str> {
    let id = std::str::from_utf8(key).ok().and_then(|text| text.parse().ok());
    id.ok_or("the key is not a valid member ID")
}

// The space usage of each bucket, before and after defragmentation.

/// The maximum number of bytes of a bucket name shown in the report.
const MAX_DISPLAYED_BUCKET_NAME_BYTES: usize = 64;
/// The percentage to which defragmentation fills each page (FORMATS.md 1.8).
const DEFRAG_FILL_PERCENT: u64 = 90;

/// The space usage of one bucket.
#[derive(Debug)]
pub(super) struct BucketSpaceUsage {
    facts: BucketFacts,
    /// The size of the records, with their element headers, in leaves that fit in one page.
    single_page_leaf_bytes: u64,
    /// The number of pages taken by leaves that have overflow pages.
    multi_page_leaf_pages: u64,
    /// The bytes in use in all leaves, including page and element headers.
    used_bytes: u64,
    /// The total size of all leaf pages.
    allocated_bytes: u64,
}

impl BucketSpaceUsage {
    pub(super) fn new(bucket: &Bucket) -> Self {
        let name = bucket.name.get(..MAX_DISPLAYED_BUCKET_NAME_BYTES).unwrap_or(&bucket.name);
        let inline = matches!(bucket.root, Root::Inline { .. });
        let facts = BucketFacts { name: display(name), inline, ..BucketFacts::default() };
        Self {
            facts,
            single_page_leaf_bytes: 0,
            multi_page_leaf_pages: 0,
            used_bytes: 0,
            allocated_bytes: 0,
        }
    }

    /// Counts a branch that spans `page_count` physical pages and has `depth` levels above it.
    pub(super) fn add_branch(&mut self, page_count: u64, depth: u32) {
        self.facts.branch_pages += 1;
        self.facts.overflow_pages += page_count.saturating_sub(1);
        self.facts.depth = self.facts.depth.max(depth + 2);
    }

    pub(super) fn add_leaf(&mut self, leaf: &LeafStats, page_size: u64) {
        self.facts.rows += leaf.record_count;
        self.facts.key_bytes += leaf.key_bytes;
        self.facts.value_bytes += leaf.value_bytes;
        if self.facts.inline {
            return;
        }

        let page_count = leaf.size / page_size.max(1);
        self.facts.leaf_pages += 1;
        self.facts.overflow_pages += page_count.saturating_sub(1);
        self.facts.depth = self.facts.depth.max(1);

        let payload_bytes = leaf.record_count * ELEMENT as u64 + leaf.key_bytes + leaf.value_bytes;
        self.used_bytes += HEADER as u64 + payload_bytes;
        self.allocated_bytes += leaf.size;
        if page_count == 1 {
            self.single_page_leaf_bytes += payload_bytes;
        } else {
            self.multi_page_leaf_pages += page_count;
        }
    }

    pub(super) fn record_count(&self) -> u64 {
        self.facts.rows
    }

    /// Estimates the number of leaf pages that the bucket needs after defragmentation.
    pub(super) fn estimate_defragmented_pages(&self, page_size: u64) -> u64 {
        let bytes_per_page = page_size.saturating_sub(HEADER as u64) * DEFRAG_FILL_PERCENT / 100;
        self.single_page_leaf_bytes.div_ceil(bytes_per_page.max(1)) + self.multi_page_leaf_pages
    }

    pub(super) fn into_facts(mut self) -> BucketFacts {
        self.facts.fill_percent = percent(self.used_bytes, self.allocated_bytes);
        self.facts
    }
}

/// Returns `part` as a percentage of `whole`, rounded to one decimal place.
pub(super) fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        return 0.0;
    }
    (part as f64 / whole as f64 * 1000.0).round() / 10.0
}

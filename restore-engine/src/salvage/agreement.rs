//! Checks that a base database and a WAL belong to the same timeline.
//!
//! Raft indexes and terms restart after a restore, and member and cluster IDs can repeat. The
//! newest records of the base must therefore also match WAL entries up to its consistent index.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use etcdr_schemas::{EtcdVersion, Revision};

use super::base::Base;
use crate::Result;
use crate::format::buckets;
use crate::format::facts::read_alarm_kinds;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::format::request::{AuthChange, KvOperation, RaftProposal, RaftRequest};
use crate::format::wal::survey::{Survey, Tail};

/// The number of revisions to compare. Each has one bit in
/// [`CandidateWalEntry::matching_revision_mask`].
const COMPARED_REVISION_COUNT: usize = 8;
const MAX_RECORDS_PER_REVISION: i64 = 4;
/// The maximum number of revisions to search backward for records that survived compaction.
const MAX_PROBED_REVISIONS: usize = 256;
const MAX_CANDIDATE_ENTRIES: usize = 1 << 20;

/// The result of comparing a base with a WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Agreement {
    /// The newest records of the base match WAL entries up to its consistent index.
    Confirmed,
    /// No conflict was found, but the WAL has no writes up to the consistent index to compare with.
    NoEvidence,
    /// No conflict was found, but no write up to the consistent index matches the newest record.
    Unconfirmed,
    /// The WAL does not cover the base's consistent index.
    NotCovered,
    /// The base and the WAL belong to different timelines. The string gives the reason.
    Mismatch(String),
}

/// Compares a base with the WAL up to its consistent index.
///
/// # Errors
/// Fails if the base or the WAL cannot be read.
pub fn agreement(base: &Base, wal: &Survey) -> Result<Agreement> {
    let index = base.index();
    let tail = wal.tail(index);
    let Some(first) = tail.covered_from else { return Ok(Agreement::NotCovered) };
    if let Some(reason) = find_member_mismatch(base, wal)?.or(find_term_mismatch(base, wal, &tail)?)
    {
        return Ok(Agreement::Mismatch(reason));
    }

    let newest = NewestBaseRevisions::from_base(base)?;
    let candidates = CandidateWalEntries::collect(base, &newest, wal, &tail)?;
    let has_whole_history = first == 1 && wal.starts_at_bootstrap() && !candidates.is_truncated;
    Ok(match_revisions_to_entries(&newest, &candidates, has_whole_history))
}

/// Describes the mismatch if the member that wrote the WAL is not in the base and did not join
/// later.
fn find_member_mismatch(base: &Base, wal: &Survey) -> Result<Option<String>> {
    let listed = &base.facts().membership.members;
    let Some(owner) = wal.position().map(|wal| wal.member_id) else { return Ok(None) };
    let joined_later = wal.members().get(&owner).is_some_and(|added| *added > base.index())
        && listed.iter().any(|member| wal.members().contains_key(member));

    let was_removed =
        read_record(base, buckets::MEMBERS_REMOVED, owner.to_string().as_bytes())?.is_some();
    let matches = listed.is_empty() || listed.contains(&owner) || was_removed || joined_later;
    Ok((!matches).then(|| format!("member {owner}, which wrote the WAL, is not among its members")))
}

/// Describes the mismatch if the base and the WAL have different terms at the consistent index.
/// etcd 3.4 does not update the stored term, so only clusters running 3.5 or later are checked.
fn find_term_mismatch(base: &Base, wal: &Survey, tail: &Tail) -> Result<Option<String>> {
    let version = read_record(base, buckets::CLUSTER, buckets::cluster::VERSION)?;
    let version =
        version.and_then(|text| String::from_utf8(text).ok()?.parse::<EtcdVersion>().ok());
    let is_reliable = version.is_some_and(|version| version.minor >= 5);
    let stored = base.facts().raft_term.map(|term| term.0).filter(|term| is_reliable && *term > 0);

    let index = base.index();
    Ok(stored.zip(wal.term_at(tail, index)).filter(|(a, b)| a != b).map(|(stored, logged)| {
        format!("entry {index} has term {stored} in the database, but term {logged} in the WAL")
    }))
}

fn read_record(base: &Base, bucket: &[u8], key: &[u8]) -> Result<Option<Vec<u8>>> {
    base.db().bucket(bucket)?.map_or(Ok(None), |bucket| base.db().get(&bucket, key))
}

/// Matches the base's newest revisions against the candidate entries, both from newest to oldest.
/// Unmatched entries are assumed to have had no effect, except for puts that cannot fail.
fn match_revisions_to_entries(
    newest: &NewestBaseRevisions,
    candidates: &CandidateWalEntries,
    has_whole_history: bool,
) -> Agreement {
    let mut matched = 0;
    for candidate in candidates.entries.iter().rev() {
        if matched < newest.revisions.len()
            && candidate.matching_revision_mask & (1 << matched) != 0
        {
            matched += 1;
        } else if candidate.matching_revision_mask == 0
            && candidate.index > candidates.last_rejectable_index
            && (matched < newest.consecutive_count || newest.covers_whole_history)
        {
            return Agreement::Mismatch(format!(
                "the database lacks the write from WAL entry {}",
                candidate.index
            ));
        }
    }

    let is_all_matched = matched == newest.revisions.len();
    if has_whole_history && !is_all_matched {
        Agreement::Mismatch("the newest records in the database are not in the WAL".to_owned())
    } else if matched > 0 || is_all_matched && newest.covers_whole_history {
        Agreement::Confirmed
    } else if candidates.has_writes {
        Agreement::Unconfirmed
    } else {
        Agreement::NoEvidence
    }
}

/// The newest revisions of a base that still have records.
#[derive(Default)]
struct NewestBaseRevisions {
    /// The first few records of each revision, newest revision first.
    revisions: Vec<Vec<SampledRecord>>,
    /// The number of consecutive revisions, counting down from the current revision.
    consecutive_count: usize,
    /// Whether `revisions` covers everything since the cluster was created or restored with a bump.
    covers_whole_history: bool,
}

/// The key of a record, and a fingerprint of its value.
struct SampledRecord {
    key: Vec<u8>,
    /// The length and checksum of the value; `None` for a tombstone.
    value_fingerprint: Option<(usize, u32)>,
}

impl NewestBaseRevisions {
    fn from_base(base: &Base) -> Result<Self> {
        let facts = base.facts();
        let mut newest = Self::default();
        let last = facts.last_row.unwrap_or(Revision::FIRST);
        let mut is_consecutive = last == facts.revision;

        for main in (1..=last.0).rev().take(MAX_PROBED_REVISIONS) {
            let rows = sample_records(base, Revision(main))?;
            // A restore bumps the revision by writing a record with an empty key.
            if main == Revision::FIRST.0 || rows.iter().any(|row| row.key.is_empty()) {
                newest.covers_whole_history = is_consecutive;
                break;
            }
            if newest.revisions.len() == COMPARED_REVISION_COUNT {
                break;
            }

            is_consecutive &= !rows.is_empty();
            newest.consecutive_count += usize::from(is_consecutive);
            newest.revisions.extend((!rows.is_empty()).then_some(rows));
        }
        Ok(newest)
    }
}

fn sample_records(base: &Base, main: Revision) -> Result<Vec<SampledRecord>> {
    let mut rows = Vec::new();
    for sub in 0..MAX_RECORDS_PER_REVISION {
        for tombstone in [false, true] {
            let message = base.get_record(RowKey { main, sub, tombstone })?;
            rows.extend(message.as_deref().and_then(KeyValue::parse).map(|kv| SampledRecord {
                key: kv.key.to_vec(),
                value_fingerprint: (!tombstone).then(|| value_len_and_checksum(kv.value)),
            }));
        }
    }
    Ok(rows)
}

fn value_len_and_checksum(value: &[u8]) -> (usize, u32) {
    (value.len(), crc32c::crc32c(value))
}

impl SampledRecord {
    fn can_result_from(&self, request: &RaftRequest<'_>) -> bool {
        match request {
            RaftRequest::LeaseRevoke { .. } => self.value_fingerprint.is_none(),
            RaftRequest::Kv(operation) => operation.matches_recursively(&|operation| match (
                operation,
                self.value_fingerprint,
            ) {
                (KvOperation::Put(put), Some(value)) => {
                    put.key == self.key
                        && (put.ignore_value || value_len_and_checksum(put.value) == value)
                }
                (KvOperation::Delete { range, .. }, None) => range.contains(&self.key),
                _ => false,
            }),
            _ => false,
        }
    }
}

/// The WAL entries up to the consistent index that are relevant to the base's newest revisions.
#[derive(Default)]
struct CandidateWalEntries {
    entries: VecDeque<CandidateWalEntry>,
    is_truncated: bool,
    has_writes: bool,
    /// The last index at which an alarm or authentication could have rejected a write.
    last_rejectable_index: u64,
}

/// A WAL entry that could have produced one of the newest revisions, or an unconditional put.
struct CandidateWalEntry {
    index: u64,
    /// A bit mask in which bit N is set if the entry could have produced the Nth newest revision.
    matching_revision_mask: u8,
}

impl CandidateWalEntries {
    fn collect(
        base: &Base,
        newest: &NewestBaseRevisions,
        wal: &Survey,
        tail: &Tail,
    ) -> Result<Self> {
        let mut candidates = Self::default();
        wal.read(tail, 0..=base.index(), &mut |entry| {
            if let Some(proposal) = RaftProposal::decode(entry) {
                candidates.add(entry.index, &proposal.request, newest);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        let has_auth = read_record(base, buckets::AUTH, buckets::auth::ENABLED)? == Some(vec![1]);
        if has_auth || !read_alarm_kinds(base.db())?.is_empty() {
            candidates.last_rejectable_index = u64::MAX;
        }
        Ok(candidates)
    }

    fn add(&mut self, index: u64, request: &RaftRequest<'_>, newest: &NewestBaseRevisions) {
        if matches!(request, RaftRequest::Alarm { .. } | RaftRequest::Auth(AuthChange::Disable)) {
            self.last_rejectable_index = index;
        }
        self.has_writes |= matches!(request, RaftRequest::Kv(_)) && request.can_change_data();

        let mut matching_revision_mask = 0;
        for (bit, rows) in newest.revisions.iter().enumerate() {
            matching_revision_mask |=
                u8::from(rows.iter().all(|row| row.can_result_from(request))) << bit;
        }
        let is_unconditional = matches!(request, RaftRequest::Kv(KvOperation::Put(put))
            if put.lease == 0 && !put.ignore_value && !put.ignore_lease);
        if matching_revision_mask != 0 || is_unconditional {
            self.entries.push_back(CandidateWalEntry { index, matching_revision_mask });
        }
        if self.entries.len() > MAX_CANDIDATE_ENTRIES {
            self.entries.pop_front();
            self.is_truncated = true;
        }
    }
}

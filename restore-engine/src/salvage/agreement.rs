//! Checks that a base database is the result of a WAL's entries up to its consistent index.
//!
//! Raft indexes and terms restart after a restore, and member and cluster IDs can repeat. A
//! database also passes every page check if a page has kept its previous content. The records of
//! the base are therefore compared with every key change in the WAL (FORMATS.md 9.4).

use std::ops::ControlFlow;

use access::AccessHistory;
use etcdr_schemas::{Behavior, EtcdVersion, Progress, Revision};
use records::RecordIndex;
use writes::WriteComparison;

use super::base::Base;
use crate::format::buckets;
use crate::format::wal::survey::{Survey, Tail};
use crate::{Error, Result};

mod access;
mod effect;
mod inherited;
mod recent;
mod records;
mod writes;

/// The number of entries after the consistent index to read. etcd 3.4 does not advance that index
/// for a lease request, so the base may already reflect some of them.
const LOOKAHEAD_ENTRIES: u64 = 1000;

/// The verdict on a base and a WAL.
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
    /// The base contradicts the WAL. The string gives the reason.
    Mismatch(String),
}

/// The result of comparing a base with a WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The verdict.
    pub agreement: Agreement,
    /// Whether the member or the term shows that the WAL belongs to another timeline. Any other
    /// mismatch can also be corruption of the base.
    pub is_foreign_wal: bool,
    /// The revision up to which the base was not compared, or `None` if the WAL has its whole
    /// history.
    pub unchecked_revision: Option<Revision>,
    /// The number of requests without a record in the base for which it is unknown whether they
    /// should have one.
    pub undecided_requests: u64,
}

/// Compares a base with the WAL up to its consistent index.
///
/// # Errors
/// Fails if the base or the WAL cannot be read, or if `progress` stops the comparison.
pub fn compare_with_wal(base: &Base, wal: &Survey, progress: &dyn Progress) -> Result<Comparison> {
    let tail = wal.tail(base.index());
    let unchecked = |agreement| Comparison {
        is_foreign_wal: matches!(agreement, Agreement::Mismatch(_)),
        agreement,
        unchecked_revision: Some(base.facts().revision),
        undecided_requests: 0,
    };
    if tail.covered_from.is_none() {
        return Ok(unchecked(Agreement::NotCovered));
    }
    match find_member_mismatch(base, wal)?.or(find_term_mismatch(base, wal, &tail)?) {
        Some(reason) => Ok(unchecked(Agreement::Mismatch(reason))),
        None => compare_writes(base, wal, &tail, progress),
    }
}

fn compare_writes(
    base: &Base,
    wal: &Survey,
    tail: &Tail,
    progress: &dyn Progress,
) -> Result<Comparison> {
    let index = RecordIndex::build(base, progress)?;
    let mut comparison = WriteComparison::new(base, &index, AccessHistory::read(base, wal, tail)?)?;
    let mut has_whole_history = tail.covered_from == Some(1) && wal.starts_at_bootstrap();
    let last = base.index().saturating_add(LOOKAHEAD_ENTRIES).min(tail.last);
    wal.read_backward(tail, last, &mut |entry| {
        progress.go_on().map_err(|source| Error::Source { source })?;
        if comparison.step_back(entry, wal.is_contested(tail, entry.index))? {
            return Ok(ControlFlow::Continue(()));
        }
        has_whole_history = false;
        Ok(ControlFlow::Break(()))
    })?;

    let findings = comparison.finish(has_whole_history)?;
    let unchecked_revision = findings.unmatched_revision;
    let agreement = match findings.conflict {
        Some(reason) => Agreement::Mismatch(reason),
        None if findings.has_matches || findings.has_nothing_to_match => Agreement::Confirmed,
        None if findings.has_writes => Agreement::Unconfirmed,
        None => Agreement::NoEvidence,
    };
    // Without the whole history, even a base without older records may have lost some.
    let oldest = base.facts().compact_revision.unwrap_or(Revision::FIRST);
    Ok(Comparison {
        agreement,
        is_foreign_wal: false,
        unchecked_revision: unchecked_revision.or((!has_whole_history).then_some(oldest)),
        undecided_requests: findings.undecided_requests,
    })
}

/// Describes the mismatch if the member that wrote the WAL is not in the base and did not join
/// later.
fn find_member_mismatch(base: &Base, wal: &Survey) -> Result<Option<String>> {
    let listed = &base.facts().membership.members;
    let Some(owner) = wal.position().map(|wal| wal.member_id) else { return Ok(None) };
    let joined_later = wal.members().get(&owner).is_some_and(|added| *added > base.index())
        && listed.iter().any(|member| wal.members().contains_key(member));

    let was_removed =
        base.read_bucket_record(buckets::MEMBERS_REMOVED, owner.to_string().as_bytes())?.is_some();
    let matches = listed.is_empty() || listed.contains(&owner) || was_removed || joined_later;
    Ok((!matches).then(|| format!("member {owner}, which wrote the WAL, is not among its members")))
}

/// Describes the mismatch if the base and the WAL have different terms at the consistent index.
/// etcd 3.4 does not update the stored term, so only clusters running 3.5 or later are checked.
fn find_term_mismatch(base: &Base, wal: &Survey, tail: &Tail) -> Result<Option<String>> {
    let version = base.read_bucket_record(buckets::CLUSTER, buckets::cluster::VERSION)?;
    let version =
        version.and_then(|text| String::from_utf8(text).ok()?.parse::<EtcdVersion>().ok());
    let is_reliable = version.is_some_and(|version| version.has(Behavior::StoresRaftTerm))
        && !wal.is_contested(tail, base.index());
    let stored = base.facts().raft_term.map(|term| term.0).filter(|term| is_reliable && *term > 0);

    let index = base.index();
    Ok(stored.zip(wal.term_at(tail, index)).filter(|(a, b)| a != b).map(|(stored, logged)| {
        format!("entry {index} has term {stored} in the database, but term {logged} in the WAL")
    }))
}

//! Determines from HashKV values whether the members have the same data, and which ones to save.
//!
//! A HashKV value depends on both the requested revision and the compact revision, so two hashes
//! are compared only if both revisions match. A cached hash carries the compact revision that it
//! was computed with. This module does no I/O; [`super::hash_requests`] requests the hashes.

use std::collections::BTreeMap;

use etcdr_schemas::manifest::{Dissent, HashKv, Unasked};
use etcdr_schemas::{MemberId, Revision};

use super::query::FailedQuery;

/// The result of requesting one member's hash.
#[derive(Debug, Clone)]
pub(crate) struct HashResponse {
    pub(crate) member: MemberId,
    /// The member's hash, or the reason why there is none.
    pub(crate) result: Result<MemberHash, MissingHashReason>,
}

/// The reason why a member has no hash to compare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MissingHashReason {
    /// The request failed unexpectedly, which needs attention.
    Failed(FailedQuery),
    /// The member cannot or need not provide a hash, or is already known to be unreachable.
    Skipped(String),
}

/// A member's HashKV value, with the compact revision that the value depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberHash {
    pub(crate) compact_revision: i64,
    pub(crate) hash: u32,
}

/// The outcome of comparing the members' hashes.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct HashVerdict {
    /// The hashes to record in the manifest, or `None` if no member returned a hash.
    pub(crate) hash_kv: Option<HashKv>,
    /// The reasons to mark the snapshot as suspect.
    pub(crate) suspect_reasons: Vec<String>,
    /// The queries that failed unexpectedly.
    pub(crate) failed_queries: Vec<FailedQuery>,
    /// The members with comparable hashes, grouped by hash. The largest group comes first.
    groups: Vec<SameHashGroup>,
}

/// A group of members that returned the same hash.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SameHashGroup {
    hash: MemberHash,
    members: Vec<MemberId>,
}

impl HashVerdict {
    /// Creates the verdict for a comparison that did not run because a preceding query failed.
    pub(crate) fn from_failed_query(failure: FailedQuery) -> Self {
        Self { failed_queries: vec![failure], ..Self::default() }
    }

    /// Returns `true` if more than half of the comparable hashes are equal.
    pub(crate) fn has_majority(&self) -> bool {
        let total_members: usize = self.groups.iter().map(|group| group.members.len()).sum();
        self.groups.first().is_some_and(|group| group.members.len() * 2 > total_members)
    }

    /// Returns the groups of members that each need a snapshot.
    ///
    /// If there is a majority, this is only the majority. Otherwise it is every group, starting
    /// with the one that contains `source`. The list is empty if no hashes were compared.
    pub(crate) fn member_groups_to_save(&self, source: MemberId) -> Vec<Vec<MemberId>> {
        let groups = self.groups.iter().map(|group| group.members.clone());
        if self.has_majority() {
            return groups.take(1).collect();
        }

        let (with_source, others): (Vec<_>, Vec<_>) =
            groups.partition(|members| members.contains(&source));
        with_source.into_iter().chain(others).collect()
    }

    /// Returns this verdict as it applies to a snapshot taken from `source`.
    pub(crate) fn for_source_member(&self, source: MemberId) -> Self {
        let mut verdict = self.clone();
        let Some(hash_kv) = &mut verdict.hash_kv else { return verdict };

        // The source's group is recorded as `agreed`, even if it is not a majority.
        if let Some(group) = self.groups.iter().find(|group| group.members.contains(&source)) {
            let others = self.groups.iter().filter(|other| *other != group);
            hash_kv.hash = group.hash.hash;
            hash_kv.agreed = group.members.clone();
            hash_kv.dissented = others.flat_map(SameHashGroup::mismatch_entries).collect();
        }

        verdict.suspect_reasons = self.describe_mismatches(hash_kv.revision, source);
        verdict
    }

    /// Returns the reasons to mark a snapshot of `source` as suspect: a member differs from the
    /// saved majority, the source is in the minority, or there is no majority.
    fn describe_mismatches(&self, revision: Revision, source: MemberId) -> Vec<String> {
        let has_majority = self.has_majority();
        let Some((largest, others)) =
            self.groups.split_first().filter(|(_, rest)| !rest.is_empty())
        else {
            return Vec::new();
        };

        if has_majority && largest.members.contains(&source) {
            let members = others.iter().flat_map(|group| &group.members);
            return members.map(|member| describe_hash_mismatch(revision, *member)).collect();
        }

        let opponents = if has_majority {
            "the majority of members"
        } else {
            "other members, and there is no majority"
        };
        let describe_group = |group: &SameHashGroup| {
            let member_ids: Vec<_> = group.members.iter().map(ToString::to_string).collect();
            member_ids.join(", ")
        };
        let groups = self.groups.iter().map(describe_group).collect::<Vec<_>>().join(" against ");
        vec![format!(
            "HashKV mismatch at revision {revision}: member {source}, the source of this snapshot, \
             disagrees with {opponents} ({groups})"
        )]
    }
}

impl SameHashGroup {
    /// Returns a mismatch entry for each member of this group.
    fn mismatch_entries(&self) -> impl Iterator<Item = Dissent> {
        let hash = self.hash.hash;
        self.members.iter().map(move |member| Dissent { member_id: *member, hash })
    }
}

/// Compares the members' hashes at `revision`, for a snapshot taken from `source`.
pub(crate) fn compare_hashes(
    revision: Revision,
    source: MemberId,
    responses: &[HashResponse],
) -> HashVerdict {
    let mut members_by_hash: BTreeMap<MemberHash, Vec<MemberId>> = BTreeMap::new();
    let mut unknown = Vec::new();
    let mut failed_queries = Vec::new();
    for response in responses {
        match &response.result {
            Ok(hash) => members_by_hash.entry(*hash).or_default().push(response.member),
            Err(MissingHashReason::Failed(failure)) => {
                failed_queries.push(failure.clone());
                let reason = failure.reason.clone();
                unknown.push(Unasked { member_id: response.member, reason });
            }
            Err(MissingHashReason::Skipped(reason)) => {
                unknown.push(Unasked { member_id: response.member, reason: reason.clone() });
            }
        }
    }

    let Some(top_hash) = most_common_hash(&members_by_hash, source) else {
        return HashVerdict { failed_queries, ..HashVerdict::default() };
    };

    let top_members = members_by_hash.remove(&top_hash).unwrap_or_default();
    let mut groups = vec![SameHashGroup { hash: top_hash, members: top_members }];
    for (hash, members) in members_by_hash {
        if hash.compact_revision == top_hash.compact_revision {
            groups.push(SameHashGroup { hash, members });
        } else {
            let reason = format!(
                "the member was compacted at a different revision ({}), so its hash is not \
                 comparable",
                hash.compact_revision
            );
            let to_entry = |member_id| Unasked { member_id, reason: reason.clone() };
            unknown.extend(members.into_iter().map(to_entry));
        }
    }

    let agreed = groups.first().map(|group| group.members.clone()).unwrap_or_default();
    let dissented: Vec<_> =
        groups.iter().skip(1).flat_map(SameHashGroup::mismatch_entries).collect();
    let MemberHash { compact_revision, hash } = top_hash;
    let hash_kv = HashKv { revision, compact_revision, hash, agreed, dissented, unknown };
    let verdict =
        HashVerdict { hash_kv: Some(hash_kv), suspect_reasons: Vec::new(), failed_queries, groups };
    verdict.for_source_member(source)
}

/// Describes a member whose hash differs from the saved majority's hash.
fn describe_hash_mismatch(revision: Revision, member: MemberId) -> String {
    format!(
        "HashKV mismatch at revision {revision}: member {member} disagrees with the majority. This \
         snapshot contains the majority's data"
    )
}

/// Returns the hash that most members reported. In a tie, the source's hash wins.
fn most_common_hash(
    members_by_hash: &BTreeMap<MemberHash, Vec<MemberId>>,
    source: MemberId,
) -> Option<MemberHash> {
    members_by_hash
        .iter()
        .max_by_key(|(_, members)| (members.len(), members.contains(&source)))
        .map(|(hash, _)| *hash)
}

#[cfg(test)]
mod tests {
    use super::super::query::OptionalEtcdQuery;
    use super::*;

    fn response(member: u64, compact_revision: i64, hash: u32) -> HashResponse {
        HashResponse { member: MemberId(member), result: Ok(MemberHash { compact_revision, hash }) }
    }

    #[test]
    fn members_with_equal_hashes_agree() {
        let verdict = compare_hashes(
            Revision(9),
            MemberId(2),
            &[response(1, 4, 77), response(2, 4, 77), response(3, 4, 77)],
        );
        let hash_kv = verdict.hash_kv.unwrap();
        assert_eq!((hash_kv.hash, hash_kv.agreed.len()), (77, 3));
        assert!(verdict.suspect_reasons.is_empty() && verdict.failed_queries.is_empty());
    }

    #[test]
    fn source_in_the_minority_is_suspect() {
        let responses = [response(1, 4, 77), response(2, 4, 78), response(3, 4, 77)];
        let verdict = compare_hashes(Revision(9), MemberId(2), &responses);
        let hash_kv = verdict.hash_kv.unwrap();
        assert_eq!(hash_kv.hash, 78, "what is saved is what agrees with the source");
        assert_eq!(hash_kv.dissented.len(), 2);
        assert!(
            verdict.suspect_reasons[0].contains("disagrees with the majority"),
            "{:?}",
            verdict.suspect_reasons
        );
    }

    #[test]
    fn majority_is_saved_and_the_mismatching_member_is_reported() {
        let responses = [response(1, 4, 77), response(2, 4, 78), response(3, 4, 77)];
        let verdict = compare_hashes(Revision(9), MemberId(2), &responses);
        assert_eq!(verdict.member_groups_to_save(MemberId(2)), [[MemberId(1), MemberId(3)]]);

        let majority_verdict = verdict.for_source_member(MemberId(3));
        let hash_kv = majority_verdict.hash_kv.as_ref().unwrap();
        assert_eq!((hash_kv.hash, hash_kv.agreed.len()), (77, 2));
        assert_eq!(hash_kv.dissented, [Dissent { member_id: MemberId(2), hash: 78 }]);
        assert!(
            majority_verdict.suspect_reasons[0].contains("member 2 disagrees with the majority"),
            "{majority_verdict:?}"
        );
    }

    #[test]
    fn without_a_majority_every_group_is_saved_as_suspect() {
        let verdict =
            compare_hashes(Revision(9), MemberId(2), &[response(1, -1, 1), response(2, -1, 2)]);
        assert!(!verdict.has_majority());
        assert_eq!(verdict.member_groups_to_save(MemberId(2)), [[MemberId(2)], [MemberId(1)]]);

        for (member, hash) in [(1, 1), (2, 2)] {
            let group_verdict = verdict.for_source_member(MemberId(member));
            assert_eq!(group_verdict.hash_kv.unwrap().hash, hash);
            assert!(
                group_verdict.suspect_reasons[0].contains("no majority"),
                "{:?}",
                group_verdict.suspect_reasons
            );
        }
    }

    #[test]
    fn different_compact_revision_is_not_a_mismatch() {
        let verdict =
            compare_hashes(Revision(9), MemberId(1), &[response(1, 4, 1), response(2, 3, 2)]);
        let hash_kv = verdict.hash_kv.unwrap();
        assert!(hash_kv.dissented.is_empty() && verdict.suspect_reasons.is_empty());
        assert_eq!(hash_kv.unknown.len(), 1);
    }

    #[test]
    fn failed_query_is_not_counted_as_agreement() {
        let failure =
            FailedQuery::new(OptionalEtcdQuery::HashKv(MemberId(1)), "connection refused");
        let response = HashResponse {
            member: MemberId(1),
            result: Err(MissingHashReason::Failed(failure.clone())),
        };
        let verdict = compare_hashes(Revision(9), MemberId(1), &[response]);
        assert!(verdict.hash_kv.is_none());
        assert_eq!(verdict.failed_queries, [failure]);
    }
}

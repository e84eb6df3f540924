//! Compares the members' hashes before a snapshot, and builds the manifest fields for the result.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::manifest::{
    Agreement, AgreementKind, ComputedHashes, FullAgreement, HashKv, Manifest,
};
use etcdr_schemas::{ClusterId, SnapshotId};

use super::SaveRequest;
use super::agreement::{self, HashVerdict, MissingHashReason};
use super::hash_requests::{self, MemberToHash};
use super::health::ClusterHealth;
use super::policy::{self, HashComparisonPlan, HashTiming};
use super::source::SourceMember;

/// The comparison state that the cluster's most recent snapshot manifest records.
#[derive(Debug, Clone, Default)]
pub(crate) struct PreviousHashComparison {
    /// The most recent full comparison.
    pub(crate) last_full_comparison: Option<FullAgreement>,
    /// The members that had no cached hash for the latest compaction, and had to compute one.
    pub(crate) uncached_hashes: Option<ComputedHashes>,
}

impl PreviousHashComparison {
    /// Returns the comparison state of the newest snapshot of the etcd cluster `cluster_id`, or an
    /// empty state if there is none. `recent` is ordered newest first.
    pub(crate) fn find(recent: &[Manifest], cluster_id: Option<ClusterId>) -> Self {
        let is_same_cluster =
            |manifest: &&Manifest| cluster_id.is_some() && manifest.cluster_id == cluster_id;
        recent.iter().find(is_same_cluster).map(Self::from_manifest).unwrap_or_default()
    }

    fn from_manifest(manifest: &Manifest) -> Self {
        let uncached_hashes =
            manifest.agreement.as_ref().and_then(|agreement| agreement.computed.clone());
        Self { last_full_comparison: manifest.last_full(), uncached_hashes }
    }
}

/// The method and the result of comparing the members' hashes.
#[derive(Debug, Clone)]
pub(crate) struct HashComparison {
    pub(crate) verdict: HashVerdict,
    method: AgreementKind,
    /// The reason why the comparison was skipped, or used cached hashes instead of a full HashKV.
    method_reason: Option<String>,
    /// The most recent full comparison before this one.
    last_full_comparison: Option<FullAgreement>,
    /// The members that had no cached hash for the latest compaction, and had to compute one.
    uncached_hashes: Option<ComputedHashes>,
    /// The time that the slowest member took in a full comparison. `None` unless every reachable
    /// voter was compared, so that a partial comparison does not count as done.
    slowest_hash_duration: Option<Duration>,
}

/// Compares the members' hashes, using the method that the policy of `request` selects.
pub(crate) async fn compare_member_hashes(
    source: &SourceMember,
    health: &ClusterHealth,
    request: &SaveRequest,
    previous: PreviousHashComparison,
    now: DateTime<Utc>,
) -> HashComparison {
    let policy = &request.agreement;
    let bytes_in_use = source.status().map_or(0, |status| status.db_size_in_use);
    let last_full = previous.last_full_comparison.as_ref();
    let HashComparisonPlan { method, method_reason: reason } =
        policy::plan_hash_comparison(policy, last_full, bytes_in_use, now);
    let timing = HashTiming::from_last_full(last_full, now);
    let expected_stall = policy::estimate_write_stall(timing, bytes_in_use);

    let empty = HashComparison {
        verdict: HashVerdict::default(),
        method: AgreementKind::None,
        method_reason: reason,
        last_full_comparison: previous.last_full_comparison,
        uncached_hashes: previous.uncached_hashes,
        slowest_hash_duration: None,
    };
    let skipped = |reason: String| HashComparison { method_reason: Some(reason), ..empty.clone() };

    if method == AgreementKind::None {
        return empty;
    }
    let Some(status) = source.status() else {
        return skipped("the source member did not report its member ID".to_owned());
    };
    if let Some(quorum) = health.lost_quorum() {
        return skipped(quorum.to_string());
    }

    // With several endpoints, the configured URL may belong to another member than the source.
    let pace = request.pace.as_ref().filter(|_| request.endpoints.len() == 1);
    let metrics_url = pace.and_then(|pace| pace.metrics_url.as_deref());
    let candidates = hash_requests::members_to_hash(source, metrics_url, health);
    match method {
        AgreementKind::Full => {
            // If the linearizable read failed, every member should still have the source's
            // revision.
            let revision = status.revision.max(health.revision);
            let timeout = hash_requests::full_hash_timeout(expected_stall);
            let (mut responses, slowest) =
                hash_requests::query_full_hashes(&candidates, revision, timeout).await;
            responses.extend(unreachable_responses(health));

            let verdict = agreement::compare_hashes(revision, status.member_id, &responses);
            let slowest_duration =
                all_candidates_compared(&verdict, &candidates).then_some(slowest);
            if verdict.hash_kv.is_some() {
                HashComparison { verdict, method, slowest_hash_duration: slowest_duration, ..empty }
            } else {
                HashComparison { verdict, ..skipped("no member returned its HashKV".to_owned()) }
            }
        }
        _ => {
            let may_compute = policy.permit_hash(timing, bytes_in_use).is_ok();
            compare_cached_hashes(source, health, &candidates, may_compute, empty).await
        }
    }
}

/// Returns `true` if every reachable member that serves HashKV was compared.
fn all_candidates_compared(verdict: &HashVerdict, candidates: &[MemberToHash<'_>]) -> bool {
    let Some(hash_kv) = &verdict.hash_kv else { return false };
    let was_compared = |candidate: &MemberToHash<'_>| {
        hash_kv.agreed.contains(&candidate.member)
            || hash_kv.dissented.iter().any(|dissent| dissent.member_id == candidate.member)
    };
    candidates.iter().filter(|candidate| candidate.serves_hash_kv()).all(was_compared)
}

/// Returns a response without a hash for each member that is already known to be unreachable.
fn unreachable_responses(health: &ClusterHealth) -> impl Iterator<Item = agreement::HashResponse> {
    health.failed_queries.iter().filter_map(|failure| {
        let member = failure.unreachable_member()?;
        let result = Err(MissingHashReason::Skipped(failure.reason.clone()));
        Some(agreement::HashResponse { member, result })
    })
}

/// Compares the hashes that the members cached during compaction. `empty` is the result to return,
/// with an added reason, if no comparison is possible.
async fn compare_cached_hashes(
    source: &SourceMember,
    health: &ClusterHealth,
    candidates: &[MemberToHash<'_>],
    may_compute: bool,
    empty: HashComparison,
) -> HashComparison {
    let skipped = |reason: &str| {
        let reason = match &empty.method_reason {
            Some(policy_reason) => format!("{policy_reason}; {reason}"),
            None => reason.to_owned(),
        };
        HashComparison { method_reason: Some(reason), ..empty.clone() }
    };

    let Some(source_id) = source.member_id() else { return empty };
    let voters = health.members.iter().filter(|member| !member.learner).count();
    if voters < 2 {
        return skipped("there is no other member to compare with");
    }
    if candidates.iter().all(|candidate| candidate.cached_hash_skip_reason().is_some()) {
        return skipped(
            "the members do not cache compaction hashes (this requires etcd 3.5.10 or later)",
        );
    }

    let compact_revision = match hash_requests::query_compact_revision(source).await {
        Ok(Some(revision)) => revision,
        Ok(None) => {
            return skipped("the cluster has never been compacted, so there is no cached hash");
        }
        Err(failure) => {
            let comparison = skipped("the compaction revision is unknown");
            let verdict = HashVerdict::from_failed_query(failure);
            return HashComparison { verdict, ..comparison };
        }
    };

    let hashes = hash_requests::query_cached_hashes(
        candidates,
        compact_revision,
        empty.uncached_hashes.as_ref(),
        may_compute,
    )
    .await;
    let mut responses = hashes.responses;
    responses.extend(unreachable_responses(health));

    let verdict = agreement::compare_hashes(hashes.revision, source_id, &responses);
    let uncached_hashes = hashes.uncached_hashes;
    if verdict.hash_kv.is_some() {
        HashComparison { verdict, method: AgreementKind::Cached, uncached_hashes, ..empty }
    } else {
        HashComparison { verdict, uncached_hashes, ..skipped("no member has a cached hash") }
    }
}

impl HashComparison {
    /// Returns this comparison as it applies to a snapshot taken from `source`.
    pub(crate) fn for_source_member(&self, source: &SourceMember) -> Self {
        let verdict = match source.member_id() {
            Some(member) => self.verdict.for_source_member(member),
            None => self.verdict.clone(),
        };
        Self { verdict, ..self.clone() }
    }

    /// Converts this comparison to the `hash_kv` and `agreement` fields of a snapshot manifest.
    pub(crate) fn into_manifest_fields(
        self,
        snapshot: SnapshotId,
        started_at: DateTime<Utc>,
        db_size_in_use: Option<u64>,
    ) -> (Option<HashKv>, Agreement) {
        let Self {
            verdict,
            method,
            method_reason: reason,
            last_full_comparison: last_full,
            uncached_hashes: computed,
            slowest_hash_duration: slowest_duration,
        } = self;
        let hashes = verdict.hash_kv;

        let current_full = slowest_duration.map(|slowest| FullAgreement {
            snapshot,
            at: started_at,
            slowest_ms: u64::try_from(slowest.as_millis()).ok(),
            db_size_in_use,
            dissent: hashes.as_ref().is_some_and(|hashes| !hashes.dissented.is_empty()),
        });
        let last_full = current_full.or(last_full);

        let (hash_kv, compared) = match method {
            AgreementKind::Full => (hashes, None),
            AgreementKind::Cached | AgreementKind::None => (None, hashes),
        };
        (hash_kv, Agreement { how: method, reason, compared, last_full, computed })
    }
}

//! Requests HashKV values from the members.
//!
//! The members are queried one at a time, and the leader last. A member blocks writes while it
//! computes a hash, so two concurrent requests could stall the cluster.
//!
//! A *full* hash is requested at a current revision, and every member has to compute it.
//!
//! Since etcd 3.5.5, a member also *caches* the hashes of its last ten compactions, each computed
//! relative to the preceding compaction. The hash of the latest compaction may be missing, after a
//! restart or while the compaction is still running, and the member then computes it. For any
//! earlier compaction, the member responds from its cache or returns an error, and never computes.
//! One member is therefore queried at the latest compaction. Its response names the preceding
//! compaction, at which all members are then queried. If computing a hash would block writes for
//! too long, that member must be one whose metrics show that it has finished the compaction.

use std::time::Duration;

use etcdr_node::{
    Client, ConnectOptions, Error as NodeError, HashKvReply, Metrics, response_timeout,
};
use etcdr_schemas::manifest::ComputedHashes;
use etcdr_schemas::{Behavior, MemberId, Revision};
use tokio::time::{Instant, sleep};

use super::agreement::{HashResponse, MemberHash, MissingHashReason};
use super::health::ClusterHealth;
use super::query::{
    ETCD_QUERY_TIMEOUT, FailedQuery, OptionalEtcdQuery, run_optional_query,
    run_optional_query_within,
};
use super::source::SourceMember;

/// A reachable member whose hash may be requested.
pub(crate) struct MemberToHash<'a> {
    pub(crate) member: MemberId,
    client: &'a Client,
    options: &'a ConnectOptions,
    /// The URL of the member's metrics, or `None` to read them from its client endpoint.
    metrics_url: Option<&'a str>,
    is_leader: bool,
    is_learner: bool,
    version: String,
}

/// The maximum number of retries while a follower has not yet reached the requested revision.
const MAX_CATCH_UP_RETRIES: u32 = 20;
/// The delay between retries while a follower catches up to the requested revision.
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the reachable members in query order: the source first, except that the leader is always
/// last.
pub(crate) fn members_to_hash<'a>(
    source: &'a SourceMember,
    source_metrics_url: Option<&'a str>,
    health: &'a ClusterHealth,
) -> Vec<MemberToHash<'a>> {
    let source_member =
        source.status().map(|status| (&source.client, &source.options, source_metrics_url, status));
    let others = health
        .other_members
        .iter()
        .map(|member| (&member.client, &member.options, None, &member.status));

    let mut candidates: Vec<MemberToHash<'_>> = source_member
        .into_iter()
        .chain(others)
        .map(|(client, options, metrics_url, status)| MemberToHash {
            member: status.member_id,
            client,
            options,
            metrics_url,
            is_leader: status.is_leader(),
            is_learner: status.learner,
            version: status.version.clone(),
        })
        .collect();
    candidates.sort_by_key(|candidate| candidate.is_leader);
    candidates
}

/// Requests each member's full hash at `revision`. Returns the responses, and the duration of the
/// slowest successful request.
pub(crate) async fn query_full_hashes(
    candidates: &[MemberToHash<'_>],
    revision: Revision,
    timeout: Duration,
) -> (Vec<HashResponse>, Duration) {
    let mut responses = Vec::new();
    let mut slowest = Duration::ZERO;

    for candidate in candidates {
        let start = Instant::now();
        let result = match candidate.skip_reason() {
            Some(reason) => Err(MissingHashReason::Skipped(reason)),
            None => {
                let query = OptionalEtcdQuery::HashKv(candidate.member);
                let request = hash_at(candidate.client, revision);
                let reply = run_optional_query_within(query, timeout, request).await;
                reply.map(to_member_hash).map_err(MissingHashReason::Failed)
            }
        };

        if result.is_ok() {
            slowest = slowest.max(start.elapsed());
        }
        responses.push(HashResponse { member: candidate.member, result });
    }
    (responses, slowest)
}

/// The members' hashes for one compaction.
#[derive(Debug, Default)]
pub(crate) struct CompactionHashes {
    /// The revision of the compaction whose hashes were requested.
    pub(crate) revision: Revision,
    pub(crate) responses: Vec<HashResponse>,
    /// The members that had no cached hash for the latest compaction, and had to compute one.
    pub(crate) uncached_hashes: Option<ComputedHashes>,
}

/// Requests the members' cached compaction hashes, avoiding requests that are known to make a
/// member compute a hash.
///
/// `compact_revision` is the latest compaction. `previously_computed` lists the members that had to
/// compute a hash for an earlier snapshot. Without `may_compute`, the requests also avoid members
/// that merely might compute one.
pub(crate) async fn query_cached_hashes(
    candidates: &[MemberToHash<'_>],
    compact_revision: Revision,
    previously_computed: Option<&ComputedHashes>,
    may_compute: bool,
) -> CompactionHashes {
    let is_known_uncached = |member| {
        previously_computed.is_some_and(|computed| {
            computed.revision == compact_revision && computed.members.contains(&member)
        })
    };

    // Query the latest compaction until a response names the preceding one.
    let mut latest_responses = Vec::new();
    let mut uncached_members = Vec::new();
    let mut preceding_compaction = None;
    for candidate in candidates {
        let mut skip_reason = candidate.cached_hash_skip_reason();
        if skip_reason.is_none() && is_known_uncached(candidate.member) {
            uncached_members.push(candidate.member);
            skip_reason = Some(format!(
                "the member has no cached hash for the compaction at revision {compact_revision}"
            ));
        }
        if skip_reason.is_none() && !may_compute && !candidate.has_finished_compacting().await {
            skip_reason = Some(format!(
                "the member's metrics do not show that it has cached the hash for the compaction \
                 at revision {compact_revision}"
            ));
        }
        let result = match skip_reason {
            Some(reason) => Err(MissingHashReason::Skipped(reason)),
            None => candidate.query_compaction_hash(compact_revision).await,
        };

        match &result {
            Ok(hash) if hash.compact_revision == compact_revision.0 => {
                uncached_members.push(candidate.member);
            }
            Ok(hash) if hash.compact_revision > 0 => {
                preceding_compaction = Some(Revision(hash.compact_revision));
            }
            _ => {}
        }
        latest_responses.push(HashResponse { member: candidate.member, result });
        if preceding_compaction.is_some() {
            break;
        }
    }

    let uncached_hashes = (!uncached_members.is_empty())
        .then_some(ComputedHashes { revision: compact_revision, members: uncached_members });
    let Some(revision) = preceding_compaction else {
        return CompactionHashes {
            revision: compact_revision,
            responses: latest_responses,
            uncached_hashes,
        };
    };

    // Query all members at the preceding compaction.
    let mut responses = Vec::new();
    for candidate in candidates {
        let result = match candidate.cached_hash_skip_reason() {
            Some(reason) => Err(MissingHashReason::Skipped(reason)),
            None => candidate.query_compaction_hash(revision).await,
        };
        responses.push(HashResponse { member: candidate.member, result });
    }
    CompactionHashes { revision, responses, uncached_hashes }
}

impl MemberToHash<'_> {
    /// Returns the reason why this member cannot serve HashKV, if any. Learners serve only status
    /// requests, serializable reads and snapshots.
    fn skip_reason(&self) -> Option<String> {
        self.is_learner.then(|| "learners do not serve HashKV".to_owned())
    }

    /// Returns `true` if this member can take part in a full comparison.
    pub(crate) fn serves_hash_kv(&self) -> bool {
        self.skip_reason().is_none()
    }

    /// Returns the reason why this member cannot provide a cached hash, if any.
    pub(crate) fn cached_hash_skip_reason(&self) -> Option<String> {
        let reason = self.skip_reason();
        if reason.is_none() && !Behavior::CachesCompactionHashes.is_in(&self.version) {
            return Some(format!("etcd {} does not cache compaction hashes", self.version));
        }
        reason
    }

    /// Returns `true` if the member's metrics show that it has finished its latest compaction since
    /// it started, which leaves the hash in its cache.
    async fn has_finished_compacting(&self) -> bool {
        let request = Metrics::has_finished_compacting(self.options, self.metrics_url);
        matches!(response_timeout(ETCD_QUERY_TIMEOUT, request).await, Ok(Ok(true)))
    }

    /// Requests the hash of the compaction at `revision`. The member responds from its cache, but
    /// may compute the hash if this is the latest compaction.
    async fn query_compaction_hash(
        &self,
        revision: Revision,
    ) -> Result<MemberHash, MissingHashReason> {
        let query = OptionalEtcdQuery::HashKv(self.member);
        let request = async {
            match self.client.hash_kv(Some(revision)).await {
                Ok(reply) => Ok(Some(reply)),
                Err(NodeError::Revision { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };

        match run_optional_query(query, request).await {
            Ok(Some(reply)) => Ok(to_member_hash(reply)),
            Ok(None) => Err(MissingHashReason::Skipped(format!(
                "the member has no cached hash for the compaction at revision {revision}"
            ))),
            Err(failure) => Err(MissingHashReason::Failed(failure)),
        }
    }
}

fn to_member_hash(reply: HashKvReply) -> MemberHash {
    MemberHash { compact_revision: reply.compact_revision, hash: reply.hash }
}

/// Requests a member's HashKV at a recent revision, retrying briefly if the member has not applied
/// that revision yet.
///
/// # Errors
/// Returns the errors of [`Client::hash_kv`].
pub async fn hash_at(client: &Client, revision: Revision) -> Result<HashKvReply, NodeError> {
    let mut retries = 0;
    loop {
        match client.hash_kv(Some(revision)).await {
            Err(NodeError::Revision { message, .. })
                if message.contains("future") && retries < MAX_CATCH_UP_RETRIES =>
            {
                retries += 1;
                sleep(CATCH_UP_RETRY_INTERVAL).await;
            }
            // Older versions of etcd hash the compact revision only if it is the current one, and
            // only if the request names no revision.
            Err(error @ NodeError::Revision { .. })
                if client.status().await.is_ok_and(|status| status.revision == revision) =>
            {
                let reply = client.hash_kv(None).await?;
                return if reply.revision == revision { Ok(reply) } else { Err(error) };
            }
            result => return result,
        }
    }
}

/// Returns the source member's compact revision, or `None` if it has never been compacted.
pub(crate) async fn query_compact_revision(
    source: &SourceMember,
) -> Result<Option<Revision>, FailedQuery> {
    run_optional_query(OptionalEtcdQuery::CompactRevision, source.client.compact_revision(None))
        .await
}

/// Returns the timeout for one member's full hash, given the expected duration of the request.
pub(crate) fn full_hash_timeout(expected: Duration) -> Duration {
    expected.saturating_mul(8).max(ETCD_QUERY_TIMEOUT * 2)
}

//! Compares the members' HashKV values and records them, so that a restore can be verified.
//!
//! A member blocks writes while it computes a hash, so new hashes are requested rarely, and only
//! within `agreement.max_stall`. Since etcd 3.5.5, a member caches the hashes of its recent
//! compactions, and reading those costs nothing. Kubernetes compacts every five minutes.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, HashKvReply, response_timeout};
use etcdr_schemas::manifest::HashKv;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{Behavior, MemberId, Revision};
use tokio::time::Instant;

use super::archiver::{Archiver, other_voting_members};
use crate::Error;
use crate::save::policy::HashTiming;
use crate::save::{
    ETCD_QUERY_TIMEOUT, HashResponse, MemberHash, compare_hashes, connect_to_member, hash_at,
};

/// The minimum time between two hashes that the members must compute. It also delays the first
/// hash, because an agent in a restart loop would otherwise block writes on every start.
const MIN_HASH_INTERVAL: Duration = Duration::from_secs(300);

/// The time after which a skipped hash is considered again. The shortest `agreement.window` lasts
/// one minute.
const SKIPPED_HASH_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Schedules HashKV comparisons and chooses the revision to hash.
#[derive(Debug)]
pub(super) struct MemberHashChecker {
    /// The time at which the members must next compute a hash.
    next_hash_due_at: Instant,
    /// The time at which the members last computed a hash.
    last_computed_at: Option<Instant>,
    /// The duration of the last hash that the members computed.
    timing: Option<HashTiming>,
    started_at: Instant,
    /// Whether the last due hash was skipped, which has then been logged.
    is_skipping: bool,
    /// A compact revision whose hash the members have cached.
    cached_hash_revision: Option<Revision>,
    /// The last revision of the newest segment that differed from the changes on another member.
    mismatch_until: Option<Revision>,
}

impl MemberHashChecker {
    /// Creates a checker that makes the members compute a hash once per `interval`. `timing` is
    /// from the last full comparison of a save.
    pub(super) fn new(interval: Duration, timing: Option<HashTiming>) -> Self {
        Self {
            started_at: Instant::now(),
            next_hash_due_at: Instant::now() + interval.min(MIN_HASH_INTERVAL),
            last_computed_at: None,
            timing,
            is_skipping: false,
            cached_hash_revision: None,
            mismatch_until: None,
        }
    }

    /// Records a new compaction, given the compact revision that preceded it.
    ///
    /// For the previous compaction, a member either returns a cached hash or rejects the request.
    /// For the newest compaction, the member might have to compute the hash.
    pub(super) fn record_compaction(&mut self, previous: Option<Revision>) {
        self.cached_hash_revision = previous.or(self.cached_hash_revision);
    }

    /// Records that another member had different changes up to `revision`, and schedules an early
    /// hash comparison to determine which member is correct.
    pub(super) fn record_mismatch(&mut self, revision: Option<Revision>) {
        if revision > self.mismatch_until {
            self.mismatch_until = revision;
            let earliest =
                self.last_computed_at.map_or_else(Instant::now, |time| time + MIN_HASH_INTERVAL);
            self.next_hash_due_at = self.next_hash_due_at.min(earliest);
        }
    }

    /// Compares the members' hashes at revision `last` if a new hash is due and permitted, or else
    /// at a cached compact revision. Returns `None` if no hash was obtained.
    ///
    /// # Errors
    /// Returns [`Error::Outvoted`] if the watched member's data differs from the majority's.
    pub(super) async fn compare_if_due(
        &mut self,
        client: &Client,
        archiver: &Archiver<'_>,
        last: Revision,
    ) -> Result<Option<StreamHash>, Error> {
        let options = &archiver.settings.own_member()?;
        let bytes_to_hash = self.bytes_to_hash_now(client, archiver).await;

        let comparison = if bytes_to_hash.is_some() {
            collect_member_hashes(client, options, last, |_| true).await
        } else if let Some(cached_revision) = self.cached_hash_revision.take() {
            let has_cache = |version: &str| Behavior::CachesCompactionHashes.is_in(version);
            collect_member_hashes(client, options, cached_revision, has_cache).await
        } else {
            None
        };
        let Some((own_id, reported, slowest)) = comparison else { return Ok(None) };

        if let Some(bytes_in_use) = bytes_to_hash {
            let now = Instant::now();
            self.timing = Some(HashTiming { duration: slowest, bytes_in_use });
            self.last_computed_at = Some(now);
            self.next_hash_due_at = now + archiver.settings.config.stream.prove.0;
        }

        (archiver.compared)(&reported);
        if reported.dissented.iter().any(|dissenter| dissenter.member_id == own_id) {
            Err(Error::Outvoted { member: own_id, revision: reported.revision })
        } else {
            Ok(Some(reported))
        }
    }

    /// Returns the size in use of the member's database, if a new hash is due and permitted.
    async fn bytes_to_hash_now(&mut self, client: &Client, archiver: &Archiver<'_>) -> Option<u64> {
        if Instant::now() < self.next_hash_due_at {
            return None;
        }

        let bytes_in_use = client.status().await.ok()?.db_size_in_use;
        let age = self.last_computed_at.unwrap_or(self.started_at).elapsed();
        self.timing = self.timing.and_then(|timing| timing.unless_expired(age));
        let Err(reason) = archiver.agreement_policy().permit_hash(self.timing, bytes_in_use) else {
            self.is_skipping = false;
            return Some(bytes_in_use);
        };

        if !std::mem::replace(&mut self.is_skipping, true) {
            tracing::info!(%reason, "skipping the HashKV for `stream.prove`");
        }
        let interval = archiver.settings.config.stream.prove.0;
        self.next_hash_due_at = Instant::now() + interval.min(SKIPPED_HASH_RETRY_INTERVAL);
        None
    }
}

/// Requests the hash at `revision` from the watched member and then from the other members.
///
/// The members are queried one at a time and the leader last, because a member blocks writes while
/// it computes a hash. Other members are skipped unless `is_supported` accepts their version.
///
/// Returns the watched member's ID, the result and the duration of the slowest request, or `None`
/// if the watched member returns no hash.
async fn collect_member_hashes(
    client: &Client,
    options: &ConnectOptions,
    revision: Revision,
    is_supported: fn(&str) -> bool,
) -> Option<(MemberId, StreamHash, Duration)> {
    let started_at = Instant::now();
    let reply = client.hash_kv(Some(revision)).await;
    let reply = reply.inspect_err(|error| tracing::debug!(%error, "cannot get the HashKV")).ok()?;
    let mut slowest = started_at.elapsed();
    let own_id = reply.member_id;
    let mut answers = vec![to_hash_response(&reply)];

    for member in other_voting_members(client, own_id).await {
        let request = async {
            let (client, _) = connect_to_member(&member, options).await.ok()?;
            if !is_supported(&client.status().await.ok()?.version) {
                return None;
            }
            let started_at = Instant::now();
            Some((hash_at(&client, revision).await.ok()?, started_at.elapsed()))
        };
        match response_timeout(ETCD_QUERY_TIMEOUT, request).await {
            Ok(Some((reply, duration))) => {
                slowest = slowest.max(duration);
                answers.push(to_hash_response(&reply));
            }
            _ => tracing::debug!(
                member = %member.id,
                "skipping the hash comparison for this member"
            ),
        }
    }

    // The majority determines the correct hash. Without a majority, the watched member does.
    let verdict = compare_hashes(revision, own_id, &answers);
    let right = *verdict.member_groups_to_save(own_id).first()?.first()?;
    let reported = verdict.for_source_member(right).hash_kv?;
    for other in &reported.dissented {
        let other = other.member_id;
        tracing::error!(
            %right,
            %other,
            %revision,
            "hash mismatch: a member's data differs from that of the other members"
        );
    }

    let HashKv { compact_revision, hash, agreed, dissented, .. } = reported;
    Some((own_id, StreamHash { revision, compact_revision, hash, agreed, dissented }, slowest))
}

fn to_hash_response(reply: &HashKvReply) -> HashResponse {
    let HashKvReply { member_id, compact_revision, hash, .. } = *reply;
    HashResponse { member: member_id, result: Ok(MemberHash { compact_revision, hash }) }
}

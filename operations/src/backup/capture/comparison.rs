//! Compares the members before a capture, as the policy says, and what the manifest records of it.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::Repository;
use etcdr_schemas::manifest::{
    Agreement, AgreementKind, ComputedHashes, FullAgreement, HashKv, Manifest,
};
use etcdr_schemas::{ClusterId, ClusterName, SnapshotId};

use super::agreement::{self, NoHash, Verdict};
use super::compare::{self, Voice};
use super::health::Health;
use super::policy::{self, AgreementPolicy, Plan};
use super::source::Source;

/// What earlier snapshots of the cluster say of comparisons.
#[derive(Debug, Clone, Default)]
pub(crate) struct Earlier {
    pub(crate) last_full: Option<FullAgreement>,
    pub(crate) computed: Option<ComputedHashes>,
}

/// Snapshots that are looked at: the newest may be of another cluster of this name.
const LOOKED_AT: usize = 8;

/// Longest wait for them: without them, the members are compared as if there were none.
const STORE_PATIENCE: Duration = Duration::from_secs(3);

/// What the newest snapshots of this cluster say.
pub(crate) async fn earlier(
    repository: &Repository,
    name: &ClusterName,
    cluster: Option<ClusterId>,
) -> Earlier {
    let read = async {
        let ids = repository.list(name).await.ok()?.ids;
        let newest: Vec<SnapshotId> = ids.into_iter().take(LOOKED_AT).collect();
        let (manifests, _) = repository.manifests(name, &newest).await;
        let same = |manifest: &Manifest| cluster.is_some() && manifest.cluster_id == cluster;
        manifests.into_iter().map(|loaded| loaded.manifest).find(same).map(|one| of(&one))
    };
    tokio::time::timeout(STORE_PATIENCE, read).await.ok().flatten().unwrap_or_default()
}

/// What one manifest says.
fn of(manifest: &Manifest) -> Earlier {
    let computed = manifest.agreement.as_ref().and_then(|agreement| agreement.computed.clone());
    Earlier { last_full: manifest.last_full(), computed }
}

/// How the members were compared, and with what result.
#[derive(Debug, Clone)]
pub(crate) struct Comparison {
    pub(crate) verdict: Verdict,
    how: AgreementKind,
    reason: Option<String>,
    last_full: Option<FullAgreement>,
    computed: Option<ComputedHashes>,
    /// Of a full comparison: how long the slowest member took; absent where one that answers was
    /// not compared, so that it does not count as done.
    complete: Option<Duration>,
}

/// Compares the members of a cluster.
pub(crate) async fn compare(
    source: &Source,
    health: &Health,
    policy: &AgreementPolicy,
    earlier: Earlier,
    now: DateTime<Utc>,
) -> Comparison {
    let in_use = source.status().map_or(0, |status| status.db_size_in_use);
    let last = earlier.last_full.as_ref();
    let Plan { how, reason } = policy::decide(policy, last, in_use, now);
    let expected = policy::stall(last, in_use);
    let blank = Comparison {
        verdict: Verdict::default(),
        how: AgreementKind::None,
        reason,
        last_full: earlier.last_full,
        computed: earlier.computed,
        complete: None,
    };
    let none = |reason: String| Comparison { reason: Some(reason), ..blank.clone() };
    if how == AgreementKind::None {
        return blank;
    }
    let Some(status) = source.status() else {
        return none("the source member did not report its member ID".to_owned());
    };
    if let Some(lost) = health.lost() {
        return none(lost.to_string());
    }
    let voices = compare::voices(source, health);
    match how {
        AgreementKind::Full => {
            // Without a linearizable read, what the source has is what all should have.
            let at = status.revision.max(health.revision);
            let (mut answers, slowest) =
                compare::full(&voices, at, compare::patience(expected)).await;
            answers.extend(silent(health));
            let verdict = agreement::weigh(at, status.member_id, &answers);
            let complete = is_complete(&verdict, &voices).then_some(slowest);
            if verdict.hash_kv.is_some() {
                Comparison { verdict, how, complete, ..blank }
            } else {
                Comparison { verdict, ..none("no member returned its HashKV".to_owned()) }
            }
        }
        _ => cached(source, health, &voices, blank).await,
    }
}

/// Whether all that answer were compared.
fn is_complete(verdict: &Verdict, voices: &[Voice<'_>]) -> bool {
    let Some(hash) = &verdict.hash_kv else { return false };
    let compared = |voice: &Voice<'_>| {
        hash.agreed.contains(&voice.member)
            || hash.dissented.iter().any(|one| one.member_id == voice.member)
    };
    voices.iter().filter(|voice| voice.counts()).all(compared)
}

/// Members whose silence is known already.
fn silent(health: &Health) -> impl Iterator<Item = agreement::Answer> {
    health.unasked.iter().filter_map(|failed| {
        let member = failed.silent_member()?;
        let result = Err(NoHash::Excused(failed.reason.clone()));
        Some(agreement::Answer { member, result })
    })
}

async fn cached(
    source: &Source,
    health: &Health,
    voices: &[Voice<'_>],
    blank: Comparison,
) -> Comparison {
    let none = |reason: &str| {
        let reason = match &blank.reason {
            Some(before) => format!("{before}; {reason}"),
            None => reason.to_owned(),
        };
        Comparison { reason: Some(reason), ..blank.clone() }
    };
    let Some(own) = source.member() else { return blank };
    let voters = health.members.iter().filter(|member| !member.learner).count();
    if voters < 2 {
        return none("there is no other member to compare with");
    }
    if voices.iter().all(|voice| voice.excuse_from_cached().is_some()) {
        return none(
            "the members do not cache compaction hashes (this requires etcd 3.5.10 or later)",
        );
    }
    let compact = match compare::newest_compaction(source).await {
        Ok(Some(compact)) => compact,
        Ok(None) => {
            return none("the cluster has never been compacted, so there is no cached hash");
        }
        Err(failed) => {
            let comparison = none("the compaction revision is unknown");
            let verdict = Verdict::unanswered(failed);
            return Comparison { verdict, ..comparison };
        }
    };
    let found = compare::cached(voices, compact, blank.computed.as_ref()).await;
    let mut answers = found.answers;
    answers.extend(silent(health));
    let verdict = agreement::weigh(found.at, own, &answers);
    let computed = found.computed;
    if verdict.hash_kv.is_some() {
        Comparison { verdict, how: AgreementKind::Cached, computed, ..blank }
    } else {
        Comparison { verdict, computed, ..none("no member has a cached hash") }
    }
}

impl Comparison {
    /// As seen from the member that is saved.
    pub(crate) fn seen_from(&self, source: &Source) -> Self {
        let verdict = match source.member() {
            Some(member) => self.verdict.seen_from(member),
            None => self.verdict.clone(),
        };
        Self { verdict, ..self.clone() }
    }

    /// What the manifest of a snapshot records: its `hash_kv` and its `agreement`.
    pub(crate) fn record(
        self,
        snapshot: SnapshotId,
        at: DateTime<Utc>,
        in_use: Option<u64>,
    ) -> (Option<HashKv>, Agreement) {
        let Self { verdict, how, reason, last_full, computed, complete } = self;
        let hash = verdict.hash_kv;
        let this = complete.map(|slowest| FullAgreement {
            snapshot,
            at,
            slowest_ms: u64::try_from(slowest.as_millis()).ok(),
            db_size_in_use: in_use,
            dissent: hash.as_ref().is_some_and(|hash| !hash.dissented.is_empty()),
        });
        let last_full = this.or(last_full);
        let (hash_kv, compared) = match how {
            AgreementKind::Full => (hash, None),
            AgreementKind::Cached | AgreementKind::None => (None, hash),
        };
        (hash_kv, Agreement { how, reason, compared, last_full, computed })
    }
}

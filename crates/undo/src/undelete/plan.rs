//! Plans an undelete by comparing the objects from a recovery point with the live cluster.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, Encoding, ObjectKey, PLAIN_KEYS, Unreadable, encoding,
};
use etcdr_schemas::Revision;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::undelete::{ObjectVerdict, PreviousVersion, Reason, UndeleteVerdict};
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::candidate::UndeleteCandidate;
use super::caused::without_uncaused;
use super::live::LiveClusterState;
use super::options::Options;
use super::preflight::{self, CandidateDecision};
use super::reads::get_each_key;
use super::{Objects, SavedObject, schedule};
use crate::diff::differing_paths;
use crate::object_keys::{PERSISTENT_VOLUMES, namespace_and_crd_keys};

/// A planned write of one object to the live cluster.
#[derive(Debug, Clone)]
pub struct PendingWrite {
    /// The key and the value to write.
    pub object: SavedObject,
    /// The mod revision of the live value to replace, or `None` if the key does not exist.
    pub replaces: Option<Revision>,
    /// The version of the live value to replace.
    pub(super) replaced_version: Option<PreviousVersion>,
    pub(super) stage: usize,
    pub(super) transaction_number: usize,
    /// The transactions that this write depends on. If one of them conflicts, this write is
    /// skipped.
    pub(super) required_transactions: Vec<usize>,
    /// The index of this object in [`Plan::verdicts`].
    pub(super) verdict_index: usize,
    /// Whether the key and the value both belong to a Kubernetes object.
    pub(super) is_kubernetes_object: bool,
    pub(super) has_owners: bool,
    /// The volume whose disk Kubernetes would erase if this object were deleted again.
    pub(super) volume_erased_on_delete: Option<String>,
}

/// The planned writes of an undelete, and the verdict for each object.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The planned writes, in execution order.
    pub lost: Vec<PendingWrite>,
    /// The verdict for each object.
    pub verdicts: Vec<ObjectVerdict>,
    /// The number of requested objects that are already present in the live cluster.
    pub left: usize,
    /// The keys that are blocked because the object, its namespace or its CRD was already
    /// terminating at the recovery point.
    pub being_deleted: Vec<String>,
    /// The terminating namespaces and CRDs that objects would be written into.
    pub terminating: Vec<String>,
    /// The live volumes whose disks Kubernetes erases once it has removed their claims.
    pub(super) endangered_volumes: BTreeSet<String>,
}

impl Plan {
    /// Reads the related live objects, and gives each object a verdict. Nothing is written.
    pub(super) async fn preflight(
        client: &Client,
        objects: &Objects,
        options: Options,
        encryption: &EncryptionConfig,
    ) -> Result<Self, Error> {
        let wanted = without_uncaused(client, &objects.all, encryption).await?;
        let candidates: Vec<_> =
            wanted.into_iter().map(|object| UndeleteCandidate::new(object, encryption)).collect();
        let live = LiveClusterState::read(client, &candidates, options, encryption).await?;
        let newest_revision = objects.identity.newest_revision;
        let decisions = preflight::decide_candidates(&candidates, &live, options, newest_revision);
        let mut plan = Self::new(&candidates, &live, &decisions);
        plan.correct_statuses(client, encryption).await?;
        Ok(plan)
    }

    fn new(
        candidates: &[UndeleteCandidate<'_>],
        live: &LiveClusterState,
        decisions: &[CandidateDecision],
    ) -> Self {
        let stages = schedule::assign_write_stages(candidates, decisions);
        let terminating: BTreeSet<_> = candidates
            .iter()
            .filter(|candidate| candidate.content.is_terminating())
            .map(UndeleteCandidate::key)
            .collect();

        let mut plan = Self::default();
        for (candidate, decision) in candidates.iter().zip(decisions) {
            let key = candidate.key();
            if matches!(candidate.content.details(), Details::Claim { .. }) {
                plan.endangered_volumes.extend(volume_erased_on_delete(candidate, live));
            }
            if decision.is_unneeded_dependency {
                continue;
            }

            if decision.verdict.is_write() {
                let previous = live.objects.get(key).map(|object| object.version);
                let requires = decision
                    .required_candidates
                    .iter()
                    .map(|index| decisions[*index].transaction_number);
                plan.lost.push(PendingWrite {
                    object: candidate.object.clone(),
                    replaces: previous.map(|version| version.mod_revision),
                    replaced_version: previous,
                    stage: stages[decision.transaction_number],
                    transaction_number: decision.transaction_number,
                    required_transactions: requires.collect(),
                    verdict_index: plan.verdicts.len(),
                    is_kubernetes_object: candidate.content.is_kubernetes_object(),
                    has_owners: !candidate.content.owners().is_empty(),
                    volume_erased_on_delete: volume_erased_on_delete(candidate, live),
                });
            }

            let was_terminating = terminating.contains(key)
                || namespace_and_crd_keys(key)
                    .iter()
                    .any(|container| terminating.contains(container));
            if decision.verdict == UndeleteVerdict::Blocked && was_terminating {
                plan.being_deleted.push(key_text(key));
            }

            plan.left += usize::from(decision.verdict == UndeleteVerdict::Present);
            plan.verdicts.push(object_verdict(key, decision.verdict, decision.reasons.clone()));
        }

        plan.lost.sort_by_key(|write| (write.stage, write.transaction_number));
        plan.terminating = plan.terminating_namespaces_and_crds(live);
        plan
    }

    /// Adds the fields that each replacement changes to its verdict.
    pub(super) async fn add_replaced_fields(
        &mut self,
        client: &Client,
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let replacements = self.lost.iter().filter(|write| write.replaces.is_some());
        let writes: BTreeMap<_, _> = replacements.map(|write| (&write.object.key, write)).collect();
        let keys: Vec<_> = writes.keys().map(|key| (*key).clone()).collect();
        get_each_key(client, keys, |live| {
            if let Some(write) = writes.get(&live.key) {
                let values = [&*live.value, &*write.object.value];
                self.verdicts[write.verdict_index].fields =
                    differing_paths(encryption, &live.key, values);
            }
        })
        .await
    }

    /// Returns the keys of the terminating namespaces and CRDs that objects would be written into.
    fn terminating_namespaces_and_crds(&self, live: &LiveClusterState) -> Vec<String> {
        let containers =
            self.lost.iter().flat_map(|write| namespace_and_crd_keys(&write.object.key));
        let terminating = containers.filter(|key| {
            live.objects.get(key).is_some_and(|object| object.content.is_terminating())
        });
        terminating.collect::<BTreeSet<_>>().iter().map(|key| key_text(key)).collect()
    }

    /// Estimates the bytes that the writes add to etcd's database, whose pages are partly empty.
    pub(super) fn database_bytes(&self) -> u64 {
        let sizes = self.lost.iter().map(|it| it.object.key.len() + it.object.value.len() + 64);
        sizes.sum::<usize>() as u64 * 3 / 2
    }

    /// Describes the values that an API server with the `encryption` configuration could not read.
    /// Each entry names an encryption key or another cause, with the number of values affected.
    #[must_use]
    pub fn unreadable(&self, encryption: &EncryptionConfig) -> Vec<String> {
        let mut counts = BTreeMap::<String, u64>::new();
        for SavedObject { key, value, .. } in self.lost.iter().map(|write| &write.object) {
            if encryption.open(key, value).is_none() {
                let cause = match encoding(value) {
                    Encoding::Encrypted { provider, key } => format!("{provider} {key}"),
                    Encoding::Unreadable(Unreadable::Malformed(_)) => "malformed values".to_owned(),
                    _ if value.starts_with(ENCRYPTED_PREFIX) => "an unknown provider".to_owned(),
                    _ => "unencrypted values without the provider `identity`".to_owned(),
                };
                *counts.entry(cause).or_default() += 1;
            }
        }
        counts.into_iter().map(|(cause, count)| format!("{cause} ({count} values)")).collect()
    }
}

/// Builds the report entry for an etcd key.
pub(super) fn object_verdict(
    key: &[u8],
    verdict: UndeleteVerdict,
    reasons: Vec<Reason>,
) -> ObjectVerdict {
    let (kind, namespace, name) = match ObjectKey::parse(key) {
        Some(object) => {
            (object.full_resource(), object.namespace.map(str::to_owned), object.name.to_owned())
        }
        None => (PLAIN_KEYS.to_owned(), None, key_text(key)),
    };
    ObjectVerdict { kind, namespace, name, verdict, reasons, fields: None, result: None }
}

/// Returns the name of the volume whose disk Kubernetes would erase if the candidate were deleted.
fn volume_erased_on_delete(
    candidate: &UndeleteCandidate<'_>,
    live: &LiveClusterState,
) -> Option<String> {
    let (root, name) = candidate.parsed_key?;
    let (name, details) = match candidate.content.details() {
        Details::Claim { volume, .. } => {
            let live = live.objects.get(&root.key(PERSISTENT_VOLUMES, None, volume))?;
            (volume.as_str(), live.content.details())
        }
        details => (name.name, details),
    };

    let Details::Volume(volume) = details else { return None };
    let is_released_on_delete = candidate.is_resource(PERSISTENT_VOLUMES)
        || volume.claim.as_ref().is_none_or(|claim| claim.uid == candidate.content.uid());
    (is_released_on_delete && volume.is_erased_on_release()).then(|| name.to_owned())
}

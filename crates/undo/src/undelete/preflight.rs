//! Decides whether each object is written, skipped or blocked. The functions are pure: their only
//! inputs are the candidates and the related live objects.
//!
//! Each object starts as a write, unless it is already present or is skipped. The rules then
//! examine the cluster as it would be after all remaining writes. Blocking one object can therefore
//! block others, so the rules are applied repeatedly until nothing changes.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{ObjectKey, Role};
use etcdr_schemas::Revision;
use etcdr_schemas::report::undelete::{Reason, ReasonCode, UndeleteVerdict};

use super::InclusionReason;
use super::candidate::{ObjectContent, UndeleteCandidate};
use super::live::{LiveClusterState, LiveObject};
use super::options::Options;
use crate::object_keys::{RegistryRoot, SERVICES, describe_key, namespace_and_crd_keys};

mod definitions;
mod leases;
mod nodes;
mod owner_cache;
mod owners;
mod replacement;
mod services;
mod storage;
mod transactions;
mod workloads;

/// The number of rounds after which any write that still has dependencies is blocked. Each round
/// propagates a block one step along a dependency chain.
const MAX_RULE_ROUNDS: usize = 32;

/// The result of the preflight for one candidate.
#[derive(Debug, Clone)]
pub(super) struct CandidateDecision {
    pub(super) verdict: UndeleteVerdict,
    pub(super) reasons: Vec<Reason>,
    /// The indexes of the candidates that must be written before this one or together with it.
    pub(super) required_candidates: Vec<usize>,
    /// The transaction number. Writes with the same number are committed together.
    pub(super) transaction_number: usize,
    /// Whether the candidate is a dependency that no write needs. If so, it is neither written nor
    /// reported.
    pub(super) is_unneeded_dependency: bool,
}

/// Returns one decision for each candidate.
pub(super) fn decide_candidates(
    candidates: &[UndeleteCandidate<'_>],
    live: &LiveClusterState,
    options: Options,
    newest_revision: Option<Revision>,
) -> Vec<CandidateDecision> {
    let mut preflight = UndeletePreflight::new(candidates, live, options, newest_revision);
    let mut round = 0;
    while preflight.apply_rules(round >= MAX_RULE_ROUNDS) {
        round += 1;
    }
    preflight.drop_unneeded_dependencies();
    preflight.decisions
}

/// The inputs of the rules, and the decisions so far.
struct UndeletePreflight<'a> {
    candidates: &'a [UndeleteCandidate<'a>],
    live: &'a LiveClusterState,
    options: Options,
    /// The revision of the newest object that was read from the recovery point, if it is known.
    newest_revision: Option<Revision>,
    /// The index of each candidate, by etcd key.
    index_by_key: BTreeMap<&'a [u8], usize>,
    /// The index of each candidate, by UID.
    index_by_uid: HashMap<&'a str, usize>,
    service_allocations: services::ServiceAllocations<'a>,
    decisions: Vec<CandidateDecision>,
}

/// The Kubernetes object that a rule examines.
#[derive(Clone, Copy)]
struct CheckedObject<'a> {
    /// The index of the candidate.
    index: usize,
    registry_root: RegistryRoot,
    name: ObjectKey<'a>,
    key: &'a [u8],
    content: &'a ObjectContent,
    /// The live object that this object would replace.
    replaced_object: Option<&'a LiveObject>,
}

/// The results of applying the rules to one object.
#[derive(Default)]
struct RuleFindings {
    /// The reasons why the object must not be written.
    blocking_reasons: Vec<Reason>,
    /// The warnings and notes that do not block the write.
    remarks: Vec<Reason>,
    /// The indexes of the writes that the object depends on.
    required_writes: Vec<usize>,
    /// The indexes of the required writes that are owners of the object.
    owner_writes: Vec<usize>,
    /// The index of the volume's claim or of the claim's volume, if that object is also written.
    bound_pv_or_pvc_write: Option<usize>,
}

impl RuleFindings {
    fn block(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.blocking_reasons.push(Reason::warning(code, text));
    }

    fn warn(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.remarks.push(Reason::warning(code, text));
    }

    fn note(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.remarks.push(Reason::note(code, text));
    }

    /// Blocks the object because its dependency with the given key is blocked.
    fn block_for_dependency(&mut self, dependency: &[u8]) {
        let text = format!("it needs {}, which is blocked", describe_key(dependency));
        self.block(ReasonCode::Dependency, text);
    }
}

impl<'a> UndeletePreflight<'a> {
    fn new(
        candidates: &'a [UndeleteCandidate<'a>],
        live: &'a LiveClusterState,
        options: Options,
        newest_revision: Option<Revision>,
    ) -> Self {
        let indexed = candidates.iter().zip(0..);
        let with_uid = indexed.clone().filter(|(candidate, _)| !candidate.content.uid().is_empty());
        let mut preflight = Self {
            candidates,
            live,
            options,
            newest_revision,
            index_by_key: indexed.map(|(candidate, index)| (&**candidate.key(), index)).collect(),
            index_by_uid: with_uid
                .map(|(candidate, index)| (candidate.content.uid(), index))
                .collect(),
            service_allocations: services::ServiceAllocations::new(live),
            decisions: Vec::new(),
        };

        let initial_decision = |(candidate, transaction)| {
            let (verdict, reason) = preflight.initial_verdict(candidate);
            let reasons = Vec::from_iter(reason);
            CandidateDecision {
                verdict,
                reasons,
                required_candidates: Vec::new(),
                transaction_number: transaction,
                is_unneeded_dependency: false,
            }
        };
        preflight.decisions = candidates.iter().zip(0..).map(initial_decision).collect();
        preflight
    }

    /// Returns the verdict that does not depend on other candidates' verdicts. `--force` cannot
    /// override it.
    fn initial_verdict(
        &self,
        candidate: &UndeleteCandidate<'_>,
    ) -> (UndeleteVerdict, Option<Reason>) {
        let origin = candidate.object.inclusion_reason;
        if Role::of(candidate.key()) == Role::Internal {
            let warning = origin == InclusionReason::RequestedName;
            let text =
                "it is internal state of the API server, which an undelete never writes".to_owned();
            let verdict = if warning { UndeleteVerdict::Blocked } else { UndeleteVerdict::Skipped };
            return (
                verdict,
                Some(Reason { code: ReasonCode::InternalKey, warning, text, routine: false }),
            );
        }
        let leased = leases::skip_reason(candidate, self.options);
        if let Some(reason) = self.skip_reason(candidate).or(leased) {
            return (UndeleteVerdict::Skipped, Some(reason));
        }

        let live = self.live.objects.get(candidate.key());
        if let Some(verdict) = live.and_then(|live| {
            replacement::verdict_if_live_object_kept(candidate, live, self.options)
        }) {
            return verdict;
        }
        if candidate.content.is_terminating() {
            let text = "its deletion had already begun; choose an earlier recovery point";
            return (
                UndeleteVerdict::Blocked,
                Some(Reason::warning(ReasonCode::Terminating, text)),
            );
        }

        let verdict =
            if live.is_some() { UndeleteVerdict::Replace } else { UndeleteVerdict::Create };
        (verdict, None)
    }

    /// Returns the reason to skip a candidate that Kubernetes manages or may manage.
    fn skip_reason(&self, candidate: &UndeleteCandidate<'_>) -> Option<Reason> {
        let (root, name) = candidate.parsed_key?;
        let is_managed = match candidate.object.inclusion_reason {
            InclusionReason::SkippedAsManaged => true,
            InclusionReason::BulkSelection
                if candidate.content.is_undecodable() && name.role() == Role::Derived =>
            {
                let text = "etcdr cannot decode it to check whether a controller recreates it; to \
                            restore it, specify it by name";
                return Some(Reason::note(ReasonCode::Unchecked, text));
            }
            InclusionReason::BulkSelection => {
                candidate.content.is_managed
                    || candidate.is_resource("endpoints") && self.has_managed_endpoints(root, &name)
            }
            _ => false,
        };

        let text =
            "it is managed by Kubernetes; to restore it, specify its kind or add --all-kinds";
        is_managed.then(|| Reason::note(ReasonCode::ControllerManaged, text))
    }

    /// Returns `true` if Kubernetes manages the Endpoints of the Service with the same name.
    fn has_managed_endpoints(&self, root: RegistryRoot, endpoints: &ObjectKey<'_>) -> bool {
        let key = root.key(SERVICES, endpoints.namespace, endpoints.name);
        let backed_up = self.index_by_key.get(&*key).map(|index| &self.candidates[*index].content);
        let service = backed_up.or_else(|| self.live_content(&key)).map(ObjectContent::details);
        matches!(service, Some(Details::Service(service)) if service.has_managed_endpoints)
    }

    /// Applies the rules to every remaining write. Returns `true` if any write was blocked or
    /// skipped.
    fn apply_rules(&mut self, exceeds_max_rounds: bool) -> bool {
        let writes = (0..self.candidates.len()).filter(|index| self.will_be_written(*index));
        let findings: BTreeMap<_, _> =
            writes.map(|index| (index, self.check_candidate(index))).collect();
        let groups = transactions::group_into_transactions(self.candidates, &findings);

        let mut dropped = Vec::new();
        for (index, mut object_findings) in findings {
            let origin = self.candidates[index].object.inclusion_reason;
            if self.is_forced(index) {
                let blocks = std::mem::take(&mut object_findings.blocking_reasons);
                object_findings.remarks.extend(blocks.iter().map(forced_note));
            }
            if exceeds_max_rounds && !object_findings.required_writes.is_empty() {
                object_findings
                    .block(ReasonCode::Dependency, "its chain of dependencies is too long");
            }

            let is_skipped = origin == InclusionReason::BulkSelection
                && owners::are_all_owners_skipped(self, index);
            let decision = &mut self.decisions[index];
            decision.required_candidates = object_findings.required_writes;
            decision.transaction_number = groups.transaction_of(index);
            decision.reasons = if is_skipped {
                dropped.push((index, UndeleteVerdict::Skipped));
                vec![Reason::note(ReasonCode::ControllerManaged, "its owner is skipped")]
            } else if object_findings.blocking_reasons.is_empty() {
                object_findings.remarks
            } else {
                dropped.push((index, UndeleteVerdict::Blocked));
                object_findings.blocking_reasons
            };
        }

        // Transaction sizes are final only after the other rules have stopped dropping writes.
        if dropped.is_empty() {
            for (index, reason) in groups.find_oversized(self.candidates) {
                self.decisions[index].reasons = vec![reason];
                dropped.push((index, UndeleteVerdict::Blocked));
            }
        }

        // The same applies to the ownership trees that are written.
        if dropped.is_empty() {
            for (index, reason) in owner_cache::check_ownership_trees(self) {
                if !reason.warning {
                    self.decisions[index].reasons.push(reason);
                } else if self.is_forced(index) {
                    self.decisions[index].reasons.push(forced_note(&reason));
                } else {
                    self.decisions[index].reasons = vec![reason];
                    dropped.push((index, UndeleteVerdict::Blocked));
                }
            }
        }

        for (index, verdict) in &dropped {
            self.decisions[*index].verdict = *verdict;
        }
        !dropped.is_empty()
    }

    /// Applies every rule to the candidate at `index`.
    fn check_candidate(&self, index: usize) -> RuleFindings {
        let mut findings = RuleFindings::default();
        findings.remarks.extend(leases::remark(&self.candidates[index]));
        let Some(subject) = self.checked_object(index) else { return findings };

        if let Some(obstacle) = subject.content.obstacle {
            let text = format!("it was not checked: {}", obstacle.cause);
            // Writing a PersistentVolume or a Job without checking it can destroy data.
            let may_destroy_data = matches!(subject.name.resource, "persistentvolumes" | "jobs");
            if may_destroy_data || obstacle.may_break_lists {
                findings.block(ReasonCode::Unchecked, text);
            } else {
                findings.warn(ReasonCode::Unchecked, text);
            }
        }

        for container in namespace_and_crd_keys(subject.key) {
            self.require_dependency(&container, &mut findings);
        }

        let rules = [
            replacement::check_replacement_rules,
            owners::check_ownership_rules,
            storage::check_storage_rules,
            services::check_service_rules,
            nodes::check_node_rules,
            definitions::check_crd_rules,
            workloads::check_workload_rules,
        ];
        for rule in rules {
            rule(self, subject, &mut findings);
        }
        findings
    }

    /// Marks a dependency as unneeded unless a requested write requires it or shares its
    /// transaction. Blocked dependencies remain in the report if any requested object is blocked.
    fn drop_unneeded_dependencies(&mut self) {
        let is_requested = |index: &usize| {
            self.candidates[*index].object.inclusion_reason != InclusionReason::Dependency
        };
        let indexes = 0..self.candidates.len();
        let writes = || indexes.clone().filter(|index| self.will_be_written(*index));
        let transaction_of = |index: usize| self.decisions[index].transaction_number;

        let mut needed: HashSet<_> = writes().filter(is_requested).map(transaction_of).collect();
        // Two passes cover the longest chain: a requested object, its claim, and the claim's
        // namespace.
        for _ in 0..2 {
            let needed_writes = writes().filter(|index| needed.contains(&transaction_of(*index)));
            let required = needed_writes
                .flat_map(|index| self.decisions[index].required_candidates.iter().copied());
            needed.extend(required.map(transaction_of).collect::<Vec<_>>());
        }

        let is_blocked = |index: usize| self.decisions[index].verdict == UndeleteVerdict::Blocked;
        let is_any_blocked = indexes.clone().filter(is_requested).any(is_blocked);
        let is_needed = |index: &usize| {
            is_requested(index)
                || self.will_be_written(*index) && needed.contains(&transaction_of(*index))
                || is_any_blocked && is_blocked(*index)
        };
        for index in indexes.clone().filter(|index| !is_needed(index)).collect::<Vec<_>>() {
            self.decisions[index].is_unneeded_dependency = true;
        }
    }

    // Queries for the rules.

    /// Returns the candidate at `index` as the subject of a rule, or `None` for a plain key.
    fn checked_object(&self, index: usize) -> Option<CheckedObject<'a>> {
        let candidate = &self.candidates[index];
        let (root, name) = candidate.parsed_key?;
        let replaced = self.live.objects.get(candidate.key());
        Some(CheckedObject {
            index,
            registry_root: root,
            name,
            key: candidate.key(),
            content: &candidate.content,
            replaced_object: replaced,
        })
    }

    /// Returns `true` if `--force` overrides the rules that block the candidate at `index`.
    fn is_forced(&self, index: usize) -> bool {
        self.options.force
            && self.candidates[index].object.inclusion_reason == InclusionReason::RequestedName
    }

    fn will_be_written(&self, index: usize) -> bool {
        self.decisions[index].verdict.is_write()
    }

    /// Returns the index of the candidate that will be written to `key`, if any.
    fn find_write_index(&self, key: &[u8]) -> Option<usize> {
        self.index_by_key.get(key).copied().filter(|index| self.will_be_written(*index))
    }

    fn has_verdict(&self, key: &[u8], verdict: UndeleteVerdict) -> bool {
        self.index_by_key.get(key).is_some_and(|index| self.decisions[*index].verdict == verdict)
    }

    fn live_content(&self, key: &[u8]) -> Option<&'a ObjectContent> {
        self.live.objects.get(key).map(|object| &object.content)
    }

    /// Returns the content that `key` will have after all remaining writes.
    fn content_after_writes(&self, key: &[u8]) -> Option<&'a ObjectContent> {
        let written = self.find_write_index(key).map(|index| &self.candidates[index].content);
        written.or_else(|| self.live_content(key))
    }

    /// Records that the subject depends on `key`. The subject is ordered after the write to `key`,
    /// and is blocked if that write is blocked and the live cluster lacks the key.
    fn require_dependency(&self, key: &[u8], findings: &mut RuleFindings) {
        findings.required_writes.extend(self.find_write_index(key));
        if self.has_verdict(key, UndeleteVerdict::Blocked) && self.live_content(key).is_none() {
            findings.block_for_dependency(key);
        }
    }
}

/// Converts a reason to block an object into the note that `--force` overrode it.
fn forced_note(block: &Reason) -> Reason {
    Reason::note(block.code, format!("forced: {}", block.text))
}

#[cfg(test)]
mod tests;

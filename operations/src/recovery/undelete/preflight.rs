//! Gives each object a verdict. These functions are pure: their input is the candidates and the
//! live objects that were read for them.
//!
//! Each object starts as a write, unless it is present or skipped. The rules then look at the
//! cluster as it would be after all remaining writes. Blocking one object can therefore block
//! others, and the rules run until nothing changes.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{ObjectKey, is_internal};
use etcdr_schemas::report::undelete::{Reason, ReasonCode, Verdict};

use super::candidate::{Candidate, Content};
use super::keys::{Root, SERVICES, containers_of, describe};
use super::live::{LiveObject, LiveState};
use super::{Origin, skip};

mod definitions;
mod owners;
mod replacement;
mod services;
mod storage;
mod transactions;
mod workloads;

/// The longest chain of dependencies along which a block is followed.
const MAX_ROUNDS: usize = 32;

/// The flags that affect verdicts.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Overwrite live objects that differ.
    pub replace: bool,
    /// Override the blocks of objects that were requested by name.
    pub force: bool,
}

/// The decision about a candidate. Numbers are positions among the candidates.
#[derive(Debug, Clone)]
pub(super) struct Decision {
    pub(super) verdict: Verdict,
    pub(super) reasons: Vec<Reason>,
    /// The writes that must not come later than this one.
    pub(super) requires: Vec<usize>,
    /// Writes with the same number share one transaction.
    pub(super) transaction: usize,
    /// Whether it is a dependency that no write needs, so that it is neither written nor reported.
    pub(super) is_unneeded: bool,
}

/// Returns one decision for each candidate.
pub(super) fn decide(
    candidates: &[Candidate<'_>],
    live: &LiveState,
    options: Options,
) -> Vec<Decision> {
    let mut preflight = Preflight::new(candidates, live, options);
    let mut round = 0;
    while preflight.apply_rules(round >= MAX_ROUNDS) {
        round += 1;
    }
    preflight.drop_unneeded_dependencies();
    preflight.decisions
}

/// The state that the rules read.
struct Preflight<'a> {
    candidates: &'a [Candidate<'a>],
    live: &'a LiveState,
    options: Options,
    by_key: BTreeMap<&'a [u8], usize>,
    by_uid: HashMap<&'a str, usize>,
    allocations: services::Allocations<'a>,
    decisions: Vec<Decision>,
}

/// The Kubernetes object that a rule examines.
#[derive(Clone, Copy)]
struct Subject<'a> {
    root: Root,
    name: ObjectKey<'a>,
    key: &'a [u8],
    content: &'a Content,
    /// The live object that it would replace.
    replaced: Option<&'a LiveObject>,
}

/// What the rules found for one object.
#[derive(Default)]
struct Findings {
    blocks: Vec<Reason>,
    remarks: Vec<Reason>,
    requires: Vec<usize>,
    /// The owners among the required writes.
    owners: Vec<usize>,
    /// The claim of a volume, or the volume of a claim, if it is written too.
    binding: Option<usize>,
}

impl Findings {
    fn block(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.blocks.push(Reason::warning(code, text));
    }

    fn warn(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.remarks.push(Reason::warning(code, text));
    }

    fn note(&mut self, code: ReasonCode, text: impl Into<String>) {
        self.remarks.push(Reason::note(code, text));
    }

    fn block_for(&mut self, dependency: &[u8]) {
        let text = format!("it needs {}, which is blocked", describe(dependency));
        self.block(ReasonCode::Dependency, text);
    }
}

impl<'a> Preflight<'a> {
    fn new(candidates: &'a [Candidate<'a>], live: &'a LiveState, options: Options) -> Self {
        let numbered = candidates.iter().zip(0..);
        let with_uid = numbered.clone().filter(|(it, _)| !it.content.uid().is_empty());
        let mut preflight = Self {
            candidates,
            live,
            options,
            by_key: numbered.map(|(candidate, index)| (&**candidate.key(), index)).collect(),
            by_uid: with_uid.map(|(candidate, index)| (candidate.content.uid(), index)).collect(),
            allocations: services::Allocations::new(live),
            decisions: Vec::new(),
        };

        let decide = |(candidate, transaction)| {
            let (verdict, reason) = preflight.initial_verdict(candidate);
            let reasons = Vec::from_iter(reason);
            Decision { verdict, reasons, requires: Vec::new(), transaction, is_unneeded: false }
        };
        preflight.decisions = candidates.iter().zip(0..).map(decide).collect();
        preflight
    }

    /// Decides what does not depend on other verdicts. `--force` overrides none of this.
    fn initial_verdict(&self, candidate: &Candidate<'_>) -> (Verdict, Option<Reason>) {
        let origin = candidate.object.origin;
        if is_internal(candidate.key()) {
            let warning = origin == Origin::Name;
            let text =
                "it is internal state of the API server, which an undelete never writes".to_owned();
            let verdict = if warning { Verdict::Blocked } else { Verdict::Skipped };
            return (verdict, Some(Reason { code: ReasonCode::InternalKey, warning, text }));
        }
        if let Some(reason) = self.skip_reason(candidate) {
            return (Verdict::Skipped, Some(reason));
        }

        let live = self.live.objects.get(candidate.key());
        if let Some(kept) = live.and_then(|live| replacement::keep(candidate, live, self.options)) {
            return kept;
        }
        if candidate.content.is_terminating() {
            let text = "its deletion had already begun; choose an earlier recovery point";
            return (Verdict::Blocked, Some(Reason::warning(ReasonCode::Terminating, text)));
        }
        (if live.is_some() { Verdict::Replace } else { Verdict::Create }, None)
    }

    fn skip_reason(&self, candidate: &Candidate<'_>) -> Option<Reason> {
        let (root, name) = candidate.location?;
        let is_managed = match candidate.object.origin {
            Origin::Omitted => true,
            Origin::Bulk if candidate.content.is_opaque && skip::is_usually_managed(&name) => {
                let text = "etcdr cannot decode it to check whether a controller recreates it; to \
                            restore it, specify it by name";
                return Some(Reason::note(ReasonCode::Unchecked, text));
            }
            Origin::Bulk => {
                skip::is_managed(&name, || candidate.content.facts.as_deref().cloned())
                    || candidate.is("endpoints") && self.has_managed_endpoints(root, &name)
            }
            _ => false,
        };
        let text =
            "it is managed by Kubernetes; to restore it, specify its kind or add --all-kinds";
        is_managed.then(|| Reason::note(ReasonCode::ControllerManaged, text))
    }

    fn has_managed_endpoints(&self, root: Root, endpoints: &ObjectKey<'_>) -> bool {
        let key = root.key(SERVICES, endpoints.namespace, endpoints.name);
        let backed_up = self.by_key.get(&*key).map(|index| &self.candidates[*index].content);
        let service = backed_up.or_else(|| self.live_content(&key)).map(Content::details);
        matches!(service, Some(Details::Service(service)) if service.has_managed_endpoints)
    }

    /// Applies the rules to every remaining write, and returns whether one of them was dropped.
    fn apply_rules(&mut self, is_too_deep: bool) -> bool {
        let writes = (0..self.candidates.len()).filter(|index| self.is_written(*index));
        let findings: BTreeMap<_, _> = writes.map(|index| (index, self.examine(index))).collect();
        let groups = transactions::group(self.candidates, &findings);

        let mut dropped = Vec::new();
        for (index, mut found) in findings {
            let origin = self.candidates[index].object.origin;
            if self.options.force && origin == Origin::Name {
                let overridden =
                    |block: Reason| Reason::note(block.code, format!("forced: {}", block.text));
                found.remarks.extend(std::mem::take(&mut found.blocks).into_iter().map(overridden));
            }
            if is_too_deep && !found.requires.is_empty() {
                found.block(ReasonCode::Dependency, "its chain of dependencies is too long");
            }

            let is_skipped = origin == Origin::Bulk && owners::are_all_skipped(self, index);
            let decision = &mut self.decisions[index];
            decision.requires = found.requires;
            decision.transaction = groups.transaction_of(index);
            decision.reasons = if is_skipped {
                dropped.push((index, Verdict::Skipped));
                vec![Reason::note(ReasonCode::ControllerManaged, "its owner is skipped")]
            } else if found.blocks.is_empty() {
                found.remarks
            } else {
                dropped.push((index, Verdict::Blocked));
                found.blocks
            };
        }

        // The size of a transaction is final only when no other rule drops a write.
        if dropped.is_empty() {
            for (index, reason) in groups.oversized(self.candidates) {
                self.decisions[index].reasons = vec![reason];
                dropped.push((index, Verdict::Blocked));
            }
        }
        for (index, verdict) in &dropped {
            self.decisions[*index].verdict = *verdict;
        }
        !dropped.is_empty()
    }

    fn examine(&self, index: usize) -> Findings {
        let mut findings = Findings::default();
        let Some(subject) = self.subject(index) else { return findings };

        if subject.content.is_opaque {
            let text = "it cannot be decoded (KMS or CBOR), so it was not checked";
            // Writing one of these unchecked can destroy data.
            if matches!(subject.name.resource, "persistentvolumes" | "jobs") {
                findings.block(ReasonCode::Unchecked, text);
            } else {
                findings.warn(ReasonCode::Unchecked, text);
            }
        }
        for container in containers_of(subject.key) {
            self.require(&container, &mut findings);
        }

        let rules = [
            replacement::check,
            owners::check,
            storage::check,
            services::check,
            definitions::check,
            workloads::check,
        ];
        for rule in rules {
            rule(self, subject, &mut findings);
        }
        findings
    }

    /// Keeps the dependencies that a requested write requires or shares a transaction with.
    fn drop_unneeded_dependencies(&mut self) {
        let is_requested =
            |index: &usize| self.candidates[*index].object.origin != Origin::Dependency;
        let all = 0..self.candidates.len();
        let writes = || all.clone().filter(|index| self.is_written(*index));
        let transaction_of = |index: usize| self.decisions[index].transaction;

        let mut needed: HashSet<_> = writes().filter(is_requested).map(transaction_of).collect();
        // The longest chain leads from a requested object through a claim to its namespace.
        for _ in 0..2 {
            let kept = writes().filter(|index| needed.contains(&transaction_of(*index)));
            let required = kept.flat_map(|index| self.decisions[index].requires.iter().copied());
            needed.extend(required.map(transaction_of).collect::<Vec<_>>());
        }

        let is_blocked = |index: usize| self.decisions[index].verdict == Verdict::Blocked;
        let is_any_blocked = all.clone().filter(is_requested).any(is_blocked);
        let is_needed = |index: &usize| {
            is_requested(index)
                || self.is_written(*index) && needed.contains(&transaction_of(*index))
                || is_any_blocked && is_blocked(*index)
        };
        for index in all.clone().filter(|index| !is_needed(index)).collect::<Vec<_>>() {
            self.decisions[index].is_unneeded = true;
        }
    }

    // What the rules ask.

    fn subject(&self, index: usize) -> Option<Subject<'a>> {
        let candidate = &self.candidates[index];
        let (root, name) = candidate.location?;
        let replaced = self.live.objects.get(candidate.key());
        Some(Subject { root, name, key: candidate.key(), content: &candidate.content, replaced })
    }

    fn is_written(&self, index: usize) -> bool {
        self.decisions[index].verdict.is_write()
    }

    /// Returns the position of the candidate that is written to a key.
    fn write_to(&self, key: &[u8]) -> Option<usize> {
        self.by_key.get(key).copied().filter(|index| self.is_written(*index))
    }

    fn has_verdict(&self, key: &[u8], verdict: Verdict) -> bool {
        self.by_key.get(key).is_some_and(|index| self.decisions[*index].verdict == verdict)
    }

    fn live_content(&self, key: &[u8]) -> Option<&'a Content> {
        self.live.objects.get(key).map(|object| &object.content)
    }

    /// Returns what a key holds after all remaining writes.
    fn future_content(&self, key: &[u8]) -> Option<&'a Content> {
        let written = self.write_to(key).map(|index| &self.candidates[index].content);
        written.or_else(|| self.live_content(key))
    }

    /// Orders the subject after the write to `key`, and blocks it if `key` stays missing because
    /// of a block.
    fn require(&self, key: &[u8], findings: &mut Findings) {
        findings.requires.extend(self.write_to(key));
        if self.has_verdict(key, Verdict::Blocked) && self.live_content(key).is_none() {
            findings.block_for(key);
        }
    }
}

#[cfg(test)]
mod tests;

//! Reads all that an audit knows before the first image, and makes its reports.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, ClusterObjects, Clusters, Error as RepositoryError, Grace, Inventory, Proof,
    Repository, WriteCondition, layout, newest,
};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditInventory, AuditOutcome, AuditReport, AuditResult, AuditSettings, AuditState, AuditTotals,
    AuditVerdict, Finding, Level, Severity,
};
use etcdr_schemas::{AuditId, ClusterName, Diagnose as _, ExitCode, SnapshotId};
use futures_util::{StreamExt, stream};

use super::findings::Findings;
use super::history::{self, History};
use super::manifest_facts::{self, ClusterFacts};
use super::walk::{self, Steps};
use super::{AuditRequest, Error, Limits, choose, compare, kinds, readers, secondaries, timeline};
use crate::archive::{check, survey};
use crate::setup::trust::memory::Fault;
use crate::snapshots::verify;

/// Second checks of objects that run at the same time.
const CONCURRENCY: usize = 16;

/// Everything that is known before the first image is read.
pub(super) struct Baseline {
    base: AuditReport,
    pub(super) settings: AuditSettings,
    pub(super) facts: ClusterFacts,
    findings: Findings,
    /// When each snapshot was last found good, by earlier audits.
    verified: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// What earlier audits found damaged.
    damaged: BTreeSet<SnapshotId>,
    limits: Limits,
    /// Number of the last report of the audit that is continued; 0 for a new one.
    pub(super) sequence: u32,
}

pub(super) struct Prepared {
    pub(super) baseline: Baseline,
    pub(super) steps: Steps,
}

/// Lists, reads manifests and earlier reports, and chooses: the beginning of a run.
pub(super) async fn prepare(
    repository: &Repository,
    request: &AuditRequest,
    now: DateTime<Utc>,
) -> Result<Prepared, Error> {
    let cluster = &request.cluster;
    let (objects, facts, mut findings) = surface(repository, request, now).await?;
    let ids = facts.ids();
    let wanted = request.resume.then_some(&request.selection);
    let search = history::Search { ids: &ids, wanted, now };
    let names = objects.reports.iter().rev().copied();
    let history = history::read(repository, cluster, names, search).await?;
    let damaged = history.proofs().into_iter().filter(|(_, proof)| *proof == Proof::Damaged);
    let damaged = damaged.map(|(id, _)| id).collect();
    let History { verified, unfinished, findings: doubts, .. } = history;
    findings.extend(doubts);
    if repository.write_condition() == WriteCondition::NotKept {
        let message = "`etcdr init` found that the storage backend does not support conditional \
            writes, so concurrent writers can overwrite each other";
        findings
            .extend([kinds::STORE_UNCONDITIONAL.at(repository.location().to_string(), message)]);
    }
    let sequence = unfinished.as_ref().map_or(0, |report| report.sequence);
    let (base, steps) = match unfinished {
        Some(mut report) => {
            let steps = Steps::take_from(&mut report);
            (report, steps)
        }
        None => {
            let settings = request.selection.settings(request.seed);
            let pending = choose::choose(&ids, &settings, &verified).into();
            let base = begin(repository, request, settings, now);
            (base, Steps { pending, ..Steps::default() })
        }
    };
    let base = AuditReport {
        inventory: AuditInventory {
            snapshots: ids.len() as u64,
            objects: objects.count,
            bytes: objects.bytes,
            pruned: facts.pruned,
            readers: readers::uses(&facts.list, &request.recipients, &repository.info().recipients),
            unlisted_images: objects.image_bytes().unlisted_count,
            ..AuditInventory::default()
        },
        tool_version: request.tool_version.clone(),
        ..base
    };
    let (settings, limits) = (base.settings.clone(), request.limits);
    let baseline =
        Baseline { base, settings, facts, findings, verified, damaged, limits, sequence };
    Ok(Prepared { baseline, steps })
}

/// A report of a new audit, with nothing in it yet.
pub(super) fn begin(
    repository: &Repository,
    request: &AuditRequest,
    settings: AuditSettings,
    now: DateTime<Utc>,
) -> AuditReport {
    AuditReport {
        audit: AuditId::new(now, request.nonce),
        sequence: 0,
        repository_id: repository.id().to_owned(),
        cluster: request.cluster.clone(),
        state: AuditState::Running,
        verdict: AuditVerdict::Good,
        settings,
        started_at: now,
        written_at: now,
        tool_version: String::new(),
        inventory: AuditInventory::default(),
        totals: AuditTotals::default(),
        findings: Vec::new(),
        counts: BTreeMap::new(),
        results: Vec::new(),
        pending: Vec::new(),
    }
}

/// What is known without reading an image: from the listing and the manifests.
async fn surface(
    repository: &Repository,
    request: &AuditRequest,
    now: DateTime<Utc>,
) -> Result<(ClusterObjects, ClusterFacts, Findings), Error> {
    let cluster = &request.cluster;
    let (mut facts, mut findings) = (ClusterFacts::default(), Findings::default());
    let inventory = Inventory::read(repository, cluster, |id, examined| {
        let (fact, found) = manifest_facts::weigh(cluster, *id, examined);
        facts.list.push(fact);
        findings.extend(found);
    });
    let inventory = inventory.await?;
    let is_elsewhere = request.secondaries.iter().any(|secondary| !secondary.ids.is_empty());
    if inventory.objects.count == 0 && !is_elsewhere {
        repository.require_cluster(cluster).await?;
    }
    for fact in &mut facts.list {
        fact.stored_at = inventory.objects.stored_at.get(&fact.id).copied();
    }
    findings.extend(missing_snapshots(repository, request, &inventory.objects, now).await?);
    let listed = &repository.info().recipients;
    findings.extend(readers::findings(cluster, &facts.list, &request.recipients, listed));
    confirm_images(repository, cluster, &inventory.objects, &mut facts, &mut findings).await?;
    // Read after the manifests: what was deleted since the listing is in it.
    let ledger = match repository.ledger(cluster).await {
        Ok(ledger) => Some(ledger),
        Err(error) => {
            let place = layout::ledger(cluster).to_string();
            findings.add(kinds::UNCHECKED.at(place, error.to_string()));
            None
        }
    };
    let gone = compare::gone_since(&inventory.objects.ids, &facts, ledger.as_ref());
    findings.extend(gone.iter().map(compare::gone_finding));
    let grace = Grace { now, age: request.limits.grace };
    let gone = &gone;
    let mut orphans = stream::iter(compare::orphans(&inventory, grace))
        .map(|orphan| async move {
            let named = match &orphan.snapshot {
                Some(id) if gone.contains(id) => return Ok(None),
                Some(id) => repository.has_manifest(cluster, id).await?,
                None => false,
            };
            // The save that it belonged to may have been committed, or it was pruned.
            let there = repository.stored_image(cluster, &orphan.key).await?.is_some();
            Ok::<_, Error>((there && !named).then(|| compare::orphan_finding(&orphan)))
        })
        .buffered(CONCURRENCY);
    while let Some(finding) = orphans.next().await {
        findings.extend(finding?);
    }
    findings.extend(compare::leftovers(cluster, &inventory, grace));
    findings.count_more(kinds::OBJECT_UNKNOWN.code, compare::more_unknown_keys(&inventory.objects));
    findings.extend(timeline::findings(cluster, &facts.list, ledger.as_ref(), now));
    findings.extend(between(repository, request, &inventory.objects, now).await);
    let elsewhere =
        secondaries::compare(&request.secondaries, &inventory.objects.ids, ledger.as_ref());
    findings.extend(elsewhere.findings);
    facts.only_in_secondaries = elsewhere.newest;
    if let Some(ledger) = ledger {
        facts.pruned = timeline::deleted_chains(&facts.list, &ledger).count();
        findings.extend(ledger.unusable_pages.into_iter().map(verify::unreadable));
    }
    Ok((inventory.objects, facts, findings))
}

/// Reports the snapshots that this host has seen and that have disappeared.
async fn missing_snapshots(
    repository: &Repository,
    request: &AuditRequest,
    objects: &ClusterObjects,
    now: DateTime<Utc>,
) -> Result<Vec<Finding>, Error> {
    let cluster = &request.cluster;
    let missing = request.memory.missing(repository, cluster, &objects.listing(), now).await?;

    // Missing changes are reported with the rest of the change archive.
    let snapshots = missing.iter().filter(|missing| !matches!(missing.fault, Fault::Changes(_)));
    let findings = snapshots.map(|missing| {
        let place = layout::manifest(cluster, &missing.id).to_string();
        kinds::SNAPSHOT_MISSING.at(place, missing.to_string())
    });
    Ok(findings.collect())
}

/// What the heads of the stream say, and what is gone of it. `etcdr verify --stream` looks deeper.
async fn between(
    repository: &Repository,
    request: &AuditRequest,
    objects: &ClusterObjects,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let cluster = &request.cluster;
    let read = async {
        let histories = survey(repository, cluster).await?;
        let gone = request.memory.missing_changes(repository, cluster, now).await?;
        Ok::<_, RepositoryError>((histories, gone))
    };
    match read.await {
        Ok((histories, gone)) => {
            let mut findings = check::surface(&histories, &objects.ids);
            findings.extend(check::missing(&gone, &findings));
            findings
        }
        Err(error) => {
            let damaged = error.diagnosis().code == ExitCode::Damaged;
            let kind = if damaged { check::DAMAGED } else { kinds::UNCHECKED };
            vec![kind.at(format!("{cluster}/deltas"), error.to_string())]
        }
    }
}

/// Checks again the images that the listing lacks or has with another size: a save or a prune may
/// have run between the listing and the manifests.
async fn confirm_images(
    repository: &Repository,
    cluster: &ClusterName,
    objects: &ClusterObjects,
    facts: &mut ClusterFacts,
    findings: &mut Findings,
) -> Result<(), Error> {
    let mut checked = stream::iter(compare::suspects(objects, facts))
        .map(|suspect| async move {
            let object = repository.stored_image(cluster, &suspect.image).await?;
            let manifest = repository.has_manifest(cluster, &suspect.id).await?;
            Ok::<_, Error>((suspect.id, compare::confirm(&suspect, object, manifest)))
        })
        .buffered(CONCURRENCY);
    while let Some(checked) = checked.next().await {
        if let (id, Some(finding)) = checked? {
            facts.broken.insert(id);
            findings.add(finding);
        }
    }
    let mut lists = stream::iter(compare::without_pieces(objects, facts))
        .map(|(id, size)| async move {
            let now = repository.stored_pieces(cluster, &id).await?.map(|list| list.size);
            let lost = now != Some(size) && repository.has_manifest(cluster, &id).await?;
            Ok::<_, Error>(lost.then(|| layout::pieces(cluster, &id).to_string()))
        })
        .buffered(CONCURRENCY);
    while let Some(lost) = lists.next().await {
        let kind = verify::PIECES_UNUSABLE;
        findings.extend(
            lost?.map(|key| kind.at(key, "the chunk list is missing or has the wrong size")),
        );
    }
    Ok(())
}

impl Baseline {
    /// What can be used, with what this audit and earlier ones found.
    fn candidates(
        &self,
        verified: &BTreeMap<SnapshotId, DateTime<Utc>>,
        results: &[AuditResult],
        now: DateTime<Utc>,
    ) -> Vec<Candidate> {
        let mut damaged = self.damaged.clone();
        for result in results {
            match result.outcome {
                AuditOutcome::Damaged => _ = damaged.insert(result.id),
                AuditOutcome::Good => _ = damaged.remove(&result.id),
                AuditOutcome::Unchecked => {}
            }
        }
        let mut all = self.facts.candidates(now);
        for one in &mut all {
            if damaged.contains(&one.id) {
                one.proof = Proof::Damaged;
            } else if one.proof.is_sound() && verified.contains_key(&one.id) {
                one.proof = Proof::Audited;
            }
        }
        all
    }

    /// The report as of now.
    pub(super) fn report(
        &self,
        steps: &Steps,
        state: AuditState,
        now: DateTime<Utc>,
    ) -> AuditReport {
        let mut verified = self.verified.clone();
        for result in &steps.results {
            let deep = result.passed.is_some_and(|level| level >= Level::Object);
            if result.outcome == AuditOutcome::Good && deep {
                verified.insert(result.id, result.at);
            }
        }
        let mut findings = self.findings.clone();
        let (facts, cluster) = (&self.facts, &self.base.cluster);
        let all = self.candidates(&verified, &steps.results, now);
        let everywhere = secondaries::with_snapshots(&all, &facts.only_in_secondaries);
        findings.extend(timeline::staleness(cluster, &everywhere, &self.limits, now));
        let never = facts.usable().filter(|fact| !verified.contains_key(&fact.id)).count() as u64;
        if never > 0 {
            let message = format!(
                "{} never passed an audit at level object or deeper",
                counted(never, "snapshot")
            );
            findings.add(kinds::UNVERIFIED.at(cluster.to_string(), message));
        }
        findings.extend(steps.note.clone());
        findings.extend(steps.gone.iter().map(compare::gone_finding));
        let inventory = AuditInventory {
            newest: newest_of(&all, |_| true),
            newest_verified: newest_of(&all, |one| verified.contains_key(&one.id)),
            never_verified: never,
            ..self.base.inventory.clone()
        };
        let report = AuditReport { state, written_at: now, inventory, ..self.base.clone() };
        with_results(report, steps, &findings)
    }
}

/// A report with what was found, and with the verdict that follows from it.
pub(super) fn with_results(report: AuditReport, steps: &Steps, findings: &Findings) -> AuditReport {
    let (results, pending) = (steps.results.clone(), steps.pending.iter().copied().collect());
    let totals = totals(steps);
    let worst = findings.worst().max(walk::worst(&results));
    let verdict = match worst {
        _ if totals.damaged > 0 => AuditVerdict::Damaged,
        Some(Severity::Damage) => AuditVerdict::Damaged,
        Some(Severity::Warning) => AuditVerdict::Warnings,
        _ if totals.unchecked > 0 => AuditVerdict::Warnings,
        _ => AuditVerdict::Good,
    };
    let mut counts = findings.counts().clone();
    for finding in results.iter().flat_map(|result| &result.findings) {
        let count = counts.entry(finding.code.clone()).or_default();
        *count = count.saturating_add(1);
    }
    let findings = findings.list().to_vec();
    AuditReport { verdict, totals, findings, counts, results, pending, ..report }
}

/// The newest that fits, of the etcd cluster that is saved now.
fn newest_of(all: &[Candidate], fits: impl Fn(&Candidate) -> bool) -> Option<SnapshotId> {
    let current = Clusters::of(all).current;
    newest::newest(all, |one| one.cluster_id == current && fits(one)).map(|one| one.id)
}

fn totals(steps: &Steps) -> AuditTotals {
    let count =
        |outcome| steps.results.iter().filter(|result| result.outcome == outcome).count() as u64;
    AuditTotals {
        chosen: (steps.results.len() as u64).saturating_add(steps.pending.len() as u64),
        good: count(AuditOutcome::Good),
        damaged: count(AuditOutcome::Damaged),
        unchecked: count(AuditOutcome::Unchecked),
        bytes_read: steps.bytes_read,
    }
}

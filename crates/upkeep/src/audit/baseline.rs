//! Runs the checks that need no snapshot data, and builds an audit's reports.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_backup::archive::read_timelines;
use etcdr_backup::reports::audits::EarlierAudits;
use etcdr_backup::verify;
use etcdr_repository::ListingScope::Everything;
use etcdr_repository::inventory::OrphanImage;
use etcdr_repository::{
    Candidate, ClusterObjects, Clusters, Error as RepositoryError, Grace, Inventory, Repository,
    VerificationStatus, Work, WriteCondition, layout, newest,
};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditInventory, AuditOutcome, AuditReport, AuditResult, AuditSettings, AuditState, AuditTotals,
    AuditVerdict, Finding, Level, Severity,
};
use etcdr_schemas::{AuditId, ClusterName, SnapshotId};
use etcdr_setup::trust::memory::Fault;
use futures_util::StreamExt;

use super::findings::Findings;
use super::manifest_facts::{self, AuditedSnapshots};
use super::segment_queue::SegmentQueue;
use super::sharing::Reverification;
use super::verifier::{self, AuditQueue};
use super::{
    AuditRequest, Error, Limits, choose, compare, kinds, recipients, secondaries, segments,
    sequence,
};

/// The state of an audit before any snapshot data is read.
pub(super) struct MetadataAudit {
    /// The report fields that stay the same throughout the run.
    report_template: AuditReport,
    pub(super) settings: AuditSettings,
    pub(super) facts: AuditedSnapshots,
    /// The findings from the checks that need no snapshot data.
    findings: Findings,
    /// The time at which each snapshot last passed an earlier audit.
    last_verified_at: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The snapshots that earlier audits found corrupt.
    corrupt_snapshots: BTreeSet<SnapshotId>,
    limits: Limits,
    /// The time at which this run started to list the repository.
    pub(super) listed_at: DateTime<Utc>,
    /// The sequence number of the last report of the resumed audit, or 0 for a new audit.
    pub(super) last_report_number: u32,
}

/// An audit that is ready to verify snapshot data.
pub(super) struct PreparedAudit {
    pub(super) baseline: MetadataAudit,
    pub(super) queue: AuditQueue,
    pub(super) segments: SegmentQueue,
}

/// Checks the listing and manifests, reads earlier reports, and selects the snapshots to verify.
pub(super) async fn prepare_audit(
    repository: &Repository,
    request: &AuditRequest,
    schedule: Option<Reverification>,
    now: DateTime<Utc>,
) -> Result<PreparedAudit, Error> {
    let cluster = &request.cluster;
    let (objects, facts, mut findings) = check_metadata(repository, request, now).await?;
    let (headers, archive_findings) =
        segments::check_headers(repository, request, &objects.ids, now).await;
    findings.extend(archive_findings);
    if would_pass_without_backups(request, &facts, &findings) {
        return Err(RepositoryError::NoSnapshots { cluster: cluster.clone() }.into());
    }
    let needs = segments::find_needs(repository, cluster, &facts, now).await;

    let ids = facts.ids();
    let names = objects.reports.iter().rev().copied();
    let mut audits = super::read_earlier_audits(repository, request, names, &ids, now).await?;
    let statuses = audits.verification_statuses().into_iter();
    let damaged = statuses.filter(|(_, status)| *status == VerificationStatus::Damaged);
    let corrupt_snapshots = damaged.map(|(id, _)| id).collect();
    for (name, error) in std::mem::take(&mut audits.invalid_reports) {
        let (kind, message) = super::classify_report_error(error)?;
        findings.add(kind.at(layout::report(cluster, name).to_string(), message));
    }
    findings.extend(unconditional_store_finding(repository));

    let last_report_number = audits.resumable_report.as_ref().map_or(0, |report| report.sequence);
    let (template, queue) = match audits.resumable_report.take() {
        Some(mut report) => {
            let queue = AuditQueue::take_from(&mut report);
            (report, queue)
        }
        None => {
            let settings = request.selection.audit_settings(request.seed);
            let queue = new_queue(&facts, &settings, &audits, schedule);
            (new_report(repository, request, settings, now), queue)
        }
    };

    let template = AuditReport {
        inventory: summarize_inventory(repository, request, &objects, &facts),
        tool_version: request.tool_version.clone(),
        ..template
    };

    let settings = template.settings.clone();
    let earlier = audits.archive_passes.remove(&settings.level);
    let schedule = schedule.map(|schedule| (schedule, &audits.damaged_segments));
    let is_resumed = last_report_number > 0;
    let segments = SegmentQueue::new(headers, &needs, &settings, earlier, is_resumed, schedule);
    let baseline = MetadataAudit {
        report_template: template,
        settings,
        facts,
        findings,
        last_verified_at: audits.last_verified_at,
        corrupt_snapshots,
        limits: request.limits,
        listed_at: now,
        last_report_number,
    };
    Ok(PreparedAudit { baseline, queue, segments })
}

/// Returns `true` if there is no snapshot, and nothing explains or reports that. A host without
/// local state has no other sign of a repository that was emptied.
fn would_pass_without_backups(
    request: &AuditRequest,
    facts: &AuditedSnapshots,
    findings: &Findings,
) -> bool {
    let is_explained = is_in_secondary(request) || facts.has_logged_deletions;
    let is_reported =
        request.limits.max_age.is_some() || findings.worst_severity() >= Some(Severity::Warning);
    facts.manifests.is_empty() && !is_explained && !is_reported
}

fn is_in_secondary(request: &AuditRequest) -> bool {
    request.secondaries.iter().any(|secondary| !secondary.ids.is_empty())
}

fn summarize_inventory(
    repository: &Repository,
    request: &AuditRequest,
    objects: &ClusterObjects,
    facts: &AuditedSnapshots,
) -> AuditInventory {
    AuditInventory {
        snapshots: facts.ids().len() as u64,
        objects: objects.count,
        bytes: objects.bytes,
        pruned: facts.pruned_count,
        readers: recipients::count_snapshots_by_recipient(
            &facts.manifests,
            &request.recipients,
            &repository.info().recipients,
        ),
        unlisted_images: objects.image_bytes().unlisted_count,
        ..AuditInventory::default()
    }
}

/// Selects the snapshots of a new audit. A shared audit repeats the results that are still current,
/// so that the next one needs only the newest reports, however many hosts write them.
fn new_queue(
    facts: &AuditedSnapshots,
    settings: &AuditSettings,
    audits: &EarlierAudits,
    schedule: Option<Reverification>,
) -> AuditQueue {
    let mut queue = AuditQueue::default();
    for id in choose::select_snapshots(&facts.ids(), settings, &audits.last_verified_at) {
        let is_intact = facts.get(&id).is_some_and(|fact| fact.details().is_some())
            && !facts.with_damaged_data.contains(&id);
        if is_intact
            && let Some(schedule) = schedule
            && let Some(result) = audits.passed_result(id, settings.level)
            && !schedule.is_due(&id.to_string(), result.at)
        {
            queue.results.push(AuditResult { bytes: 0, ..result.clone() });
        } else {
            queue.pending.push_back(id);
        }
    }
    queue
}

fn unconditional_store_finding(repository: &Repository) -> Option<Finding> {
    let message = "the storage backend does not support conditional writes, so two agents can \
        acquire the same lock";
    (repository.write_condition() == WriteCondition::NotKept)
        .then(|| kinds::STORE_UNCONDITIONAL.at(repository.location().to_string(), message))
}

/// Returns the empty report of a new audit.
pub(super) fn new_report(
    repository: &Repository,
    request: &AuditRequest,
    settings: AuditSettings,
    now: DateTime<Utc>,
) -> AuditReport {
    AuditReport {
        audit: AuditId::generate(now, request.nonce),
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
        archive: None,
    }
}

/// Runs the checks that need only the listing, the manifests and other metadata.
async fn check_metadata(
    repository: &Repository,
    request: &AuditRequest,
    now: DateTime<Utc>,
) -> Result<(ClusterObjects, AuditedSnapshots, Findings), Error> {
    let cluster = &request.cluster;
    let mut facts = AuditedSnapshots::default();
    let mut findings = Findings::default();
    let inventory = Inventory::read(repository, cluster, Everything, |id, examined| {
        let (fact, manifest_findings) = manifest_facts::check_manifest(cluster, *id, examined);
        facts.manifests.push(fact);
        findings.extend(manifest_findings);
    });
    let inventory = inventory.await?;

    if inventory.objects.count == 0 && !is_in_secondary(request) {
        repository.require_cluster(cluster).await?;
    }
    for fact in &mut facts.manifests {
        fact.stored_at = inventory.objects.stored_at.get(&fact.id).copied();
    }

    findings.extend(missing_snapshot_findings(repository, request, &inventory.objects, now).await?);
    let listed = &repository.info().recipients;
    findings.extend(recipients::recipient_findings(
        cluster,
        &facts.manifests,
        &request.recipients,
        listed,
    ));
    recheck_mismatched_objects(repository, cluster, &inventory.objects, &mut facts, &mut findings)
        .await?;

    // Read the deletion log after the manifests, so that it includes any deletions since the
    // listing.
    let ledger = match repository.ledger(cluster).await {
        Ok(ledger) => Some(ledger),
        Err(error) => {
            let place = layout::ledger(cluster).to_string();
            findings.add(kinds::UNCHECKED.at(place, error.to_string()));
            None
        }
    };
    let gone = compare::deleted_during_audit(&inventory.objects.ids, &facts, ledger.as_ref());
    findings.extend(gone.iter().map(compare::deleted_snapshot_finding));

    let grace = Grace { now, age: request.limits.grace };
    let orphans =
        compare::orphaned_snapshot_data(repository.orphans(cluster, &inventory, grace).await?);
    recheck_orphaned_data(repository, cluster, orphans, &gone, &mut findings).await?;
    findings.extend(compare::leftover_object_findings(cluster, &inventory, grace));
    findings.add_unlisted_count(
        kinds::OBJECT_UNKNOWN.code,
        compare::unlisted_unknown_key_count(&inventory.objects),
    );

    facts.timelines = read_timelines(repository, cluster).await;
    let records = (ledger.as_ref(), &facts.timelines[..]);
    let accepted = Box::pin(repository.accepted_losses(cluster)).await;
    findings.extend(sequence::manifest_sequence_findings(
        cluster,
        &facts.manifests,
        records,
        accepted,
        now,
    ));

    let listing = inventory.objects.listing();
    findings.extend(segments::check_handover(repository, cluster, &listing, &facts, now).await);

    let secondary_only = secondaries::find_secondary_only_snapshots(
        &request.secondaries,
        &inventory.objects.ids,
        ledger.as_ref(),
    );
    findings.extend(secondary_only.findings);
    facts.only_in_secondaries = secondary_only.newest;
    if let Some(ledger) = ledger {
        facts.has_logged_deletions = !ledger.deleted_ids().is_empty();
        facts.pruned_count = sequence::deleted_chain_links(&facts.manifests, &ledger).count();
        findings.extend(ledger.unusable_pages.into_iter().map(verify::deletion_log_page_finding));
    }
    Ok((inventory.objects, facts, findings))
}

/// Reports each of `orphans` that still exists and still has no manifest. Data of the snapshots in
/// `gone`, which were deleted during the audit, is skipped.
async fn recheck_orphaned_data(
    repository: &Repository,
    cluster: &ClusterName,
    orphans: Vec<OrphanImage>,
    gone: &BTreeSet<SnapshotId>,
    findings: &mut Findings,
) -> Result<(), Error> {
    let rechecks = orphans.into_iter().map(|orphan| async move {
        let has_manifest = match &orphan.snapshot {
            Some(id) if gone.contains(id) => return Ok(None),
            Some(id) => repository.has_manifest(cluster, id).await?,
            None => false,
        };
        // Since the listing, the save may have committed, or a prune may have deleted the data.
        let exists = repository.stored_image(cluster, &orphan.key).await?.is_some();
        Ok::<_, Error>((exists && !has_manifest).then(|| compare::orphaned_data_finding(&orphan)))
    });
    let mut rechecks = repository.overlap(Work::Request).run(rechecks);
    while let Some(finding) = rechecks.next().await {
        findings.extend(finding?);
    }
    Ok(())
}

/// Reports the snapshots that are in this host's local state but have disappeared.
async fn missing_snapshot_findings(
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

/// Rechecks the snapshot data and chunk lists that are missing from the listing or have the wrong
/// size. A save or a prune may have run between the listing and the reading of the manifests.
async fn recheck_mismatched_objects(
    repository: &Repository,
    cluster: &ClusterName,
    objects: &ClusterObjects,
    facts: &mut AuditedSnapshots,
    findings: &mut Findings,
) -> Result<(), Error> {
    let checked =
        compare::snapshot_data_mismatches(objects, facts).into_iter().map(|mismatch| async move {
            let object = repository.stored_image(cluster, &mismatch.object_key).await?;
            let has_manifest = repository.has_manifest(cluster, &mismatch.id).await?;
            let finding = compare::confirm_mismatch(&mismatch, object, has_manifest);
            Ok::<_, Error>((mismatch.id, finding))
        });
    let mut checked = repository.overlap(Work::Request).run(checked);
    while let Some(checked) = checked.next().await {
        if let (id, Some(finding)) = checked? {
            facts.with_damaged_data.insert(id);
            findings.add(finding);
        }
    }

    let chunk_lists = compare::chunk_list_mismatches(objects, facts).into_iter().map(
        |(id, expected_size)| async move {
            let actual_size =
                repository.stored_chunk_list(cluster, &id).await?.map(|list| list.size);
            let is_lost =
                actual_size != Some(expected_size) && repository.has_manifest(cluster, &id).await?;
            Ok::<_, Error>(is_lost.then(|| layout::chunk_list(cluster, &id).to_string()))
        },
    );
    let mut chunk_lists = repository.overlap(Work::Request).run(chunk_lists);
    while let Some(lost_key) = chunk_lists.next().await {
        let kind = verify::CHUNKS_UNUSABLE;
        findings.extend(
            lost_key?.map(|key| kind.at(key, "the chunk list is missing or has the wrong size")),
        );
    }
    Ok(())
}

impl MetadataAudit {
    /// Returns the usable snapshots, with the results of this audit and of earlier audits applied.
    fn usable_snapshots(
        &self,
        verified: &BTreeMap<SnapshotId, DateTime<Utc>>,
        results: &[AuditResult],
        now: DateTime<Utc>,
    ) -> Vec<Candidate> {
        let mut damaged = self.corrupt_snapshots.clone();
        for result in results {
            match result.outcome {
                AuditOutcome::Damaged => _ = damaged.insert(result.id),
                AuditOutcome::Good => _ = damaged.remove(&result.id),
                AuditOutcome::Unchecked => {}
            }
        }

        let mut candidates = self.facts.restore_candidates(now);
        for candidate in &mut candidates {
            if damaged.contains(&candidate.id) {
                candidate.proof = VerificationStatus::Damaged;
            } else if candidate.proof.is_healthy() && verified.contains_key(&candidate.id) {
                candidate.proof = VerificationStatus::Audited;
            }
        }
        candidates
    }

    /// Builds the report for the audit's current progress.
    pub(super) fn build_report(
        &self,
        queue: &AuditQueue,
        segments: &SegmentQueue,
        state: AuditState,
        now: DateTime<Utc>,
    ) -> AuditReport {
        let mut verified = self.last_verified_at.clone();
        for result in &queue.results {
            let is_deep = result.passed.is_some_and(|level| level >= Level::Object);
            if result.outcome == AuditOutcome::Good && is_deep {
                verified.insert(result.id, result.at);
            }
        }

        let mut findings = self.findings.clone();
        let facts = &self.facts;
        let cluster = &self.report_template.cluster;
        let candidates = self.usable_snapshots(&verified, &queue.results, now);
        demote_superseded_suspects(&mut findings, cluster, &candidates);
        let with_secondaries =
            secondaries::merge_secondary_snapshots(&candidates, &facts.only_in_secondaries);
        findings.extend(sequence::staleness_findings(
            cluster,
            (&with_secondaries, &sequence::snapshot_states(&facts.manifests)),
            &self.limits,
            now,
        ));

        let never_verified =
            facts.usable_manifests().filter(|fact| !verified.contains_key(&fact.id)).count() as u64;
        if never_verified > 0 {
            let message = format!(
                "{} never passed an audit at level object or deeper",
                counted(never_verified, "snapshot")
            );
            findings.add(kinds::UNVERIFIED.at(cluster.to_string(), message));
        }
        findings.extend(queue.abort_reason.clone());
        findings.extend(segments.findings());
        findings.extend(queue.deleted_during_audit.iter().map(compare::deleted_snapshot_finding));

        let inventory = AuditInventory {
            newest: newest_matching_snapshot(&candidates, |_| true),
            newest_verified: newest_matching_snapshot(&candidates, |candidate| {
                verified.contains_key(&candidate.id)
            }),
            never_verified,
            ..self.report_template.inventory.clone()
        };
        let report =
            AuditReport { state, written_at: now, inventory, ..self.report_template.clone() };
        let archive = segments.summarize(self.listed_at);
        AuditReport { archive, ..finish_report(report, queue, &findings) }
    }
}

/// Turns the warnings about suspect snapshots into notes if a healthy snapshot was taken later.
///
/// That snapshot may be of another etcd cluster: a recovery saves a suspect snapshot of the lost
/// cluster, which retention keeps forever, and then continues under a new cluster ID.
fn demote_superseded_suspects(
    findings: &mut Findings,
    cluster: &ClusterName,
    candidates: &[Candidate],
) {
    let healthy = candidates.iter().filter(|candidate| candidate.proof.is_healthy());
    let Some(healthy_at) = healthy.filter_map(|candidate| candidate.taken.time()).max() else {
        return;
    };

    findings.revise(kinds::SUSPECT.code, |finding| {
        let id = layout::parse_manifest(cluster, &finding.place.as_str().into());
        if id.is_some_and(|id| id.time() < healthy_at) {
            finding.severity = Severity::Notice;
            finding.advice = "No action is needed, because a later snapshot is healthy.".into();
        }
    });
}

/// Adds the results and findings to `report`, and computes its totals and verdict.
pub(super) fn finish_report(
    report: AuditReport,
    queue: &AuditQueue,
    findings: &Findings,
) -> AuditReport {
    let results = queue.results.clone();
    let pending = queue.pending.iter().copied().collect();
    let totals = compute_totals(queue);

    let worst = findings.worst_severity().max(verifier::worst_severity(&results));
    let verdict = match worst {
        _ if totals.damaged > 0 => AuditVerdict::Damaged,
        Some(Severity::Damage) => AuditVerdict::Damaged,
        Some(Severity::Warning) => AuditVerdict::Warnings,
        _ if totals.unchecked > 0 => AuditVerdict::Warnings,
        _ => AuditVerdict::Good,
    };

    let mut counts = findings.counts_by_code().clone();
    for finding in results.iter().flat_map(|result| &result.findings) {
        let count = counts.entry(finding.code.clone()).or_default();
        *count = count.saturating_add(1);
    }

    let findings = findings.list().to_vec();
    AuditReport { verdict, totals, findings, counts, results, pending, ..report }
}

/// Returns the newest snapshot of the current etcd cluster that matches `predicate`.
fn newest_matching_snapshot(
    candidates: &[Candidate],
    predicate: impl Fn(&Candidate) -> bool,
) -> Option<SnapshotId> {
    let current = Clusters::from_snapshots(candidates).current;
    newest::newest(candidates, |candidate| candidate.cluster_id == current && predicate(candidate))
        .map(|candidate| candidate.id)
}

fn compute_totals(queue: &AuditQueue) -> AuditTotals {
    let count =
        |outcome| queue.results.iter().filter(|result| result.outcome == outcome).count() as u64;
    AuditTotals {
        chosen: (queue.results.len() as u64).saturating_add(queue.pending.len() as u64),
        good: count(AuditOutcome::Good),
        damaged: count(AuditOutcome::Damaged),
        unchecked: count(AuditOutcome::Unchecked),
        bytes_read: queue.bytes_read,
    }
}

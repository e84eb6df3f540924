//! Checks the sequence of snapshots: the manifest chain, revisions, etcd cluster IDs and ages.
//! Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::ledger::{DeletedChains, Ledger};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::newest::WINDOW;
use etcdr_repository::{
    Candidate, Clusters, Lineages, Loss, SnapshotStates, SnapshotTime, VerificationStatus, layout,
    newest,
};
use etcdr_schemas::report::{BreakReport, Finding, Severity};
use etcdr_schemas::{ClusterId, ClusterName, Sha256Digest, SnapshotId};

use super::kinds;
use super::manifest_facts::{AuditedManifest, ManifestDetails, ManifestState};

/// The time that a save may need to link and store its manifest, which it does after `finished_at`.
/// It also covers small differences between the clocks of the hosts.
const COMMIT_TIME: Duration = Duration::minutes(1);

/// The age limits that an audit checks.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum age of the newest usable snapshot, or `None` for no limit.
    pub max_age: Option<Duration>,
    /// The maximum age of the newest verified snapshot, or `None` for no limit.
    pub max_verified_age: Option<Duration>,
    /// The minimum age of an orphaned object. A younger object may belong to a save in progress.
    pub grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_age: None, max_verified_age: None, grace: Duration::hours(24) }
    }
}

/// Returns the findings that result from comparing manifests. `facts` must be sorted newest first.
///
/// Without a deletion log, deliberate gaps are indistinguishable from data loss, so no gaps are
/// reported.
pub(super) fn manifest_sequence_findings(
    cluster: &ClusterName,
    facts: &[AuditedManifest],
    (ledger, timelines): (Option<&Ledger>, &[ArchivedTimeline]),
    accepted_losses: Vec<SnapshotId>,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let manifest_key = |fact: &AuditedManifest| layout::manifest(cluster, &fact.id).to_string();
    let mut findings = manifest_chain_findings(facts, ledger, now, &manifest_key);
    let candidates: Vec<_> = facts.iter().filter_map(|fact| fact.to_candidate(now)).collect();
    let lineages = Lineages::with_timelines(&candidates, &snapshot_states(facts), timelines)
        .with_accepted_losses(accepted_losses);
    findings.extend(consecutive_snapshot_findings(facts, &lineages, now, &manifest_key));
    findings.extend(loss_findings(cluster, &candidates, &lineages, now));

    let interleaved = lineages.clusters(&candidates).interleaved;
    if !interleaved.is_empty() {
        let ids: Vec<_> = interleaved.iter().map(ToString::to_string).collect();
        let message =
            format!("the latest snapshots alternate between etcd clusters {}", ids.join(" and "));
        findings.push(kinds::CLUSTERS_INTERLEAVE.at(cluster.to_string(), message));
    }

    for fact in
        facts.iter().filter(|fact| matches!(fact.snapshot_time(now), SnapshotTime::Ahead { .. }))
    {
        let stored = fact.stored_at.map(|time| format!(" (stored at {time})")).unwrap_or_default();
        let message = format!(
            "the snapshot is dated {}{stored}, but the current time is {now}",
            fact.id.time()
        );
        findings.push(kinds::CLOCK_FUTURE.at(manifest_key(fact), message));
    }
    findings
}

pub(super) fn snapshot_states(facts: &[AuditedManifest]) -> SnapshotStates {
    let mut states = SnapshotStates::default();
    for fact in facts {
        if let Some(ManifestDetails { state: Some(state), is_suspect, .. }) = fact.details() {
            states.insert_state(fact.id, (**state).clone(), *is_suspect);
        }
    }
    states
}

/// Reports the rollbacks, resets and forks. Retention keeps the snapshot before each of them, so
/// they are warnings only while the alarm is active.
fn loss_findings(
    cluster: &ClusterName,
    candidates: &[Candidate],
    lineages: &Lineages,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let to_finding = |report: BreakReport| {
        let first = candidates.iter().find(|candidate| candidate.id == report.first_snapshot)?;
        let is_loss = report.origin.kind.is_loss() && report.last_snapshot.is_some();
        if !is_loss {
            return None;
        }

        let losses = lineages.losses_before(&first.id, now);
        let alarm = losses.iter().find(|loss| loss.origin == report.origin && loss.is_active);
        let mut message = format!("{}; {}", report.origin, report.other_side());
        if let Some(advice) = alarm.and_then(Loss::acceptance_advice) {
            message = format!("{message}. {advice}");
        }
        let key = layout::manifest(cluster, &first.id).to_string();
        let finding = kinds::REVISION_BACK.at(key, message);
        // A cluster with a new ID may have been started on purpose, and has its own finding.
        let is_accidental = report.origin.previous_cluster_id == first.cluster_id
            || candidates
                .iter()
                .any(|it| it.cluster_id == first.cluster_id && it.id.time() < first.id.time());
        Some(if alarm.is_some() && is_accidental {
            finding
        } else {
            Finding { severity: Severity::Notice, ..finding }
        })
    };
    lineages.breaks().into_iter().filter_map(to_finding).collect()
}

/// Returns the chain links that the deletion log records for snapshots that are not in `facts`.
pub(super) fn deleted_chain_links(facts: &[AuditedManifest], ledger: &Ledger) -> DeletedChains {
    ledger.deleted_chains(&|id| facts.binary_search_by(|fact| id.cmp(&fact.id)).is_ok())
}

/// The part of one etcd cluster's manifest chain that has been visited so far.
#[derive(Default)]
struct ManifestChainState {
    /// The time of the oldest snapshot in the chain.
    oldest_snapshot_time: Option<DateTime<Utc>>,
    /// The position of the last visited manifest, counted among all manifests from the oldest.
    last_manifest_index: Option<usize>,
    /// The latest time at which the save of a visited manifest finished.
    saved_until: Option<DateTime<Utc>>,
}

/// Checks the manifest chain for breaks, forks and restarts.
///
/// Each manifest contains the SHA-256 of the previous manifest of the same etcd cluster. The
/// predecessor may be missing if the deletion log accounts for it. The oldest manifest's
/// predecessor may always be missing, because its deletion may predate the log. Imported snapshots
/// are not part of the chain.
fn manifest_chain_findings(
    facts: &[AuditedManifest],
    ledger: Option<&Ledger>,
    now: DateTime<Utc>,
    manifest_key: &dyn Fn(&AuditedManifest) -> String,
) -> Vec<Finding> {
    let by_digest: BTreeMap<Sha256Digest, SnapshotId> =
        facts.iter().filter_map(|fact| Some((fact.sha256?, fact.id))).collect();
    // A manifest that could not be read may be the missing link.
    let is_unread = |fact: &AuditedManifest| {
        fact.sha256.is_none() && matches!(fact.state, ManifestState::ReadFailed)
    };
    let is_incomplete = ledger.is_none() || facts.iter().any(is_unread);
    let deleted = ledger.map(|ledger| deleted_chain_links(facts, ledger)).unwrap_or_default();

    // A re-encrypted snapshot has the same predecessor as the snapshot that it replaces.
    let replaced: BTreeSet<SnapshotId> =
        facts.iter().filter_map(|fact| fact.details()?.replaced_snapshot).collect();
    // Successors are tracked per repository, because after a failover each repository continues
    // from the last snapshot that both had.
    let mut successors: BTreeMap<(Sha256Digest, Option<&str>), SnapshotId> = BTreeMap::new();
    let mut chains: BTreeMap<Option<ClusterId>, ManifestChainState> = BTreeMap::new();
    let mut findings = Vec::new();

    // Iterate oldest first, so that a fork is reported at the later of the two successors.
    for (position, fact) in facts.iter().rev().enumerate() {
        let Some(details) = fact.details() else { continue };
        if !details.is_taken_by_etcdr && details.previous_manifest_sha256.is_none() {
            continue;
        }

        // A snapshot dated in the future has its own finding, and its position in the chain is
        // unknown.
        let is_in_future = matches!(fact.snapshot_time(now), SnapshotTime::Ahead { .. });
        let chain = chains.entry(details.cluster_id).or_default();
        // Compare times rather than IDs, because random nonces do not order saves within a second.
        let oldest = *chain.oldest_snapshot_time.get_or_insert(fact.id.time());
        let is_oldest = oldest == fact.id.time();
        // A save cannot refer to one that is still running, as when several agents start at once.
        let is_concurrent =
            chain.saved_until.is_some_and(|end| details.saving.start - end < COMMIT_TIME);
        chain.saved_until = chain.saved_until.max((!is_in_future).then_some(details.saving.end));

        let Some(previous) = details.previous_manifest_sha256 else {
            // A save searches only the last `WINDOW` manifests for its predecessor.
            let is_in_window = chain
                .last_manifest_index
                .is_some_and(|last_position| position - last_position <= WINDOW);
            if !is_oldest && is_in_window && !is_in_future && !is_concurrent {
                let message = "the manifest does not refer to a previous manifest, although older \
                               snapshots exist";
                findings.push(kinds::CHAIN_RESTART.at(manifest_key(fact), message));
            }
            chain.last_manifest_index = Some(position);
            continue;
        };
        chain.last_manifest_index = Some(position);

        let exists = |digest: &Sha256Digest| by_digest.contains_key(digest);
        let is_explained = exists(&previous) || deleted.explains(&previous, exists, Some(oldest));
        if !is_explained && !is_oldest && !is_incomplete {
            let message = "the previous manifest in the chain is missing or modified, and the \
                deletion log does not account for it";
            findings.push(kinds::CHAIN_BROKEN.at(manifest_key(fact), message));
        }

        if is_in_future || replaced.contains(&fact.id) {
            continue;
        }
        let link = (previous, details.repository_id.as_deref());
        let Some(other) = successors.insert(link, fact.id).filter(|_| !is_concurrent) else {
            continue;
        };

        // A save that another one overtook refers to that one, and so does the next save. Random
        // nonces do not order saves within a second, so either may have been the faster one.
        let find_pruned = || ledger.and_then(|ledger| ledger.snapshot(&previous));
        let previous_time =
            by_digest.get(&previous).copied().or_else(find_pruned).map(|id| id.time());
        if previous_time.is_none_or(|time| time < other.time()) {
            let message = format!("the manifest refers to the same previous manifest as {other}");
            findings.push(kinds::CHAIN_FORK.at(manifest_key(fact), message));
        }
    }
    findings
}

/// Reports changes of the etcd cluster ID between consecutive snapshots, and revision regressions
/// within one lineage.
///
/// Imported snapshots are ignored because they can come from anywhere. Snapshots dated in the
/// future are ignored because their position is unknown.
fn consecutive_snapshot_findings(
    facts: &[AuditedManifest],
    lineages: &Lineages,
    now: DateTime<Utc>,
    manifest_key: &dyn Fn(&AuditedManifest) -> String,
) -> Vec<Finding> {
    let dated = facts.iter().filter(|fact| fact.snapshot_time(now).time().is_some());
    let not_imported = dated.filter_map(|fact| Some((fact, fact.details()?)));
    let not_imported: Vec<_> =
        not_imported.filter(|(_, details)| details.is_taken_by_etcdr).collect();

    let mut newer = BTreeMap::new();
    let mut findings = Vec::new();
    for (index, (fact, details)) in not_imported.iter().enumerate() {
        let next = newer.insert(details.cluster_id, (fact, details));
        if let Some((next, ManifestDetails { revision, saving, .. })) = next
            && *revision < details.revision
            && !lineages.are_apart(&next.id, &fact.id)
            // Saves that overlap may open their streams in either order.
            && !details.saving.contains(&saving.start)
        {
            let message = format!(
                "the snapshot is at revision {revision}, but the earlier snapshot {} is at \
                 revision {}",
                fact.id, details.revision
            );
            findings.push(kinds::REVISION_BACK.at(manifest_key(next), message));
        }

        let previous = not_imported.get(index + 1);
        if let (Some(new_id), Some((previous, ManifestDetails { cluster_id: Some(old_id), .. }))) =
            (details.cluster_id, previous)
            && new_id != *old_id
        {
            let message = format!(
                "the snapshot is from etcd cluster {new_id}, but the previous snapshot {} is from \
                 {old_id}",
                previous.id
            );
            findings.push(kinds::CLUSTER_CHANGED.at(manifest_key(fact), message));
        }
    }
    findings
}

/// Checks the ages of the newest usable snapshot and the newest verified snapshot against `limits`.
/// The check applies to the current etcd cluster, and to any others that alternate.
pub(super) fn staleness_findings(
    cluster: &ClusterName,
    (candidates, states): (&[Candidate], &SnapshotStates),
    limits: &Limits,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let Clusters { current, interleaved } = Lineages::new(candidates, states).clusters(candidates);
    let ids: BTreeSet<_> = interleaved.into_iter().map(Some).chain([current]).collect();
    let is_interleaved = ids.len() > 1;

    let mut findings = Vec::new();
    for id in ids {
        let newest_verified = newest::newest(candidates, |candidate| {
            candidate.cluster_id == id && candidate.proof == VerificationStatus::Audited
        });
        let checks = [
            (limits.max_age, newest::restorable(candidates, id), kinds::STALE, "usable snapshot"),
            (limits.max_verified_age, newest_verified, kinds::STALE_VERIFIED, "verified snapshot"),
        ];
        let cluster_suffix =
            id.filter(|_| is_interleaved).map(|id| format!(" of etcd cluster {id}"));
        let cluster_suffix = cluster_suffix.unwrap_or_default();
        for (limit, newest, kind, description) in checks {
            let Some(limit) = limit else { continue };
            let Some(newest) = newest else {
                let message = format!("no {description}{cluster_suffix} exists");
                findings.push(kind.at(cluster.to_string(), message));
                continue;
            };

            let limit_text = format_duration(limit);
            let message = match newest.taken.age(now) {
                Some(age) if age <= limit => continue,
                Some(age) => {
                    format!(
                        "the latest {description}{cluster_suffix} is {} old, which exceeds the \
                         limit of {limit_text}",
                        format_duration(age)
                    )
                }
                None => format!(
                    "the age of the latest {description}{cluster_suffix} is unknown; the limit is \
                     {limit_text}"
                ),
            };
            findings.push(kind.at(newest.id.to_string(), message));
        }
    }
    findings
}

/// Formats a duration using its two largest nonzero units.
fn format_duration(duration: Duration) -> String {
    let seconds = duration.num_seconds().max(0);
    let units = [("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)];
    let mut rest = seconds;
    let mut parts = Vec::new();
    for (unit, unit_seconds) in units {
        let count = rest / unit_seconds;
        rest %= unit_seconds;
        if count > 0 && parts.len() < 2 {
            parts.push(format!("{count} {unit}"));
        }
    }
    if parts.is_empty() { "0 s".to_owned() } else { parts.join(" ") }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::newest::SKEW;
    use etcdr_schemas::ledger::LedgerEntry;
    use etcdr_schemas::{ClusterId, Revision};
    use proptest::prelude::*;

    use super::*;

    /// Returns a chain of `count` snapshots taken one minute apart, newest first.
    fn chain_of(count: u8) -> Vec<AuditedManifest> {
        (0..count).rev().map(|n| fact(n, n.checked_sub(1))).collect()
    }

    fn digest(n: u8) -> Sha256Digest {
        Sha256Digest::of(&[n])
    }

    fn time(n: u8) -> DateTime<Utc> {
        DateTime::from_timestamp(1_700_000_000 + i64::from(n) * 60, 0).unwrap()
    }

    /// Returns the facts of snapshot `n`, whose predecessor is snapshot `previous`.
    fn fact(n: u8, previous: Option<u8>) -> AuditedManifest {
        let revision = Revision(100 + i64::from(n));
        let details = ManifestDetails {
            data_object_key: "x".into(),
            stored_size: 1,
            plain_size: 1,
            chunk_list_size: None,
            previous_manifest_sha256: previous.map(digest),
            replaced_snapshot: None,
            state: None,
            repository_id: None,
            is_taken_by_etcdr: true,
            taken_at: None,
            saving: time(n)..time(n),
            is_suspect: false,
            revision,
            cluster_id: Some(ClusterId(7)),
            recipients: Box::default(),
        };
        AuditedManifest {
            id: SnapshotId::new(time(n), revision, n.into()),
            state: ManifestState::Usable(details),
            sha256: Some(digest(n)),
            stored_at: None,
        }
    }

    fn edit_details(fact: &mut AuditedManifest, edit: impl FnOnce(&mut ManifestDetails)) {
        if let ManifestState::Usable(details) = &mut fact.state {
            edit(details);
        }
    }

    fn finding_codes(facts: &[AuditedManifest]) -> Vec<String> {
        finding_codes_with(facts, &Ledger::default())
    }

    fn finding_codes_with(facts: &[AuditedManifest], ledger: &Ledger) -> Vec<String> {
        let findings = manifest_sequence_findings(
            &ClusterName::default(),
            facts,
            (Some(ledger), &[]),
            Vec::new(),
            time(200),
        );
        findings.into_iter().map(|finding| finding.code).collect()
    }

    /// A modification of an intact chain.
    type Defect = fn(&mut Vec<AuditedManifest>);

    #[test]
    fn each_chain_defect_yields_exactly_its_codes() {
        let cases: [(&str, Defect, &[&str]); 19] = [
            ("whole", |_| {}, &[]),
            (
                "the first of two of one second has the greater id",
                |facts| {
                    facts[3].id = SnapshotId::new(time(0), Revision(101), 1);
                    edit_details(&mut facts[3], |details| details.previous_manifest_sha256 = None);
                    edit_details(&mut facts[4], |details| {
                        details.previous_manifest_sha256 = Some(digest(1));
                    });
                },
                &[],
            ),
            (
                "two of one second, and one that follows the earlier",
                |facts| {
                    facts[1].id = SnapshotId::new(time(2), Revision(103), 3);
                    edit_details(&mut facts[0], |details| {
                        details.previous_manifest_sha256 = Some(digest(2));
                    });
                },
                &[],
            ),
            ("the oldest pruned", |facts| drop(facts.pop()), &[]),
            ("one in the middle gone", |facts| drop(facts.remove(2)), &["manifest.chain.broken"]),
            (
                "one exchanged",
                |facts| facts[2].sha256 = Some(digest(99)),
                &["manifest.chain.broken"],
            ),
            (
                "one unread",
                |facts| (facts[2].sha256, facts[2].state) = (None, ManifestState::ReadFailed),
                &[],
            ),
            (
                "two after one",
                |facts| {
                    edit_details(&mut facts[0], |details| {
                        details.previous_manifest_sha256 = Some(digest(2));
                    });
                },
                &["manifest.chain.fork"],
            ),
            (
                "begins anew",
                |facts| {
                    edit_details(&mut facts[0], |details| details.previous_manifest_sha256 = None);
                },
                &["manifest.chain.restart"],
            ),
            (
                "goes back",
                |facts| edit_details(&mut facts[1], |details| details.revision = Revision(3)),
                &["snapshot.revision.back"],
            ),
            (
                "an import between",
                |facts| {
                    edit_details(&mut facts[1], |details| {
                        (details.revision, details.is_taken_by_etcdr) = (Revision(3), false);
                    });
                },
                &[],
            ),
            (
                "another cluster, and back",
                |facts| {
                    edit_details(&mut facts[1], |details| details.cluster_id = Some(ClusterId(8)));
                },
                &[
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.interleaved",
                ],
            ),
            (
                "another cluster, with a line of its own",
                |facts| {
                    for index in [0, 1] {
                        edit_details(&mut facts[index], |details| {
                            details.cluster_id = Some(ClusterId(8));
                        });
                    }
                    edit_details(&mut facts[1], |details| {
                        (details.previous_manifest_sha256, details.revision) = (None, Revision(3));
                    });
                    edit_details(&mut facts[0], |details| details.revision = Revision(4));
                },
                &["snapshot.cluster.changed"],
            ),
            (
                "two clusters in turns, each with its line",
                |facts| {
                    for (index, previous) in [(1, Some(digest(1))), (3, None)] {
                        edit_details(&mut facts[index], |details| {
                            (details.cluster_id, details.previous_manifest_sha256) =
                                (Some(ClusterId(8)), previous);
                        });
                    }
                    edit_details(&mut facts[0], |details| {
                        details.previous_manifest_sha256 = Some(digest(2));
                    });
                    edit_details(&mut facts[2], |details| {
                        details.previous_manifest_sha256 = Some(digest(0));
                    });
                },
                &[
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.interleaved",
                ],
            ),
            (
                "an old file was imported, and the oldest before it was deleted without a ledger",
                |facts| {
                    edit_details(&mut facts[4], |details| {
                        (details.is_taken_by_etcdr, details.previous_manifest_sha256) =
                            (false, None);
                    });
                    edit_details(&mut facts[3], |details| {
                        details.previous_manifest_sha256 = Some(digest(99));
                    });
                },
                &[],
            ),
            (
                "a file imported between is no link",
                |facts| {
                    edit_details(&mut facts[2], |details| {
                        (details.is_taken_by_etcdr, details.previous_manifest_sha256) =
                            (false, None);
                    });
                    edit_details(&mut facts[1], |details| {
                        details.previous_manifest_sha256 = Some(digest(1));
                    });
                },
                &[],
            ),
            (
                "one that is dated ahead is no fork",
                |facts| {
                    facts[0].id = SnapshotId::new(time(250), Revision(104), 4);
                    facts.insert(1, fact(5, Some(3)));
                },
                &["snapshot.clock.future"],
            ),
            (
                "the first of all was dated ahead, and the others follow it",
                |facts| {
                    facts[4].id = SnapshotId::new(time(250), Revision(100), 0);
                    facts.rotate_right(1);
                },
                &["snapshot.clock.future"],
            ),
            (
                "one that was dated ahead is no fork when its date has come",
                |facts| {
                    facts[0].id = SnapshotId::new(time(150), Revision(104), 4);
                    facts[0].stored_at = Some(time(4));
                    facts.insert(1, fact(5, Some(3)));
                },
                &["snapshot.clock.future"],
            ),
        ];
        for (name, defect, expected) in cases {
            let mut facts = chain_of(5);
            defect(&mut facts);
            assert_eq!(finding_codes(&facts), expected, "{name}");
        }
    }

    /// Returns a deletion log with an entry for each snapshot in `deleted`.
    fn ledger(deleted: &[AuditedManifest]) -> Ledger {
        let entry = |fact: &AuditedManifest| LedgerEntry {
            id: fact.id,
            manifest_sha256: fact.sha256.unwrap(),
            previous_manifest_sha256: fact.details().unwrap().previous_manifest_sha256,
            cluster_id: None,
            imported: false,
            never_here: false,
            noted_at: time(200),
            by: None,
            reason: String::new(),
            extra: serde_json::Map::new(),
        };
        deleted.iter().map(entry).collect::<Vec<_>>().iter().collect()
    }

    #[test]
    fn deletion_log_explains_a_gap_but_not_a_modified_manifest() {
        let mut facts = chain_of(5);
        let log = ledger(&facts[2..3]);
        facts[2].sha256 = Some(digest(99));
        assert_eq!(finding_codes_with(&facts, &log), ["manifest.chain.broken"]);
        facts.remove(2);
        assert_eq!(finding_codes_with(&facts, &log), Vec::<String>::new());

        // Two successors of a pruned snapshot are still a fork.
        edit_details(&mut facts[0], |details| details.previous_manifest_sha256 = Some(digest(2)));
        assert_eq!(finding_codes_with(&facts, &log), ["manifest.chain.fork"]);

        // If the deletion log cannot be read, gaps are not reported.
        let mut facts = chain_of(5);
        facts.remove(2);
        assert!(
            manifest_sequence_findings(
                &ClusterName::default(),
                &facts,
                (None, &[]),
                Vec::new(),
                time(200)
            )
            .is_empty()
        );
    }

    #[test]
    fn snapshots_from_the_future_are_reported_beyond_the_skew() {
        let facts = chain_of(5);
        let count_future = |now| {
            let findings = manifest_sequence_findings(
                &ClusterName::default(),
                &facts,
                (None, &[]),
                Vec::new(),
                now,
            );
            findings.iter().filter(|finding| finding.code == "snapshot.clock.future").count()
        };
        assert_eq!(count_future(time(4) - SKEW), 0);
        assert_eq!(count_future(time(4) - SKEW - Duration::seconds(1)), 1);
        assert_eq!(count_future(time(0) - Duration::days(1)), 5);
    }

    #[test]
    fn staleness_uses_the_newest_usable_snapshot() {
        let cluster = ClusterName::default();
        let limits = |age, verified_age| Limits {
            max_age: Some(Duration::seconds(age)),
            max_verified_age: Some(Duration::seconds(verified_age)),
            ..Limits::default()
        };
        let to_candidates = |facts: &[AuditedManifest]| -> Vec<Candidate> {
            let mut candidates: Vec<_> =
                facts.iter().filter_map(|fact| fact.to_candidate(time(6))).collect();
            let second = candidates.iter_mut().find(|candidate| candidate.id == fact(1, None).id);
            second.into_iter().for_each(|candidate| candidate.proof = VerificationStatus::Audited);
            candidates
        };
        let codes = |candidates: &[Candidate], limits: Limits| -> Vec<String> {
            let findings = staleness_findings(
                &cluster,
                (candidates, &SnapshotStates::default()),
                &limits,
                time(6),
            );
            findings.into_iter().map(|finding| finding.code).collect()
        };

        let intact = to_candidates(&chain_of(5));
        assert_eq!(codes(&intact, limits(120, 300)), Vec::<String>::new());
        assert_eq!(codes(&intact, limits(119, 300)), ["snapshot.stale"]);
        assert_eq!(codes(&intact, limits(120, 299)), ["snapshot.stale.verified"]);

        // Corrupt and suspect snapshots do not satisfy the age limit.
        for proof in [VerificationStatus::Damaged, VerificationStatus::Suspect] {
            let mut bad = intact.clone();
            bad[0].proof = proof;
            assert_eq!(codes(&bad, limits(120, 300)), ["snapshot.stale"], "{proof:?}");
        }

        let mut ahead = chain_of(5);
        ahead.insert(0, fact(100, Some(4)));
        let mut ahead = to_candidates(&ahead);
        ahead[0].proof = VerificationStatus::Audited;
        assert_eq!(codes(&ahead, limits(119, 300)), ["snapshot.stale"]);
        assert_eq!(codes(&ahead, limits(120, 299)), ["snapshot.stale.verified"]);
        assert_eq!(
            codes(&ahead[..1], limits(9_999_999, 9_999_999)),
            ["snapshot.stale", "snapshot.stale.verified"],
            "nobody knows how old it is"
        );

        // Snapshots of another etcd cluster do not satisfy the limit, whether that cluster replaced
        // this one or runs alongside it.
        let in_cluster =
            |candidate: &Candidate, id| Candidate { cluster_id: Some(ClusterId(id)), ..*candidate };
        let mut two_clusters = intact.clone();
        two_clusters[1] = in_cluster(&two_clusters[1], 8);
        assert_eq!(
            codes(&two_clusters, limits(130, 9_999)),
            ["snapshot.stale", "snapshot.stale.verified"]
        );
        // The current cluster is checked although only earlier ones alternate.
        let mut restored = intact.clone();
        restored[2] = in_cluster(&restored[2], 8);
        restored[0] = Candidate { proof: VerificationStatus::Suspect, ..in_cluster(&intact[0], 9) };
        let limit = Limits { max_verified_age: None, ..limits(9_999_999, 0) };
        assert_eq!(codes(&restored, limit), ["snapshot.stale"]);

        let imported = Candidate { imported: true, ..in_cluster(&intact[0], 8) };
        assert_eq!(
            codes(&[&[imported], &intact[1..]].concat(), limits(120, 300)),
            ["snapshot.stale"]
        );
        assert_eq!(codes(&[], limits(1, 1)), ["snapshot.stale", "snapshot.stale.verified"]);
        assert_eq!(codes(&[], Limits::default()), Vec::<String>::new());
    }

    #[test]
    fn durations_are_formatted_with_two_units() {
        let cases =
            [(0, "0 s"), (59, "59 s"), (3_600, "1 h"), (90_061, "1 d 1 h"), (61, "1 min 1 s")];
        for (seconds, text) in cases {
            assert_eq!(format_duration(Duration::seconds(seconds)), text);
        }
    }

    proptest! {
        /// For any mix of pruned and lost manifests, a break is reported for exactly those
        /// manifests whose nearest unpruned predecessor is lost.
        #[test]
        fn lost_manifests_are_reported_but_pruned_ones_are_not(
            fates in prop::collection::vec(0u8..5, 30),
        ) {
            // Fate 0 is lost, 1 is pruned, and anything greater is present.
            let chain = chain_of(30);
            let with_fate = |predicate: fn(u8) -> bool| -> Vec<AuditedManifest> {
                let matching = chain.iter().zip(&fates).filter(|(_, fate)| predicate(**fate));
                matching.map(|(fact, _)| fact.clone()).collect()
            };
            let facts = with_fate(|fate| fate > 1);
            let pruned = with_fate(|fate| fate == 1);

            let oldest = (0..30).rfind(|index| fates[*index] > 1);
            let present = (0..30).filter(|index| fates[*index] > 1 && Some(*index) != oldest);
            let previous_fate = |index: usize| fates[index + 1..].iter().find(|fate| **fate != 1);
            let losses = present.filter(|index| previous_fate(*index) == Some(&0)).count();

            let codes = finding_codes_with(&facts, &ledger(&pruned));
            prop_assert_eq!(codes.len(), losses);
            prop_assert!(codes.iter().all(|code| code == "manifest.chain.broken"));
        }

        /// For any set of removed manifests, a break is reported for exactly those manifests whose
        /// predecessor is missing, except for the oldest one.
        #[test]
        fn each_gap_is_reported_once(removed in prop::collection::btree_set(0usize..30, 0..30)) {
            let chain = chain_of(30);
            let kept = chain.iter().enumerate().filter(|(index, _)| !removed.contains(index));
            let facts: Vec<AuditedManifest> = kept.map(|(_, fact)| fact.clone()).collect();
            let present: Vec<usize> = (0..30).filter(|index| !removed.contains(index)).collect();
            let gaps = present.windows(2).filter(|pair| pair[1] != pair[0] + 1).count();

            let codes = finding_codes(&facts);
            prop_assert_eq!(codes.len(), gaps);
            prop_assert!(codes.iter().all(|code| code == "manifest.chain.broken"));
        }
    }

    #[test]
    fn overlapping_saves_neither_fork_nor_restart_the_chain() {
        let cases = [(Some(digest(2)), "manifest.chain.fork"), (None, "manifest.chain.restart")];
        for ((previous, code), finished) in cases.iter().flat_map(|it| [(it, 7), (it, 8), (it, 9)])
        {
            let mut facts = chain_of(5);
            edit_details(&mut facts[1], |details| details.saving = time(7)..time(finished));
            edit_details(&mut facts[0], |details| {
                (details.previous_manifest_sha256, details.saving) = (*previous, time(9)..time(11));
            });
            assert_eq!(finding_codes(&facts), Vec::from_iter((finished <= 8).then_some(*code)));
        }
    }

    proptest! {
        /// Each save has a start, and delays until it reads etcd, until it has finished its
        /// manifest, until it chooses the predecessor, and until it stores the manifest.
        #[test]
        fn saves_in_any_interleaving_have_no_findings(
            saves in prop::collection::vec(
                (0_i64..160, 0_i64..8, 1_i64..16, 0_i64..30, 1_i64..30),
                2..8,
            ),
        ) {
            let at = |seconds: i64| time(1) + Duration::seconds(seconds);
            let saves = (1..).zip(saves).map(|(n, (start, read, finish, link, store)): (u8, _)| {
                let id = SnapshotId::new(at(start), Revision(200 + start + read), n.into());
                let finished = start + read + finish;
                (id, n, at(finished), at(finished + link), at(finished + link + store))
            });
            let saves: Vec<_> = saves.collect();

            let mut facts = vec![fact(0, None)];
            for &(id, n, finished, linked, _) in &saves {
                let visible = saves.iter().filter(|(.., stored)| *stored <= linked);
                let previous = visible.max().map_or(0, |(_, n, ..)| *n);
                let mut saved = AuditedManifest { id, ..fact(n, Some(previous)) };
                edit_details(&mut saved, |details| {
                    (details.saving, details.revision) = (id.time()..finished, id.revision());
                });
                facts.push(saved);
            }
            facts.sort_by_key(|fact| std::cmp::Reverse(fact.id));
            prop_assert_eq!(finding_codes(&facts), [""; 0]);
        }
    }

    #[test]
    fn successor_in_another_repository_is_not_a_fork() {
        let mut facts = chain_of(5);
        edit_details(&mut facts[0], |details| details.previous_manifest_sha256 = Some(digest(2)));
        edit_details(&mut facts[1], |details| details.repository_id = Some("second".into()));
        assert_eq!(finding_codes(&facts), [""; 0]);
        edit_details(&mut facts[0], |details| details.repository_id = Some("second".into()));
        assert_eq!(finding_codes(&facts), ["manifest.chain.fork"]);
    }
}

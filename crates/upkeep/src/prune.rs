//! Applies the retention policy: selects the snapshots to delete, deletes their manifests, and then
//! deletes the objects that no manifest refers to.
//!
//! ```text
//! inventory (list, manifests) ─▶ holds, audits ─▶ decide (pure)
//!     ─▶ deletion log ─▶ delete manifests, oldest first ─▶ collect garbage
//! ```
//!
//! Pruning needs no decryption key, and only the deletions need delete permission. An agent with
//! write-only credentials can therefore save snapshots while another principal prunes them.

mod changes;
mod earlier;
mod etcd_cluster;
mod hosts;
mod manual;
mod old_versions;
mod record;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

pub use changes::delete_expired_changes;
use chrono::{DateTime, Duration, Utc};
pub use earlier::find_kept_on_purpose;
pub use etcd_cluster::{delete_etcd_cluster, snapshots_of_etcd_cluster};
use etcdr_backup::archive::{
    KnownSnapshots, decide_snapshot_retention, prune as prune_changes, required_snapshots,
};
use etcdr_backup::reports::audits;
use etcdr_repository::retention::{Policy, RetentionVerdict};
use etcdr_repository::sweep::SweepOptions;
use etcdr_repository::{
    Candidate, Error as RepositoryError, HoldState, Inventory, ListingScope, RecordedDeletions,
    Repository, StoreFault, SweepSummary, Work, newest,
};
use etcdr_schemas::config::Retention;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DeleteReport, PruneAction, PruneOutcome, PruneReason, PruneReport, PruneRule, PruneTotals,
    PrunedSnapshot,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{
    ClusterName, HasNotices as _, Notice, NoticeKind, SnapshotId, Subcommand, message,
};
use etcdr_setup::trust::memory::Memory;
use hosts::HostHistory;
pub use manual::{archive_retention, delete_and_forget};
pub(crate) use record::needs_attention;
pub use record::record_policy;

use crate::Error;

/// The reason that the deletion log stores for a deletion by name.
const DELETED_BY_NAME_REASON: &str = "it was asked for by name";

/// The choice between a dry run and a real prune.
#[derive(Debug, Clone, Copy)]
pub enum Mode<'a> {
    /// Reports what would be deleted, without deleting anything.
    DryRun,
    /// Deletes the snapshots that the policy does not keep.
    Execute {
        /// The name of the agent that prunes, or `None` for a command.
        by: Option<&'a str>,
    },
}

/// The action to take if there is no space for the deletion log, even after garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// Returns the storage backend's error.
    Fail,
    /// Deletes the snapshots' data first, regardless of the grace period, and logs the deletions
    /// afterwards. After a failure, snapshots that the policy does not keep may be listed without
    /// their data until the next prune.
    DeleteFirst,
}

/// The retention rules for a prune.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    /// The retention policy for snapshots.
    pub retention: &'a Retention,
    /// The age that an object without a manifest must have before it is deleted.
    pub grace: Span,
    /// The retention period of the change archive.
    pub changes: Span,
}

/// Evaluates the retention rules and, in [`Mode::Execute`], deletes everything that they do not
/// keep and records the result for [`etcdr_backup::reports::upkeep`].
///
/// `memory` is this host's local state. If a hold has disappeared without being released on this
/// host, the hold still protects its snapshot for this run.
///
/// # Errors
/// Returns [`Error::NoRule`] if the policy has no rules, and [`etcdr_setup::Error::Repository`] if
/// the signing key is missing or the storage backend fails. After a failure, only data selected for
/// deletion has been removed, and the next run continues the work.
pub async fn run(
    repository: &Repository,
    cluster: &ClusterName,
    rules: Rules<'_>,
    memory: &Memory,
    now: DateTime<Utc>,
    mode: Mode<'_>,
    when_full: WhenFull,
) -> Result<PruneReport, Error> {
    let result = apply_policy(repository, cluster, rules, memory, now, mode, when_full).await;
    record::record_result(repository, cluster, now, mode, result).await
}

async fn apply_policy(
    repository: &Repository,
    cluster: &ClusterName,
    rules: Rules<'_>,
    memory: &Memory,
    now: DateTime<Utc>,
    mode: Mode<'_>,
    when_full: WhenFull,
) -> Result<PruneReport, Error> {
    let Rules { retention, grace, changes: archive_retention } = rules;
    let policy = Policy::new(retention)?;
    if !policy.has_rules() {
        return Err(Error::NoRule);
    }

    let repository = &repository.with_confirmed_listings();
    let dry_run = matches!(mode, Mode::DryRun);
    let PruneInput { inventory, mut holds, candidates, hosts, mut warnings } =
        read_prune_input(repository, cluster, now).await?;
    let vanished = memory.vanished_holds(cluster, &inventory.objects.ids, &holds);
    if !dry_run {
        repository.require_deletion_key(&inventory.objects.shown)?;
        memory.note_holds(cluster, &holds);
    }
    warnings.extend(vanished.iter().map(missing_hold_warning));
    holds.extend(vanished.into_iter().map(|id| (id, HoldState::Vanished)));

    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    // The archive is pruned before the snapshots, because a snapshot that is about to be deleted
    // may be the one that allows older changes to expire.
    let pruned = prune_changes(repository, cluster, known, archive_retention, now, dry_run).await;
    let (stream, expired) = skip_if_full(pruned, &mut warnings)?.unzip();
    let (base_snapshots, timelines) =
        known.required_with_timelines(repository, cluster, expired.as_ref(), now).await?;
    hold_base_snapshots(base_snapshots, &mut holds);

    let policy = policy.keeping(hosts.snapshots_to_keep(&inventory, &candidates));
    let verdicts = decide_snapshot_retention(&policy, &inventory, candidates, &timelines, &holds);
    let mut snapshots: Vec<_> = verdicts.iter().map(to_pruned_snapshot).collect();

    let age = Duration::from_std(grace.0).unwrap_or(Duration::MAX);
    let options = SweepOptions { now, age, dry_run };
    let mut swept_before = SweepSummary::default();
    if let Mode::Execute { by } = mode {
        let deleter =
            SnapshotDeleter { repository, cluster, inventory: &inventory, agent_name: by, now };
        swept_before = deleter.delete_making_space(&mut snapshots, options, when_full).await?;
    }

    // Snapshot data is deleted last, because a manifest without its data is a corrupt snapshot.
    // Recent data is kept, because it may belong to a save that has not committed yet.
    let swept = swept_before.merge(repository.sweep(cluster, &inventory, options).await?);
    warnings.extend(kept_snapshot_data_warning(&swept));

    let totals = compute_totals(&snapshots, &swept);
    if !dry_run && totals.withheld > 0 && totals.deleted == 0 && totals.swept == 0 {
        warnings.push(deletion_denied_warning(totals.withheld));
    }

    let unusable = inventory.unusable.into_iter().chain(swept.unusable).collect();
    let mut report = PruneReport {
        cluster: cluster.clone(),
        dry_run,
        decided_at: now,
        policy: retention.clone(),
        grace,
        snapshots,
        unusable,
        swept: swept.objects,
        totals,
        stream,
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(warnings);
    // The report has no text field for notes, so `with_notices` would drop this one.
    report.notices.extend(swept.waiting_until.filter(|_| !dry_run).map(grace_period_note));
    report.notices.extend(old_versions::note(repository, &report).await);
    Ok(report)
}

/// Turns a lack of space while pruning the archive into a warning, so that the snapshots can still
/// be pruned.
fn skip_if_full<T>(
    pruned: Result<Option<T>, RepositoryError>,
    warnings: &mut Vec<Notice>,
) -> Result<Option<T>, RepositoryError> {
    match pruned {
        Err(error) if is_full(&error) => {
            let text = format!("archived changes were left for the next prune: {error}");
            warnings.push(NoticeKind::PruneArchiveSkipped.with(text));
            Ok(None)
        }
        result => result,
    }
}

fn is_full(error: &RepositoryError) -> bool {
    error.store_fault() == Some(StoreFault::Full)
}

fn grace_period_note(until: DateTime<Utc>) -> Notice {
    NoticeKind::PruneGracePeriod.with(message![
        format!(
            "deleted data takes up space until the first prune after {}. To free it now, use ",
            until.format("%Y-%m-%d %H:%M UTC")
        ),
        Subcommand::Prune.args(["--grace", "0s"]),
        " while no snapshot is being saved or restored"
    ])
}

fn deletion_denied_warning(count: u64) -> Notice {
    NoticeKind::PruneDeletionDenied.with(format!(
        "the storage backend denied the deletion of {}. Check for object locks, and make sure \
         that these credentials can delete objects and write under pruned/ and deleted/",
        counted(count, "object")
    ))
}

/// Deletes the given snapshots. Their data remains until a prune collects it after the grace
/// period.
///
/// Without `force`, nothing is deleted if any of the snapshots is held, would be used by a restore,
/// or has an unusable manifest.
///
/// # Errors
/// Returns [`Error::Held`], [`Error::NewestSnapshot`] or [`Error::UnusableManifest`] in those
/// cases, and [`etcdr_setup::Error::Repository`] if the storage backend fails.
pub async fn delete(
    repository: &Repository,
    cluster: &ClusterName,
    ids: &[SnapshotId],
    force: bool,
    now: DateTime<Utc>,
) -> Result<DeleteReport, Error> {
    let repository = &repository.with_confirmed_listings();
    let PruneInput { inventory, holds, candidates, hosts, mut warnings } =
        read_prune_input(repository, cluster, now).await?;

    if !force {
        let mut protected = newest::protected(&candidates);
        let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
        let needed = required_snapshots(repository, cluster, known, None, now).await?;
        protected.extend(
            needed.into_iter().map(|id| (id, "it is the base snapshot for archived changes")),
        );
        let for_hosts = hosts.snapshots_to_keep(&inventory, &candidates).into_iter();
        protected.extend(for_hosts.map(|(id, _)| (id, "it preserves the last files of a host")));

        for id in ids {
            if let Some(why) = holds.get(id).and_then(HoldState::hold_description) {
                return Err(Error::Held { id: *id, why });
            }
            if let Some((_, why)) = protected.iter().find(|(protected_id, _)| protected_id == id) {
                return Err(Error::NewestSnapshot { id: *id, why });
            }
            if candidates.iter().all(|candidate| candidate.id != *id) {
                return Err(Error::UnusableManifest { id: *id });
            }
        }
    }

    let deletions = ids.iter().map(|id| (*id, DELETED_BY_NAME_REASON.to_owned())).collect();
    let recorded = repository.record_pruned(cluster, &inventory, deletions, None, now).await?;

    // Two deletions of one snapshot must not overlap.
    let has_duplicates = ids.iter().collect::<BTreeSet<_>>().len() < ids.len();
    let overlap = repository.overlap(Work::Deletion);
    let overlap = if has_duplicates { overlap.at_most(1) } else { overlap };
    let deletions =
        ids.iter().map(|id| repository.delete_snapshot(cluster, id, &recorded, now, force));
    let (outcomes, result) = overlap.complete(deletions).await;
    result?;

    let mut snapshots = Vec::new();
    for (id, outcome) in ids.iter().zip(outcomes) {
        if matches!(outcome, PruneOutcome::Withheld | PruneOutcome::Held) {
            let reason = match outcome {
                PruneOutcome::Held => "a hold was placed on it in the meantime",
                _ => {
                    "the storage backend denied the deletion. Check for an object lock, and make \
                     sure that these credentials can delete objects and write under pruned/ and \
                     deleted/"
                }
            };
            warnings.push(NoticeKind::DeleteKept.with(format!("{id} was not deleted: {reason}")));
        }

        let detail = "deletion requested by name".to_owned();
        snapshots.push(PrunedSnapshot {
            id: *id,
            stored_size: inventory.entries.get(id).map_or(0, |entry| entry.stored_size),
            action: PruneAction::Delete,
            reasons: vec![PruneReason::new(PruneRule::Asked, detail)],
            outcome: Some(outcome),
        });
    }

    let left = repository.list(cluster).await?.ids.len() as u64;
    Ok(DeleteReport {
        cluster: cluster.clone(),
        snapshots,
        left,
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(warnings))
}

fn missing_hold_warning(id: &SnapshotId) -> Notice {
    NoticeKind::HoldMissing.with(format!(
        "the hold on {id} has disappeared, although it was not released from this host. This \
         prune therefore keeps the snapshot. If the hold was removed by mistake, place it again"
    ))
}

/// The repository contents that deletion decisions are based on.
struct PruneInput {
    inventory: Inventory,
    holds: BTreeMap<SnapshotId, HoldState>,
    candidates: Vec<Candidate>,
    hosts: HostHistory,
    warnings: Vec<Notice>,
}

/// Reads a cluster's manifests, holds and audit results.
async fn read_prune_input(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<PruneInput, Error> {
    let mut hosts = HostHistory::default();
    let mut inventory =
        Inventory::read(repository, cluster, ListingScope::WithoutArchive, |_, read| {
            hosts.add(read);
        })
        .await?;
    inventory.add_unlisted(repository, cluster, |_, read| hosts.add(read)).await?;
    if inventory.objects.count == 0 {
        repository.require_cluster(cluster).await?;
    }

    let holds = repository.holds(cluster, now).await?;
    let mut warnings = Vec::new();
    for (id, hold) in &holds {
        if let HoldState::Unreadable(reason) = hold {
            warnings.push(NoticeKind::HoldUnreadable.with(format!(
                "cannot read the hold on {id}, so the snapshot is treated as held: {reason}"
            )));
        }
    }

    let proofs =
        audits::read_snapshot_results(repository, cluster, &inventory.objects, now).await?;
    let candidates = inventory.candidates(&proofs, now);
    Ok(PruneInput { inventory, holds, candidates, hosts, warnings })
}

/// Protects the snapshots that the change archive needs. These implicit holds have no owner and are
/// not recorded in the local state.
fn hold_base_snapshots(needed: BTreeSet<SnapshotId>, holds: &mut BTreeMap<SnapshotId, HoldState>) {
    for id in needed {
        if holds.get(&id).and_then(HoldState::hold_description).is_none() {
            holds.insert(id, HoldState::Needed);
        }
    }
}

fn to_pruned_snapshot(verdict: &RetentionVerdict) -> PrunedSnapshot {
    PrunedSnapshot {
        id: verdict.candidate.id,
        stored_size: verdict.candidate.stored_size,
        action: verdict.action,
        reasons: verdict.reasons.clone(),
        outcome: None,
    }
}

/// Joins the reasons for a decision into one line.
fn join_reasons(reasons: &[PruneReason]) -> String {
    let details: Vec<&str> = reasons.iter().map(|reason| reason.detail.as_str()).collect();
    details.join("; ")
}

/// The step of a prune that logs and deletes snapshots.
struct SnapshotDeleter<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    inventory: &'a Inventory,
    agent_name: Option<&'a str>,
    now: DateTime<Utc>,
}

impl SnapshotDeleter<'_> {
    /// Like [`Self::delete`], but frees space if the deletion log cannot be written. Returns the
    /// result of the garbage collection that it ran for that, which needs no log entry.
    async fn delete_making_space(
        &self,
        snapshots: &mut [PrunedSnapshot],
        options: SweepOptions,
        when_full: WhenFull,
    ) -> Result<SweepSummary, RepositoryError> {
        let Self { repository, cluster, inventory, now, .. } = *self;
        let swept = match self.delete(snapshots).await {
            Err(error) if is_full(&error) => repository.sweep(cluster, inventory, options).await?,
            result => return result.map(|()| SweepSummary::default()),
        };
        match self.delete(snapshots).await {
            Err(error) if is_full(&error) && when_full == WhenFull::DeleteFirst => {}
            result => return result.map(|()| swept),
        }

        for row in snapshots.iter().rev().filter(|row| is_pending_deletion(row)) {
            repository.delete_snapshot_data(cluster, &row.id, inventory, now).await?;
        }
        self.delete(snapshots).await.map(|()| swept)
    }

    /// Logs and deletes the snapshots whose deletion is still pending.
    async fn delete(&self, snapshots: &mut [PrunedSnapshot]) -> Result<(), RepositoryError> {
        let deletions = snapshots.iter().filter(|row| is_pending_deletion(row));
        let deletions = deletions.map(|row| (row.id, join_reasons(&row.reasons))).collect();

        // The deletion log is written first, because an audit reports an unexplained gap in the
        // manifest chain. If the process is killed, a log entry for a manifest that still exists is
        // harmless.
        let Self { repository, cluster, inventory, agent_name, now } = *self;
        let recorded =
            repository.record_pruned(cluster, inventory, deletions, agent_name, now).await?;
        self.delete_manifests(snapshots, &recorded).await
    }

    /// Deletes the pending snapshots oldest first, so that an interrupted run leaves the newest
    /// ones.
    async fn delete_manifests(
        &self,
        snapshots: &mut [PrunedSnapshot],
        recorded: &RecordedDeletions,
    ) -> Result<(), RepositoryError> {
        let Self { repository, cluster, now, .. } = *self;
        let pending = snapshots.iter_mut().rev().filter(|row| is_pending_deletion(row));
        let deletions = pending.map(|row| async move {
            let deleted = repository.delete_snapshot(cluster, &row.id, recorded, now, false).await;
            row.outcome = Some(deleted?);
            Ok(())
        });
        repository.overlap(Work::Deletion).complete(deletions).await.1
    }
}

fn is_pending_deletion(row: &PrunedSnapshot) -> bool {
    row.action == PruneAction::Delete && row.outcome.is_none()
}

/// Returns a warning about snapshot data that was kept because it may belong to an unreadable
/// manifest.
fn kept_snapshot_data_warning(swept: &SweepSummary) -> Option<Notice> {
    let (count, bytes) = swept.unsure;
    (count > 0).then(|| {
        NoticeKind::PruneObjectsKept.with(format!(
            "keeping {} ({bytes} bytes), which may belong to an unreadable manifest",
            counted(count, "unreferenced snapshot data object")
        ))
    })
}

fn compute_totals(snapshots: &[PrunedSnapshot], swept: &SweepSummary) -> PruneTotals {
    let mut totals = PruneTotals {
        swept: swept.gone.0,
        swept_bytes: swept.gone.1,
        waiting: swept.waiting.0,
        waiting_bytes: swept.waiting.1,
        withheld: swept.withheld,
        ..PruneTotals::default()
    };
    for row in snapshots {
        let is_deleted = row.action == PruneAction::Delete
            && !matches!(row.outcome, Some(PruneOutcome::Withheld | PruneOutcome::Held));
        let (count, bytes) = if is_deleted {
            (&mut totals.deleted, &mut totals.deleted_bytes)
        } else {
            (&mut totals.kept, &mut totals.kept_bytes)
        };
        *count = count.saturating_add(1);
        *bytes = bytes.saturating_add(row.stored_size);
        if row.outcome == Some(PruneOutcome::Withheld) {
            totals.withheld = totals.withheld.saturating_add(1);
        }
    }
    totals
}

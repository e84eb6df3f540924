//! Carries the retention out: reads what the repository holds, decides once, then deletes manifests
//! and afterwards the objects that no manifest names.
//!
//! ```text
//! inventory (list, manifests) ─▶ holds, audits ─▶ decide (pure)
//!     ─▶ ledger ─▶ delete manifests, oldest first ─▶ sweep images
//! ```
//! Nothing here needs a key, and nothing but deleting needs a right to delete: an agent that may
//! only write can still save, and another identity prunes.

mod changes;
mod manual;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::retention::{self, Policy, Verdict};
use etcdr_repository::sweep::{MAX_LISTED, SweepOptions};
use etcdr_repository::{
    Candidate, Error as RepositoryError, HoldState, Inventory, RecordedDeletions, Repository,
    StoreFault, Swept, newest,
};
use etcdr_schemas::config::Retention;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DeleteReport, PruneAction, PruneOutcome, PruneReason, PruneReport, PruneRule, PruneTotals,
    PrunedSnapshot,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, HasNotices as _, Notice, NoticeKind, SnapshotId};
use futures_util::{StreamExt, stream};

pub use crate::Error;
use crate::archive::needed;
use crate::archive::{KnownSnapshots, prune as prune_changes};
use crate::management::audit;
use crate::setup::trust::memory::Memory;

pub use changes::old_changes;
pub use manual::{archive_retention, delete_and_forget};

/// Manifests that are deleted at the same time.
const CONCURRENCY: usize = 4;

/// The reason that the deletion log stores for a deletion by name.
const ASKED: &str = "it was asked for by name";

/// What follows from deletions that nobody signs.
const UNSIGNED: &str = "these deletions are not signed, so hosts that verify signatures will \
    report the snapshots as missing. Set repository.signing_key on the host that deletes snapshots";

/// Whether a decision is carried out.
#[derive(Debug, Clone, Copy)]
pub enum Mode<'a> {
    /// It is shown, and nothing is deleted.
    DryRun,
    /// It is carried out.
    Execute {
        /// Name of the agent; none for a command.
        by: Option<&'a str>,
    },
}

/// What stays.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    /// Which snapshots.
    pub retention: &'a Retention,
    /// The age that an object without a manifest must have before it is deleted.
    pub grace: Span,
    /// How far back every moment can be restored, where changes are archived.
    pub changes: Span,
}

/// Decides what stays, and deletes the rest when `mode` is [`Mode::Execute`]. `memory` is what this
/// machine has seen: a hold that is gone, and was not ended here, holds once more.
///
/// # Errors
/// [`Error::NoRule`] when the policy keeps everything; [`Error::Repository`] when the store fails:
/// what was deleted until then was decided, and the next run goes on.
pub async fn run(
    repository: &Repository,
    cluster: &ClusterName,
    rules: Rules<'_>,
    memory: &Memory,
    now: DateTime<Utc>,
    mode: Mode<'_>,
) -> Result<PruneReport, Error> {
    let Rules { retention: policy, grace, changes: keep } = rules;
    let parsed = Policy::new(policy)?;
    if !parsed.has_rules() {
        return Err(Error::NoRule);
    }
    let dry_run = matches!(mode, Mode::DryRun);
    let PruneInput { inventory, mut holds, candidates, mut warnings } =
        read_input(repository, cluster, now).await?;
    let vanished = memory.vanished_holds(cluster, &inventory.objects.ids, &holds);
    if !dry_run {
        memory.note_holds(cluster, &holds);
    }
    warnings.extend(vanished.iter().map(vanished_hold));
    holds.extend(vanished.into_iter().map(|id| (id, HoldState::Vanished)));
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    // Before the snapshots: one that is not needed afterwards may be what makes changes old.
    let pruned = prune_changes(repository, cluster, known, keep, now, dry_run).await?;
    let (stream, old) = pruned.unzip();
    hold_needed(needed(repository, cluster, known, old.as_ref(), now).await?, &mut holds);
    let verdicts = verdicts(&parsed, &inventory, candidates, &holds);
    let mut snapshots: Vec<_> = verdicts.iter().map(row).collect();
    let age = Duration::from_std(grace.0).unwrap_or(Duration::MAX);
    let options = SweepOptions { now, age, dry_run };
    let mut swept_before = Swept::default();
    if let Mode::Execute { by } = mode {
        let run = Pruning { repository, cluster, inventory: &inventory, by, now };
        match run.delete(&mut snapshots).await {
            // Deletions are written down first, for which there is no room. What nobody names any
            // more can go without that.
            Err(error) if error.store_fault() == Some(StoreFault::Full) => {
                swept_before = repository.sweep(cluster, &inventory, options).await?;
                run.delete(&mut snapshots).await?;
            }
            other => other?,
        }
    }
    // Images go last, and only when they are old: a manifest without its image would be a damaged
    // snapshot, and a young image may belong to a save that has not committed yet.
    let swept = swept_before.and(repository.sweep(cluster, &inventory, options).await?);
    warnings.extend(unsure(&swept).into_iter().map(|text| NoticeKind::PruneObjectsKept.with(text)));
    let totals = totals(&snapshots, &swept);
    if !dry_run && totals.withheld > 0 && totals.deleted == 0 && totals.swept == 0 {
        warnings.push(withheld(totals.withheld));
    }
    if !dry_run && totals.deleted > 0 && repository.deletes_unsigned() {
        warnings.push(NoticeKind::PruneUnsigned.with(UNSIGNED));
    }
    let unusable = inventory.unusable.into_iter().chain(swept.unusable).collect();
    Ok(PruneReport {
        cluster: cluster.clone(),
        dry_run,
        decided_at: now,
        policy: policy.clone(),
        grace,
        snapshots,
        unusable,
        swept: swept.objects,
        totals,
        stream,
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(warnings))
}

fn withheld(count: u64) -> Notice {
    NoticeKind::PruneDeletionDenied.with(format!(
        "the storage backend denied the deletion of {}. Check for object locks, and make sure \
         that these credentials can delete objects and write under pruned/ and deleted/",
        counted(count, "object")
    ))
}

/// What becomes of each snapshot. The rules do not judge one whose place another one has taken.
fn verdicts(
    policy: &Policy,
    inventory: &Inventory,
    mut candidates: Vec<Candidate>,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<Verdict> {
    let replaced = inventory.take_replaced(&mut candidates);
    let mut verdicts = retention::decide(policy, &candidates, holds);
    verdicts.extend(replaced.iter().map(|(old, new)| retention::replaced(old, new, holds)));
    verdicts.sort_unstable_by_key(|verdict| Reverse(verdict.candidate.id));
    verdicts
}

/// Deletes these snapshots by name. Their images stay until a prune finds them old enough. Without
/// `force`, nothing is deleted when one of them is held, is what a restore would be made of, or has
/// a manifest that cannot be used.
///
/// # Errors
/// [`Error::Held`], [`Error::NewestSnapshot`], [`Error::UnusableManifest`]; [`Error::Repository`]
/// when the store fails.
pub async fn delete(
    repository: &Repository,
    cluster: &ClusterName,
    ids: &[SnapshotId],
    force: bool,
    now: DateTime<Utc>,
) -> Result<DeleteReport, Error> {
    let PruneInput { inventory, holds, candidates, mut warnings } =
        read_input(repository, cluster, now).await?;
    if !force {
        let mut corners = newest::protected(&candidates);
        let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
        let needed = needed(repository, cluster, known, None, now).await?;
        corners.extend(
            needed.into_iter().map(|id| (id, "it is the base snapshot for archived changes")),
        );
        for id in ids {
            if let Some(why) = holds.get(id).and_then(HoldState::holding) {
                return Err(Error::Held { id: *id, why });
            }
            if let Some((_, why)) = corners.iter().find(|(corner, _)| corner == id) {
                return Err(Error::NewestSnapshot { id: *id, why });
            }
            if candidates.iter().all(|candidate| candidate.id != *id) {
                return Err(Error::UnusableManifest { id: *id });
            }
        }
    }
    let deletions = ids.iter().map(|id| (*id, ASKED.to_owned())).collect();
    let recorded = repository.record_pruned(cluster, &inventory, deletions, None, now).await?;
    let mut snapshots = Vec::new();
    for id in ids {
        let outcome = repository.delete_snapshot(cluster, id, &recorded, now, force).await?;
        if matches!(outcome, PruneOutcome::Withheld | PruneOutcome::Held) {
            let why = match outcome {
                PruneOutcome::Held => "a hold was placed on it in the meantime",
                _ => {
                    "the storage backend denied the deletion. Check for an object lock, and make \
                     sure that these credentials can delete objects and write under pruned/ and \
                     deleted/"
                }
            };
            warnings.push(NoticeKind::DeleteKept.with(format!("{id} was not deleted: {why}")));
        }
        let detail = "deletion requested by name".to_owned();
        snapshots.push(PrunedSnapshot {
            id: *id,
            stored_size: inventory.entries.get(id).map_or(0, |known| known.stored_size),
            action: PruneAction::Delete,
            reasons: vec![PruneReason::new(PruneRule::Asked, detail)],
            outcome: Some(outcome),
        });
    }
    let deleted = |row: &PrunedSnapshot| row.outcome == Some(PruneOutcome::Deleted);
    if snapshots.iter().any(deleted) && repository.deletes_unsigned() {
        warnings.push(NoticeKind::PruneUnsigned.with(UNSIGNED));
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

fn vanished_hold(id: &SnapshotId) -> Notice {
    NoticeKind::HoldMissing.with(format!(
        "the hold on {id} has disappeared, although it was not released from this host. This \
         prune therefore keeps the snapshot. If the hold was removed by mistake, place it again"
    ))
}

/// What is known before the decision.
struct PruneInput {
    inventory: Inventory,
    holds: BTreeMap<SnapshotId, HoldState>,
    candidates: Vec<Candidate>,
    warnings: Vec<Notice>,
}

async fn read_input(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<PruneInput, Error> {
    let inventory = repository.inventory(cluster).await?;
    if inventory.objects.count == 0 {
        repository.require_cluster(cluster).await?;
    }
    let holds = repository.holds(cluster, now).await?;
    let mut warnings = Vec::new();
    for (id, hold) in &holds {
        if let HoldState::Unreadable(why) = hold {
            warnings.push(NoticeKind::HoldUnreadable.with(format!(
                "cannot read the hold on {id}, so the snapshot is treated as held: {why}"
            )));
        }
    }
    let proofs = audit::proofs(repository, cluster, &inventory.objects, now).await?;
    let candidates = inventory.candidates(&proofs, now);
    Ok(PruneInput { inventory, holds, candidates, warnings })
}

/// Adds the snapshots that archived changes need. That is no hold of anybody's, and is not
/// remembered as one.
fn hold_needed(needed: BTreeSet<SnapshotId>, holds: &mut BTreeMap<SnapshotId, HoldState>) {
    for id in needed {
        if holds.get(&id).and_then(HoldState::holding).is_none() {
            holds.insert(id, HoldState::Needed);
        }
    }
}

fn row(verdict: &Verdict) -> PrunedSnapshot {
    PrunedSnapshot {
        id: verdict.candidate.id,
        stored_size: verdict.candidate.stored_size,
        action: verdict.action,
        reasons: verdict.reasons.clone(),
        outcome: None,
    }
}

/// The reasons of a decision in one line.
fn why(reasons: &[PruneReason]) -> String {
    let details: Vec<&str> = reasons.iter().map(|reason| reason.detail.as_str()).collect();
    details.join("; ")
}

/// The part of a prune that deletes snapshots.
struct Pruning<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    inventory: &'a Inventory,
    by: Option<&'a str>,
    now: DateTime<Utc>,
}

impl Pruning<'_> {
    /// Deletes what was decided and is not deleted yet.
    async fn delete(&self, snapshots: &mut [PrunedSnapshot]) -> Result<(), RepositoryError> {
        let deletions = snapshots.iter().filter(|row| goes(row));
        let deletions = deletions.map(|row| (row.id, why(&row.reasons))).collect();
        // The ledger is written first: to an audit, a gap in the chain of manifests that no ledger
        // explains is a broken chain. An entry whose manifest still exists, after a kill, harms
        // nothing.
        let Self { repository, cluster, inventory, by, now } = *self;
        let recorded = repository.record_pruned(cluster, inventory, deletions, by, now).await?;
        self.carry_out(snapshots, &recorded).await
    }

    /// Oldest first: a run that is killed leaves the newest.
    async fn carry_out(
        &self,
        snapshots: &mut [PrunedSnapshot],
        recorded: &RecordedDeletions,
    ) -> Result<(), RepositoryError> {
        let Self { repository, cluster, now, .. } = *self;
        let deletions = snapshots.iter().enumerate().rev().filter(|(_, row)| goes(row));
        // Owned, so that the future can be sent between threads.
        let deletions: Vec<_> = deletions.map(|(at, row)| (at, row.id)).collect();
        let mut deleted = stream::iter(deletions)
            .map(|(at, id)| async move {
                let deleted = repository.delete_snapshot(cluster, &id, recorded, now, false);
                Ok::<_, RepositoryError>((at, deleted.await?))
            })
            .buffered(CONCURRENCY);
        while let Some(done) = deleted.next().await {
            let (at, outcome) = done?;
            if let Some(row) = snapshots.get_mut(at) {
                row.outcome = Some(outcome);
            }
        }
        Ok(())
    }
}

fn goes(row: &PrunedSnapshot) -> bool {
    row.action == PruneAction::Delete && row.outcome.is_none()
}

fn unsure(swept: &Swept) -> Option<String> {
    let (count, bytes) = swept.unsure;
    (count > 0).then(|| {
        format!(
            "keeping {} ({bytes} bytes), which may belong to an unreadable manifest",
            counted(count, "unreferenced snapshot data object")
        )
    })
}

fn totals(snapshots: &[PrunedSnapshot], swept: &Swept) -> PruneTotals {
    let mut totals = PruneTotals {
        swept: swept.gone.0,
        swept_bytes: swept.gone.1,
        waiting: swept.waiting.0,
        waiting_bytes: swept.waiting.1,
        withheld: swept.withheld,
        ..PruneTotals::default()
    };
    for row in snapshots {
        let goes = row.action == PruneAction::Delete
            && !matches!(row.outcome, Some(PruneOutcome::Withheld | PruneOutcome::Held));
        let (count, bytes) = if goes {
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

/// Objects that a report lists one by one; all are counted.
pub const MAX_SWEPT: usize = MAX_LISTED;

// Why nothing was pruned, or not all of it.

//! Compares the revision of a restored cluster with the revisions that its targets have reached.

use std::path::{Path, PathBuf};

use etcdr_restore_engine::plan::{Bump, DEFAULT_BUMP_MARGIN, Target};
use etcdr_restore_engine::restore::{old_member, receipt_paths};
use etcdr_schemas::report::RestorePlan;
use etcdr_schemas::{Notice, NoticeKind, Revision, Subcommand, SuggestedCommand};
use serde_json::Value;

use crate::error::restore::RestoreRefusal;
use crate::setup::state::read_json;

/// Returns the highest revision at which an earlier restore into `targets` started its cluster. The
/// receipts record it even if the data directories are lost.
#[must_use]
pub fn highest_in_receipts(targets: &[Target]) -> Option<Revision> {
    let receipts = targets.iter().filter_map(|target| read_receipt(&target.data_dir));
    receipts.map(|(_, revision)| revision).max()
}

/// Checks that a bump that depends only on the source cannot reuse the revisions of an earlier
/// restore into the same directory.
///
/// # Errors
/// Returns [`RestoreRefusal::RevisionReached`] if a receipt has a higher revision than the source.
pub fn check_fixed_bump(plan: &RestorePlan, skip_hash_check: bool) -> Result<(), RestoreRefusal> {
    for member in &plan.members {
        let Some(data_dir) = &member.data_dir else { continue };
        let Some((receipt, reached)) = read_receipt(data_dir.as_ref()) else { continue };
        if reached <= plan.revision {
            continue;
        }

        let mut command = restore_file_command(plan).args(["--name"]).value(&member.name);
        command = command.args(["--data-dir"]).value(data_dir);
        if let Some(wal_dir) = &member.wal_dir {
            command = command.args(["--wal-dir"]).value(wal_dir);
        }
        if old_member(data_dir.as_ref(), None).is_some() {
            command = command.args(["--replace"]);
        }
        if skip_hash_check {
            command = command.args(["--skip-hash-check"]);
        }
        let (revision, command) = (plan.revision, Box::new(command));
        return Err(RestoreRefusal::RevisionReached { revision, receipt, reached, command });
    }
    Ok(())
}

/// Returns a warning if an explicit `bump` does not raise the `source` revision above `reached`,
/// the highest revision of the replaced data directories.
#[must_use]
pub fn low_revision_warning(
    bump: Bump,
    source: Revision,
    reached: Option<Revision>,
) -> Option<Notice> {
    let start = match bump {
        Bump::Auto { .. } => return None,
        Bump::By(amount) => source.0.saturating_add(amount),
        Bump::None => source.0,
    };
    let reached = reached.filter(|reached| reached.0 >= start)?;

    Some(NoticeKind::RestoreRevisionBelowReplaced.with(format!(
        "The replaced data directory was at revision {reached}, but the new cluster starts at \
         {start}, so clients that are not restarted will silently miss updates. To start the new \
         cluster at a higher revision, omit --bump-revision."
    )))
}

/// Returns the path of the receipt next to `data_dir`, and the revision at which its cluster
/// started. An unreadable receipt must not prevent a restore.
fn read_receipt(data_dir: &Path) -> Option<(PathBuf, Revision)> {
    let [path, _] = receipt_paths(data_dir);
    let receipt: Value = read_json(&path).ok()??;
    let revision = receipt.pointer("/plan/bump/to").or(receipt.pointer("/plan/revision"))?;
    Some((path, Revision(revision.as_i64()?)))
}

/// Returns the start of the `etcdr restore` command for the file and the members of `plan`.
fn restore_file_command(plan: &RestorePlan) -> SuggestedCommand {
    let mut members = Vec::new();
    for member in &plan.members {
        members.extend(member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
    }
    let command = Subcommand::Restore.args(["--file"]).value(&plan.source);
    command.args(["--initial-cluster"]).value(members.join(","))
}

/// Returns `true` if a cluster at `revision` was restored after `seed_revision` had been reached.
///
/// A restore raises the revision by a margin that ordinary writes cannot add during a recovery. The
/// result is therefore `false` for the old cluster, for an earlier restore and for an empty
/// cluster.
pub(crate) fn was_restored_after_revision(revision: Revision, seed_revision: Revision) -> bool {
    revision.0.saturating_sub(seed_revision.0) >= DEFAULT_BUMP_MARGIN / 2
}

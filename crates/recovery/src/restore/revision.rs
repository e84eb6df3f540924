//! Compares the revision of a restored cluster with the revisions that its targets have reached.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::response_timeout;
use etcdr_platform::detect::is_data_dir_of_this_host;
use etcdr_restore_engine::plan::{Bump, DEFAULT_BUMP_MARGIN, Target};
use etcdr_restore_engine::restore::{old_member, receipt_paths};
use etcdr_schemas::report::RestorePlan;
use etcdr_schemas::{Notice, NoticeKind, Revision, Subcommand, SuggestedCommand};
use etcdr_setup::settings::Settings;
use etcdr_setup::state::read_json;
use serde_json::Value;

use crate::error::restore::RestoreRefusal;

/// The timeout for listing the snapshots. A file can be restored while the repository is down.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the highest revision at which an earlier restore into `targets` started its cluster. The
/// receipts record it even if the data directories are lost.
#[must_use]
pub fn highest_in_receipts(targets: &[Target]) -> Option<Revision> {
    let receipts = targets.iter().filter_map(|target| read_receipt(&target.data_dir));
    receipts.map(|(_, revision)| revision).max()
}

/// Checks that a bump that depends only on the source cannot reuse the revisions of an earlier
/// restore into the same directory. A restore on which etcd has never run has used no revision.
///
/// # Errors
/// Returns [`RestoreRefusal::RevisionReached`] if a receipt has a higher revision than the source.
pub async fn check_fixed_bump(
    plan: &RestorePlan,
    skip_hash_check: bool,
    settings: &Settings,
) -> Result<(), RestoreRefusal> {
    for member in &plan.members {
        let Some(data_dir) = &member.data_dir else { continue };
        let Some((receipt, reached)) = read_receipt(data_dir.as_ref()) else { continue };
        if reached <= plan.revision || !has_run(data_dir.as_ref(), reached, settings).await {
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

/// Returns `true` if etcd is known to have run on a restore into `data_dir` at revision `start`.
async fn has_run(data_dir: &Path, start: Revision, settings: &Settings) -> bool {
    if is_data_dir_of_this_host(data_dir) {
        return true;
    }

    // Data is usually moved aside under a name that begins with the old one.
    if let Some((parent, name)) = data_dir.parent().zip(data_dir.file_name()) {
        for entry in parent.read_dir().into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(name.as_encoded_bytes())
                && old_member(&entry.path(), None).is_some_and(|old| old.revision > start)
            {
                return true;
            }
        }
    }

    let list = async { settings.open().await.ok()?.list(&settings.config.cluster).await.ok() };
    let Ok(Some(listing)) = response_timeout(REPOSITORY_TIMEOUT, list).await else { return false };
    listing.ids.iter().any(|id| id.revision() >= start)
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
pub fn was_restored_after_revision(revision: Revision, seed_revision: Revision) -> bool {
    revision.0.saturating_sub(seed_revision.0) >= DEFAULT_BUMP_MARGIN / 2
}

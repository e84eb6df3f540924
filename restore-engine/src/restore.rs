//! Executes a restore plan. Each step is implemented in a submodule.
//!
//! The data is built in a staging directory next to the target, verified, synced, and finally
//! renamed into place. An error, a panic or a kill before the last rename leaves the target
//! unchanged. Existing data is moved aside and never deleted. The same plan and source always
//! produce the same bytes.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::report::RestoreReceipt;
use etcdr_schemas::{Notice, NoticeKind, Progress};
use receipt::RestoreOutcome;
use staging::{InstallOutcome, RestoreStaging, StagedMemberPaths};
use targets::{SNAP_DIR, WAL_DIR, examine_targets};

use crate::disk::durable::Disk;
use crate::disk::local::LocalFile;
use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::{schema, snap, wal};
use crate::plan::{Plan, Target, untested_version_warning};

mod build;
mod normalize;
mod old_member;
mod rebuild;
mod receipt;
mod space;
mod staged_dir;
mod staging;
mod targets;
mod verify;

pub use build::SourceBytes;
pub use old_member::{
    OldMember, UnappliedEntries, lacks_v3_store, old_member, unapplied_entries, wal_ids,
};
pub use rebuild::WrittenRecords;
pub use receipt::{receipt_path_in_volume, receipt_paths, receipt_text};
pub use space::{RequiredSpace, free_space};
pub use targets::check_replaceable;

/// The permissions of every directory that is created for a member.
const MEMBER_DIR_MODE: u32 = 0o700;

/// Runs the target checks of [`restore`] without changing anything. Checks for free space and
/// existing data, and returns warnings and notes about the targets.
///
/// # Errors
/// Returns the [`Error`] with which [`restore`] would reject a target before reading the source.
pub fn preflight(plan: &Plan) -> Result<Vec<Notice>> {
    RequiredSpace::for_plan(plan, None)?.check()?;
    examine_targets(plan).map(|(_, remarks)| remarks)
}

/// Returns `true` if an earlier run already executed this plan, and etcd has not run on the targets
/// since.
///
/// Member IDs are derived from all inputs that determine the data, so matching IDs imply matching
/// data.
#[must_use]
pub fn is_already_restored(plan: &Plan) -> bool {
    let member_dirs = |target: &Target| StagedMemberPaths {
        snap_dir: target.data_dir.join(SNAP_DIR),
        wal_dir: target.wal_dir.clone().unwrap_or_else(|| target.data_dir.join(WAL_DIR)),
    };
    let stages: Vec<_> = plan.targets.iter().map(member_dirs).collect();

    let expected_revision = plan.report.bump.as_ref().map_or(plan.report.revision, |bump| bump.to);
    let has_expected_revision = |target: &Target| {
        old_member(&target.data_dir, None)
            .is_some_and(|member| member.revision == expected_revision)
    };
    verify::verify_raft_files(plan, &stages).is_ok()
        && plan.targets.iter().all(has_expected_revision)
}

/// Executes a plan and returns its receipt.
///
/// All writes go through `disk`, whose watcher observes each change. `bytes` provides the entire
/// source. `written` is the summary from the replay that wrote the source, which saves passes over
/// it. `clock` provides the finish time for the receipt.
///
/// # Errors
/// Returns an [`Error`] if a target is occupied or lacks space, if the source is corrupt, truncated
/// or different from the planned source or from `written`, or if disk I/O fails. The target is then
/// left unchanged.
pub fn restore<I: Iterator<Item = io::Result<Bytes>>>(
    disk: &Disk,
    plan: &Plan,
    bytes: SourceBytes<I>,
    written: Option<&WrittenRecords>,
    clock: &dyn Fn() -> DateTime<Utc>,
    progress: &dyn Progress,
) -> Result<RestoreReceipt> {
    let source_file = match &bytes {
        SourceBytes::File(path) => Some(path.as_path()),
        SourceBytes::Chunks(_) => None,
    };
    // The preparation frees the space that a killed restore has left in use.
    let staging = RestoreStaging::prepare(disk, plan);
    RequiredSpace::for_plan(plan, source_file)?.check()?;
    let staging = staging?;

    let databases = create_member_dirs(disk, &staging.members)?;
    let (first, others) = databases.split_first().ok_or_else(no_member_error)?;

    let mut built = match plan.pending_rebuild() {
        None => build::copy_and_patch_database(disk, plan, first, bytes, progress)?,
        Some(rebuild) => {
            let scratch_path = staging.source_copy_path().ok_or_else(no_member_error)?;
            let paths = [&scratch_path, first];
            build::rebuild_database(disk, plan, rebuild, paths, bytes, written, progress)?
        }
    };

    // Only the WAL and raft snapshot are written per member. The database is identical, so it is
    // built and verified once.
    copy_database_to_members(disk, first, others, progress)?;
    write_raft_files(disk, plan, &staging.members)?;
    verify::verify_raft_files(plan, &staging.members)?;
    let version_warning = unplanned_version_warning(plan, first)?;

    // Rename last, so that an error, a kill or a power loss before this point leaves the target
    // unchanged.
    let InstallOutcome { moved_aside, cleanup_messages: notices, target_notices: mut remarks } =
        staging.move_into_place(plan)?;
    remarks.extend(version_warning);
    built.change_descriptions.extend(notices);
    Ok(receipt::write_receipts(
        disk,
        plan,
        RestoreOutcome {
            database: built,
            moved_aside,
            target_notices: remarks,
            finished_at: clock(),
        },
    ))
}

/// Returns the warning about an untested cluster version. A plan knows only the storage version.
fn unplanned_version_warning(plan: &Plan, database: &Path) -> Result<Option<Notice>> {
    if plan.report.notices.iter().any(|notice| notice.is(NoticeKind::RestoreUntestedVersion)) {
        return Ok(None);
    }
    let version = schema::untested_version(&Db::open(LocalFile::open(database)?)?)?;
    Ok(version.and_then(untested_version_warning))
}

fn no_member_error() -> Error {
    Error::invalid_request("the restore requires at least one member".to_owned())
}

/// Creates the directories of all members, and returns the path of each member's database.
fn create_member_dirs(disk: &Disk, members: &[StagedMemberPaths]) -> Result<Vec<PathBuf>> {
    let mut created_dirs = Vec::new();
    let mut databases = Vec::new();
    for member in members {
        disk.create_dirs(&member.snap_dir, MEMBER_DIR_MODE, &mut created_dirs)?;
        disk.create_dirs(&member.wal_dir, MEMBER_DIR_MODE, &mut created_dirs)?;
        databases.push(member.snap_dir.join("db"));
    }
    Ok(databases)
}

/// Copies the first member's database to the other members, so that all start with the same bytes.
fn copy_database_to_members(
    disk: &Disk,
    first: &Path,
    others: &[PathBuf],
    progress: &dyn Progress,
) -> Result<()> {
    let size = first.metadata().map_err(|e| Error::io("access", first, e))?.len();
    for other in others {
        progress.begin("copy", Some(size));
        let copied = disk.copy_file(first, other, progress)?;
        progress.end();
        if copied != size {
            let reason = format!("only {copied} of {size} bytes were copied");
            return Err(Error::SelfCheck { path: other.clone(), reason });
        }
    }
    Ok(())
}

/// Writes each member's initial raft snapshot and WAL segment.
fn write_raft_files(disk: &Disk, plan: &Plan, members: &[StagedMemberPaths]) -> Result<()> {
    let raft_snapshot = snap::initial_snapshot(&plan.cluster);
    let snap_name = snap::file_name(plan.cluster.members().len());
    for (stage, target) in members.iter().zip(&plan.targets) {
        let member = plan.cluster.member(&target.name).ok_or_else(no_member_error)?;
        let wal_segment = wal::initial_segment(&plan.cluster, member.id);
        disk.write_new_file(&stage.snap_dir.join(&snap_name), &raft_snapshot)?;
        disk.write_new_file(&stage.wal_dir.join(wal::SEGMENT_NAME), &wal_segment)?;
    }
    Ok(())
}

//! Creates the staging directories of a restore and renames their contents into place.
//!
//! A target that does not exist yet is built in a hidden staging directory next to it, and renamed
//! as a whole. An existing empty directory, such as a mounted volume, cannot be replaced by a
//! rename. Its contents are built in a hidden subdirectory and moved up one entry at a time. If all
//! members' directories are children of the same new directory, they are built and renamed
//! together, so that the whole cluster appears at once. In every case, the restored data is not
//! visible at the target until the last rename.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_schemas::report::MovedAside;
use etcdr_schemas::{Notice, NoticeKind};

use super::staged_dir::{
    self, ClearedTarget, LockedStagingDir, PendingDirSwap, RenameUndoLog, StagedDir,
};
use super::targets::{
    self, SNAP_DIR, TargetDir, TargetDirState, TargetLayout, WAL_DIR, examine_targets,
};
use crate::disk::durable::{Disk, STAGING_NAME_MARKER, containing_dir, sibling_path};
use crate::disk::local::{FileLock, FileOpenMonitor, unless_damaged};
use crate::error::{Error, Result};
use crate::plan::{Plan, Target};

/// The permissions of the parent directories that are created above a target.
const PARENT_DIR_MODE: u32 = 0o755;

/// The paths at which one member's files are staged.
#[derive(Debug, Clone)]
pub(super) struct StagedMemberPaths {
    /// The staged directory for the database and the raft snapshot.
    pub(super) snap_dir: PathBuf,
    /// The staged WAL directory.
    pub(super) wal_dir: PathBuf,
}

/// The staging directories of a restore. They are removed if this value is dropped before
/// [`RestoreStaging::move_into_place`] completes.
#[derive(Debug)]
pub(super) struct RestoreStaging {
    disk: Disk,
    /// The timestamp in the names of the staging directories.
    timestamp: String,
    staged_dirs: Vec<StagedDir>,
    /// The parent directories that this restore created.
    created_dirs: Vec<PathBuf>,
    /// The staged paths of each member, in the order of the plan's targets.
    pub(super) members: Vec<StagedMemberPaths>,
    /// The layout of each target before the restore. Empty if all targets are staged together in
    /// one new parent directory.
    layouts: Vec<TargetLayout>,
    /// Warnings and notes about the targets.
    target_notices: Vec<Notice>,
    /// A message for each leftover of an interrupted restore that was removed.
    cleanup_messages: Vec<String>,
}

/// The result of renaming the staged directories into place.
pub(super) struct InstallOutcome {
    pub(super) moved_aside: Vec<MovedAside>,
    /// A message for each leftover of an interrupted restore that was removed.
    pub(super) cleanup_messages: Vec<String>,
    pub(super) target_notices: Vec<Notice>,
}

/// The file name of the temporary copy of the source that a rebuild reads from.
const SOURCE_COPY_NAME: &str = "source";

impl RestoreStaging {
    /// Returns the path for a temporary copy of the source. The path is in the first member's
    /// staging directory, but outside the part that is renamed into place.
    pub(super) fn source_copy_path(&self) -> Option<PathBuf> {
        let first = &self.members.first()?.snap_dir;
        let dir =
            self.staged_dirs.iter().find(|dir| first.starts_with(&dir.staging_dir.content_dir))?;
        Some(dir.staging_dir.root.join(SOURCE_COPY_NAME))
    }

    /// Checks that the targets may be written, and creates the staging directories.
    pub(super) fn prepare(disk: &Disk, plan: &Plan) -> Result<Self> {
        let (layouts, target_notices) = examine_targets(plan)?;
        let mut staging = Self {
            disk: disk.clone(),
            timestamp: plan.stamp(),
            staged_dirs: Vec::new(),
            created_dirs: Vec::new(),
            members: Vec::new(),
            layouts: Vec::new(),
            target_notices,
            cleanup_messages: Vec::new(),
        };
        if let Some(common_dir) = common_parent(plan, &layouts) {
            staging.stage_members_together(plan, common_dir)?;
        } else {
            staging.stage_dirs_separately(layouts)?;
        }
        Ok(staging)
    }

    /// Stages all members in one directory, which will be renamed to their common parent.
    fn stage_members_together(&mut self, plan: &Plan, common_dir: PathBuf) -> Result<()> {
        let state = TargetDirState::Absent;
        let target_dir = TargetDir {
            relative_path: None,
            path: common_dir,
            state,
            unmovable_entries: Vec::new(),
            other_entries: BTreeSet::new(),
        };
        let content = self.create_staging_dir(target_dir, None, true)?;
        for target in &plan.targets {
            let data_dir = content.join(target.data_dir.file_name().unwrap_or_default());
            let relative_wal_dir = target.wal_dir.as_ref();
            let relative_wal_dir =
                relative_wal_dir.and_then(|wal_dir| wal_dir.strip_prefix(&target.data_dir).ok());
            let wal_dir = data_dir.join(relative_wal_dir.unwrap_or(Path::new(WAL_DIR)));
            self.members.push(StagedMemberPaths { snap_dir: data_dir.join(SNAP_DIR), wal_dir });
        }
        Ok(())
    }

    /// Creates a separate staging directory for each directory of each target.
    fn stage_dirs_separately(&mut self, layouts: Vec<TargetLayout>) -> Result<()> {
        for layout in &layouts {
            let template_dir = layout.first_existing_dir();
            let mut contents = Vec::new();
            for target_dir in &layout.dirs {
                let holds_entire_member = layout.dirs.len() == 1;
                contents.push(self.create_staging_dir(
                    target_dir.clone(),
                    template_dir,
                    holds_entire_member,
                )?);
            }

            let staged_path = |path: &Path| {
                let (index, rest) = layout.find_containing_dir(path)?;
                Some(contents.get(index)?.join(rest))
            };
            let snap_dir = staged_path(Path::new(SNAP_DIR));
            // An external WAL directory is always last in the list.
            let wal_dir = match &layout.relative_wal_dir {
                Some(relative_path) => staged_path(relative_path),
                None => contents.last().cloned(),
            };
            let (Some(snap_dir), Some(wal_dir)) = (snap_dir, wal_dir) else {
                return Err(Error::invalid_request(
                    "cannot determine a member's target directory".to_owned(),
                ));
            };
            self.members.push(StagedMemberPaths { snap_dir, wal_dir });
        }

        self.layouts = layouts;
        // Order WAL directories first. The old WAL is then moved aside after its database, and the
        // new WAL is installed before its database, so a database is never visible without its WAL.
        self.staged_dirs.sort_by_key(|dir| !dir.target_dir.is_wal_only());
        Ok(())
    }

    /// Creates and locks a staging directory for `target_dir`, and returns the path to build in.
    fn create_staging_dir(
        &mut self,
        target_dir: TargetDir,
        template_dir: Option<&Path>,
        holds_database_and_wal: bool,
    ) -> Result<PathBuf> {
        let root = if matches!(
            target_dir.state,
            TargetDirState::Empty | TargetDirState::OccupiedUnmovable
        ) {
            target_dir.path.join(format!("{STAGING_NAME_MARKER}{}", self.timestamp))
        } else {
            sibling_path(&target_dir.path, ".", &format!("{STAGING_NAME_MARKER}{}", self.timestamp))
        };

        let parent_dir = containing_dir(&root).to_owned();
        self.disk.create_dirs(&parent_dir, PARENT_DIR_MODE, &mut self.created_dirs)?;
        self.remove_stale_staging_dirs(&parent_dir, &root)?;
        self.disk.create_dir(&root)?;
        let lock = FileLock::try_exclusive(&root)?;
        let lock = lock.ok_or(Error::Busy {
            path: target_dir.path.clone(),
            by: "another restore is in progress",
        })?;

        let content = root.join("content");
        self.staged_dirs.push(StagedDir {
            target_dir,
            attribute_source_dir: template_dir.map(Path::to_path_buf),
            holds_database_and_wal,
            staging_dir: LockedStagingDir { root, content_dir: content.clone(), _lock: lock },
        });
        Ok(content)
    }

    /// Removes staging directories that interrupted restores of the same target left behind. Fails
    /// if another process still has one locked.
    fn remove_stale_staging_dirs(&mut self, parent_dir: &Path, root: &Path) -> Result<()> {
        let root = root.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let prefix = root.strip_suffix(&self.timestamp).unwrap_or(&root);

        let read_error = |source| Error::io("read", parent_dir, source);
        for entry in fs::read_dir(parent_dir).map_err(read_error)? {
            let entry = entry.map_err(read_error)?;
            if !entry.file_name().to_string_lossy().starts_with(prefix) {
                continue;
            }
            let stale = entry.path();
            if !stale.is_dir() {
                continue;
            }

            let Some(lock) = FileLock::try_exclusive(&stale)? else {
                return Err(Error::Busy { path: stale, by: "another restore is writing to it" });
            };
            if let Some(built) = staged_dir::find_unswapped_new_dir(parent_dir, &stale) {
                self.disk.remove_tree(&built)?;
            }
            self.disk.remove_tree(&stale)?;
            drop(lock);
            self.cleanup_messages.push(format!(
                "removed {}, which was left behind by an interrupted restore",
                stale.display()
            ));
        }
        Ok(())
    }

    /// Syncs the staged data, moves existing data aside, and renames the staged data into place.
    pub(super) fn move_into_place(mut self, plan: &Plan) -> Result<InstallOutcome> {
        for dir in &self.staged_dirs {
            self.target_notices
                .extend(staged_dir::inherit_file_attributes(&self.disk, &dir.staged_tree())?);
            if let Some(owner) = plan.owner {
                staged_dir::set_tree_owner(&self.disk, &dir.staging_dir.content_dir, owner)?;
            }
            // Sync everything before the first rename, because a file system may persist a rename
            // before the contents of the renamed files.
            sync_tree(&self.disk, &dir.staging_dir.root)?;
            self.disk.sync_dir(containing_dir(&dir.staging_dir.root))?;
        }

        self.require_unchanged_targets(plan)?;
        let guard = OldDataGuard::acquire(&self.layouts, &plan.targets)?;

        // Declared after `guard`, so that a rollback completes before a waiting etcd gets the lock.
        let mut renames = RenameUndoLog::new(&self.disk);
        let moved_aside = match self.replace_targets(plan, &guard, &mut renames) {
            Ok(moved_aside) => moved_aside,
            Err(error) => return Err(renames.roll_back(error)),
        };
        renames.commit();

        // The restore has succeeded, so ignore failures to remove the empty staging directories.
        // The next restore of this target removes them.
        for dir in &self.staged_dirs {
            let _ = self.disk.remove_tree(&dir.staging_dir.root);
            // A directory that has stayed in place, such as a new volume, still has its old owner.
            if let Some(owner) = plan.owner
                && let Err(error) = staged_dir::set_owner(&self.disk, &dir.target_dir.path, owner)
            {
                let warning = NoticeKind::RestoreAttributesNotKept.with(error.to_string());
                self.target_notices.push(warning);
            }
        }
        self.staged_dirs.clear();
        self.created_dirs.clear();
        let cleanup_messages = std::mem::take(&mut self.cleanup_messages);
        Ok(InstallOutcome {
            moved_aside,
            cleanup_messages,
            target_notices: std::mem::take(&mut self.target_notices),
        })
    }

    /// Moves the old data aside, renames the staged data into place, and syncs the renames. Returns
    /// the data that was moved aside.
    fn replace_targets(
        &self,
        plan: &Plan,
        guard: &OldDataGuard,
        renames: &mut RenameUndoLog,
    ) -> Result<Vec<MovedAside>> {
        let mut moved_aside = Vec::new();
        let mut exchanges = Vec::new();
        for dir in self.staged_dirs.iter().rev() {
            // Clear all targets before filling any. If one cannot be moved aside, the restore fails
            // before any new data is visible.
            let ClearedTarget { moved_aside: moved, pending_swap } =
                dir.move_old_data_aside(&self.disk, plan, renames)?;
            moved_aside.extend(moved);
            exchanges.push(pending_swap);
        }

        for (dir, pending_swap) in self.staged_dirs.iter().zip(exchanges.iter().rev()) {
            match pending_swap {
                Some(PendingDirSwap {
                    aside_path: aside,
                    target_path: path,
                    staged_path: built,
                }) => renames.swap_paths(aside, path, built)?,
                None => dir.rename_into_place(renames)?,
            }
        }
        guard.require_not_opened()?;

        for dir in &self.staged_dirs {
            // A rename is durable once both directories are synced. The staging directory is either
            // in the target's parent or in the target itself.
            self.disk.sync_dir(containing_dir(&dir.target_dir.path))?;
            if dir.target_dir.path.exists() {
                self.disk.sync_dir(&dir.target_dir.path)?;
            }
        }
        for dir in &self.created_dirs {
            self.disk.sync_dir(containing_dir(dir))?;
        }
        Ok(moved_aside)
    }

    /// Checks that etcd was not started and the targets did not change during the restore, which
    /// can take hours.
    fn require_unchanged_targets(&self, plan: &Plan) -> Result<()> {
        for (target, before) in plan.targets.iter().zip(&self.layouts) {
            targets::require_etcd_stopped(before, target)?;
        }
        if self.layouts.is_empty() {
            return Ok(());
        }

        let (current, _) = examine_targets(plan)?;
        match current.into_iter().zip(&self.layouts).find(|(current, before)| current != *before) {
            Some((current, _)) => Err(Error::Busy {
                path: current.data_dir,
                by: "its contents changed during the restore",
            }),
            None => Ok(()),
        }
    }
}

impl Drop for RestoreStaging {
    fn drop(&mut self) {
        for dir in &self.staged_dirs {
            // Ignore errors: the next restore of this target removes any leftovers.
            let _ = self.disk.remove_tree(&dir.staging_dir.root);
        }
        for dir in self.created_dirs.iter().rev() {
            let _ = self.disk.remove_empty_dir(dir);
        }
    }
}

/// Returns the parent directory of the targets if there are several targets, all have the same
/// parent, that parent does not exist yet, and no WAL directory is external.
fn common_parent(plan: &Plan, layouts: &[TargetLayout]) -> Option<PathBuf> {
    let all_new = layouts
        .iter()
        .all(|layout| layout.first_existing_dir().is_none() && layout.relative_wal_dir.is_some());
    let parent_dir = containing_dir(&plan.targets.first()?.data_dir);
    let same_parent =
        plan.targets.iter().all(|target| containing_dir(&target.data_dir) == parent_dir);
    let parent_is_absent =
        parent_dir.file_name().is_some() && parent_dir.symlink_metadata().is_err();
    (plan.targets.len() > 1 && all_new && same_parent && parent_is_absent)
        .then(|| parent_dir.to_owned())
}

/// Syncs every directory in a tree. The files were already synced when they were written.
fn sync_tree(disk: &Disk, dir: &Path) -> Result<()> {
    let read_error = |source| Error::io("read", dir, source);
    for entry in fs::read_dir(dir).map_err(read_error)? {
        let entry = entry.map_err(read_error)?;
        if entry.file_type().map_err(read_error)?.is_dir() {
            sync_tree(disk, &entry.path())?;
        }
    }
    disk.sync_dir(dir)
}

// Keeps etcd away from the target directories while they are replaced.
//
// A check before the renames is not enough, because etcd could start right after it. The old
// database therefore stays locked until all renames are done, which makes etcd wait. However, etcd
// waits with the old file open, and would then run the old database with the new WAL. So before the
// lock is released, the restore checks whether any process opened the old member's files, and
// undoes the renames if so.

/// The time to wait for a process that was about to open a file when the file was moved.
const FILE_OPEN_DETECTION_DELAY: Duration = Duration::from_millis(20);

/// A guard that locks the old members' databases and watches their directories until it is dropped.
#[derive(Debug)]
pub(super) struct OldDataGuard {
    _locks: Vec<FileLock>,
    open_monitor: FileOpenMonitor,
    data_dirs: Vec<PathBuf>,
}

impl OldDataGuard {
    /// Locks the targets' databases, and starts watching for processes that open their files.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if a database is already locked.
    pub(super) fn acquire(layouts: &[TargetLayout], targets: &[Target]) -> Result<Self> {
        let mut databases = Vec::new();
        let mut dirs = Vec::new();
        for (layout, target) in layouts.iter().zip(targets) {
            let snap = layout.data_dir.join(SNAP_DIR);
            let database = snap.join("db");
            if database.is_file() {
                let open_error = |source| Error::io("open", &database, source);
                let file = unless_damaged(File::open(&database).map_err(open_error))?;
                databases.extend(file.map(|file| (database, file)));
            }
            dirs.extend([snap, layout.data_dir.join(WAL_DIR)]);
            dirs.extend(target.wal_dir.clone());
        }

        // Start watching before locking. A process that opens the database earlier gets the lock,
        // and one that opens it later is detected.
        let open_monitor = FileOpenMonitor::start(&dirs)?;
        let mut locks = Vec::new();
        for (path, file) in databases {
            let by = "etcd is running and holds a lock on it";
            locks.push(FileLock::try_from_file(file, &path)?.ok_or(Error::Busy { path, by })?);
        }

        let data_dirs = layouts.iter().map(|layout| layout.data_dir.clone()).collect();
        Ok(Self { _locks: locks, open_monitor, data_dirs })
    }

    /// Checks that no other process opened the old files. Call this after the renames.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if a file was opened since the guard was acquired.
    pub(super) fn require_not_opened(&self) -> Result<()> {
        let Some(path) = self.data_dirs.first().cloned() else { return Ok(()) };
        std::thread::sleep(FILE_OPEN_DETECTION_DELAY);
        if self.open_monitor.has_detected_open() {
            Err(Error::Busy { path, by: "another process opened its files during the restore" })
        } else {
            Ok(())
        }
    }
}

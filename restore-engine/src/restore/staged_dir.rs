//! Moves one staged directory into place, and moves the existing data aside.
//!
//! If a single directory contains the entire member, the old and new directories are swapped
//! atomically, so one of them is at the target even if the process is killed. The new directory is
//! first renamed to the moved-aside name, and then the two names are exchanged.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use etcdr_schemas::report::MovedAside;
use etcdr_schemas::{Notice, NoticeKind, escape};

use super::targets::{SNAP_DIR, TargetDir, TargetDirState, data_entries};
use crate::disk::durable::{
    Disk, MOVED_ASIDE_NAME_MARKER, containing_dir, move_aside_path, move_aside_path_in,
    sibling_path,
};
use crate::disk::local::{FileAttributes, FileLock, FileOwner, sorted_children, unless_damaged};
use crate::error::{Error, Result};
use crate::plan::{Plan, commands};
use etcdr_schemas::message::quote;

/// A target directory together with its staging directory.
#[derive(Debug)]
pub(super) struct StagedDir {
    pub(super) target_dir: TargetDir,
    /// An existing directory of the old member, from which new files inherit their attributes.
    pub(super) attribute_source_dir: Option<PathBuf>,
    /// Whether this directory contains both the member's database and its WAL.
    pub(super) holds_database_and_wal: bool,
    pub(super) staging_dir: LockedStagingDir,
}

/// The result of clearing a target: its old contents are either moved aside or ready to be swapped.
pub(super) struct ClearedTarget {
    pub(super) moved_aside: Option<MovedAside>,
    pub(super) pending_swap: Option<PendingDirSwap>,
}

/// A pending atomic swap between the new data and the old data.
pub(super) struct PendingDirSwap {
    /// The path of the new data before the swap, and of the old data after it.
    pub(super) aside_path: PathBuf,
    /// The target path.
    pub(super) target_path: PathBuf,
    /// The path at which the new data was built.
    pub(super) staged_path: PathBuf,
}

/// A staging directory, which is locked while this value exists.
#[derive(Debug)]
pub(super) struct LockedStagingDir {
    pub(super) root: PathBuf,
    /// The directory that becomes the target, or whose entries are moved into the target.
    pub(super) content_dir: PathBuf,
    pub(super) _lock: FileLock,
}

impl StagedDir {
    pub(super) fn staged_tree(&self) -> StagedTree<'_> {
        StagedTree {
            content_dir: &self.staging_dir.content_dir,
            target_dir: &self.target_dir,
            attribute_source_dir: self.attribute_source_dir.as_deref(),
        }
    }

    /// Writes a note about the existing data and moves the data aside. Data that can be swapped
    /// atomically stays in place, and the pending swap is returned instead.
    pub(super) fn move_old_data_aside(
        &self,
        disk: &Disk,
        plan: &Plan,
        renames: &mut RenameUndoLog,
    ) -> Result<ClearedTarget> {
        let path = &self.target_dir.path;
        let aside = match self.target_dir.state {
            TargetDirState::Absent | TargetDirState::Empty => {
                return Ok(ClearedTarget { moved_aside: None, pending_swap: None });
            }
            TargetDirState::Occupied => move_aside_path(path, &plan.stamp()),
            TargetDirState::OccupiedUnmovable => move_aside_path_in(path, &plan.stamp()),
        };

        let path_text = |path: &Path| path.display().to_string();
        let moved = MovedAside { from: path_text(path), to: path_text(&aside) };
        renames.write_moved_aside_note(
            &moved_aside_note_path(&aside),
            &moved_aside_note_text(plan, &moved),
        )?;
        let pending_swap = match self.target_dir.state {
            TargetDirState::OccupiedUnmovable => {
                self.move_old_entries_aside(disk, &aside, renames)?
            }
            _ => self.plan_dir_swap(&self.staging_dir.content_dir, path, &aside),
        };

        if let Some(pending_swap) = &pending_swap {
            self.write_swap_marker(disk, pending_swap)?;
            renames.rename(&pending_swap.staged_path, &pending_swap.aside_path)?;
        } else if self.target_dir.state == TargetDirState::Occupied {
            renames.rename(path, &aside)?;
        }
        Ok(ClearedTarget { moved_aside: Some(moved), pending_swap })
    }

    /// Moves aside the entries of a directory that cannot be renamed, except for an entry that will
    /// be swapped atomically.
    fn move_old_entries_aside(
        &self,
        disk: &Disk,
        aside: &Path,
        renames: &mut RenameUndoLog,
    ) -> Result<Option<PendingDirSwap>> {
        let path = &self.target_dir.path;
        let old_entries = data_entries(path)?;
        renames.create_dir(aside)?;
        inherit_parent_owner(disk, aside)?;

        let staged_entries = data_entries(&self.staging_dir.content_dir)?;
        let exchange = match staged_entries.as_slice() {
            [built] => {
                let name = built.file_name().unwrap_or_default();
                if old_entries.contains(&path.join(name)) {
                    self.plan_dir_swap(built, &path.join(name), &aside.join(name))
                } else {
                    None
                }
            }
            _ => None,
        };

        for entry in old_entries {
            let will_be_swapped =
                exchange.as_ref().is_some_and(|exchange| exchange.target_path == entry);
            if !will_be_swapped && self.target_dir.moves(&entry) {
                renames.rename(&entry, &aside.join(entry.file_name().unwrap_or_default()))?;
            }
        }
        Ok(exchange)
    }

    /// Returns a swap if this directory contains both the database and the WAL. Otherwise, a swap
    /// would briefly pair a database with the wrong WAL, which is worse than a missing directory.
    fn plan_dir_swap(&self, built: &Path, path: &Path, aside: &Path) -> Option<PendingDirSwap> {
        self.holds_database_and_wal.then(|| PendingDirSwap {
            aside_path: aside.to_owned(),
            target_path: path.to_owned(),
            staged_path: built.to_owned(),
        })
    }

    /// Renames the staged data into place.
    pub(super) fn rename_into_place(&self, renames: &mut RenameUndoLog) -> Result<()> {
        let path = &self.target_dir.path;
        if matches!(self.target_dir.state, TargetDirState::Absent | TargetDirState::Occupied) {
            return renames.rename(&self.staging_dir.content_dir, path);
        }
        for entry in data_entries(&self.staging_dir.content_dir)? {
            renames.rename(&entry, &path.join(entry.file_name().unwrap_or_default()))?;
        }
        Ok(())
    }

    /// Records which new directory is about to get the moved-aside name, so that a later restore
    /// can clean up if this process is killed before the swap.
    fn write_swap_marker(&self, disk: &Disk, exchange: &PendingDirSwap) -> Result<()> {
        let id = file_id(&exchange.staged_path)?;
        let aside = exchange.aside_path.strip_prefix(containing_dir(&self.staging_dir.root));
        let text = format!("{id} {}", aside.unwrap_or(&exchange.aside_path).display());
        disk.write_new_file(&self.staging_dir.root.join(SWAP_MARKER_NAME), text.as_bytes())
    }
}

/// The name of the file in a staging directory that records the ID and path of new data that is
/// waiting to be swapped.
const SWAP_MARKER_NAME: &str = "misnamed";

/// The maximum size of a swap marker file.
const MAX_SWAP_MARKER_BYTES: u64 = 8 << 10;

/// Returns the device and inode numbers of a directory, which do not change when it is renamed.
fn file_id(path: &Path) -> Result<String> {
    let meta = path.symlink_metadata().map_err(|source| Error::io("access", path, source))?;
    Ok(format!("{}:{}", meta.dev(), meta.ino()))
}

/// Returns the new data that a killed restore left under the moved-aside name before its swap.
///
/// The directory must have the ID recorded in the swap marker of `stage`. Any other directory with
/// such a name contains old data.
pub(super) fn find_unswapped_new_dir(parent_dir: &Path, stage: &Path) -> Option<PathBuf> {
    let marker = stage.join(SWAP_MARKER_NAME);
    marker.metadata().ok().filter(|meta| meta.is_file() && meta.len() <= MAX_SWAP_MARKER_BYTES)?;
    let text = fs::read_to_string(marker).ok()?;

    let (id, name) = text.split_once(' ')?;
    let is_inside_parent =
        Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
    let path = parent_dir.join(name);
    (is_inside_parent
        && name.contains(MOVED_ASIDE_NAME_MARKER)
        && file_id(&path).is_ok_and(|actual_id| actual_id == id))
    .then_some(path)
}

// Rollback of a restore's renames.

/// A log of renames, which are undone if the log is dropped before [`RenameUndoLog::commit`].
pub(super) struct RenameUndoLog {
    disk: Disk,
    changes: Vec<UndoableFileChange>,
}

/// A file system change that can be undone.
enum UndoableFileChange {
    Renamed(PathBuf, PathBuf),
    Swapped(PathBuf, PathBuf),
    /// A directory was created for entries that are moved aside.
    CreatedDir(PathBuf),
    /// A note about moved-aside data was written.
    WroteMovedAsideNote(PathBuf),
}

impl RenameUndoLog {
    pub(super) fn new(disk: &Disk) -> Self {
        Self { disk: disk.clone(), changes: Vec::new() }
    }

    /// Renames `from` to the unused path `to`, and logs the change.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)?;
        self.changes.push(UndoableFileChange::Renamed(from.to_owned(), to.to_owned()));
        Ok(())
    }

    /// Swaps the new data at `aside` with the old data at `path`. The swap is atomic if the file
    /// system supports it. Otherwise, it takes three renames through the unused path `spare`.
    pub(super) fn swap_paths(&mut self, aside: &Path, path: &Path, spare: &Path) -> Result<()> {
        if self.disk.swap_paths(aside, path)? {
            self.changes.push(UndoableFileChange::Swapped(aside.to_owned(), path.to_owned()));
            return Ok(());
        }
        self.rename(aside, spare)?;
        self.rename(path, aside)?;
        self.rename(spare, path)
    }

    /// Creates a directory and logs the change.
    pub(super) fn create_dir(&mut self, path: &Path) -> Result<()> {
        self.disk.create_dir(path)?;
        self.changes.push(UndoableFileChange::CreatedDir(path.to_owned()));
        Ok(())
    }

    /// Writes the note for a move that is about to happen. An existing note is replaced: its move
    /// never happened, or the moved-aside name would be taken.
    pub(super) fn write_moved_aside_note(&mut self, path: &Path, text: &str) -> Result<()> {
        if path.exists() {
            self.disk.remove_file(path)?;
        }
        // Log the change first, so that a partially written note is also removed.
        self.changes.push(UndoableFileChange::WroteMovedAsideNote(path.to_owned()));
        self.disk.write_new_file(path, text.as_bytes())?;
        self.disk.sync_dir(containing_dir(path))
    }

    /// Makes the logged changes permanent.
    pub(super) fn commit(mut self) {
        self.changes.clear();
    }

    /// Undoes the logged changes after `cause` has failed the restore. Returns the error to report.
    pub(super) fn roll_back(mut self, cause: Error) -> Error {
        if self.undo_changes() { cause } else { Error::RollbackFailed { cause: Box::new(cause) } }
    }

    /// Undoes and forgets the logged changes. Returns `true` if all of them were undone.
    fn undo_changes(&mut self) -> bool {
        let mut all_undone = true;
        // Undo in reverse order, so that the new data leaves a target before the old data returns.
        for change in std::mem::take(&mut self.changes).iter().rev() {
            // If a rename cannot be undone, keep the data under its other name, along with its
            // note. No data is deleted.
            all_undone &= match change {
                UndoableFileChange::Renamed(from, to) => self.disk.rename(to, from).is_ok(),
                UndoableFileChange::Swapped(a, b) => {
                    self.disk.swap_paths(a, b).is_ok_and(|swapped| swapped)
                }
                UndoableFileChange::CreatedDir(dir) => self.disk.remove_empty_dir(dir).is_ok(),
                UndoableFileChange::WroteMovedAsideNote(path) => {
                    !all_undone || !path.exists() || self.disk.remove_file(path).is_ok()
                }
            };
        }
        all_undone
    }
}

impl Drop for RenameUndoLog {
    fn drop(&mut self) {
        self.undo_changes();
    }
}

// Copies the owner, mode and SELinux label from the old files to the new ones.

/// The permissions of a new directory that has no old counterpart.
const NEW_DIR_MODE: u32 = 0o700;

/// The permissions of a new file that has no old counterpart.
const NEW_FILE_MODE: u32 = 0o600;

/// The staged directory tree for one target directory.
pub(super) struct StagedTree<'a> {
    pub(super) content_dir: &'a Path,
    pub(super) target_dir: &'a TargetDir,
    /// An existing directory of the target. Files without an old counterpart inherit its owner.
    pub(super) attribute_source_dir: Option<&'a Path>,
}

/// Applies the attributes of the existing files to the staged tree. Returns a warning if the
/// operating system denies any of the changes.
pub(super) fn inherit_file_attributes(
    disk: &Disk,
    tree: &StagedTree<'_>,
) -> Result<Option<Notice>> {
    let Some(template_dir) = tree.attribute_source_dir else { return Ok(None) };
    let mut denied = DeniedFileAttributes { names: Vec::new() };
    let target_dir = tree.target_dir;

    match target_dir.state {
        TargetDirState::Absent => {
            apply_attributes_recursively(disk, tree.content_dir, None, template_dir, &mut denied)?;
        }
        TargetDirState::Occupied => {
            apply_attributes_recursively(
                disk,
                tree.content_dir,
                Some(&target_dir.path),
                &target_dir.path,
                &mut denied,
            )?;
        }
        TargetDirState::Empty | TargetDirState::OccupiedUnmovable => {
            for entry in sorted_children(tree.content_dir)? {
                let old = target_dir.path.join(entry.file_name().unwrap_or_default());
                apply_attributes_recursively(
                    disk,
                    &entry,
                    Some(&old),
                    &target_dir.path,
                    &mut denied,
                )?;
            }
        }
    }

    denied.into_warning(&target_dir.path, &FileAttributes::read(template_dir)?)
}

/// Gives `path` and everything in it to `owner`.
pub(super) fn set_tree_owner(disk: &Disk, path: &Path, owner: FileOwner) -> Result<()> {
    if path.is_dir() {
        sorted_children(path)?.iter().try_for_each(|it| set_tree_owner(disk, it, owner))?;
    }
    set_owner(disk, path, owner)
}

pub(super) fn set_owner(disk: &Disk, path: &Path, owner: FileOwner) -> Result<()> {
    disk.apply_attributes(path, &FileAttributes { owner, ..FileAttributes::read(path)? })?;
    if FileAttributes::read(path)?.owner == owner {
        return Ok(());
    }
    Err(Error::io("change the owner of", path, std::io::ErrorKind::PermissionDenied.into()))
}

/// The names of the attributes that the operating system did not allow to be set.
struct DeniedFileAttributes {
    names: Vec<String>,
}

impl DeniedFileAttributes {
    fn into_warning(self, path: &Path, attributes: &FileAttributes) -> Result<Option<Notice>> {
        let Self { mut names } = self;
        names.sort();
        names.dedup();
        if names.is_empty() {
            return Ok(None);
        }

        let quoted_path = quote(&path.display().to_string());
        let label_denied = names.iter().any(|name| name == crate::disk::local::SELINUX_XATTR);
        let relabel =
            if label_denied { format!(" && restorecon -R {quoted_path}") } else { String::new() };
        Ok(Some(NoticeKind::RestoreAttributesNotKept.with(format!(
            "Some attributes of the old files ({}) could not be applied to the restored files in \
             {}. Before starting etcd, run as root: chown -R {} {quoted_path}{relabel}",
            names.join(", "),
            path.display(),
            attributes.owner
        ))))
    }
}

/// Copies attributes from the `old` tree to the matching entries of the `new` tree. Entries without
/// a match inherit from `template_dir`, the nearest existing old directory.
fn apply_attributes_recursively(
    disk: &Disk,
    new: &Path,
    old: Option<&Path>,
    template_dir: &Path,
    denied: &mut DeniedFileAttributes,
) -> Result<()> {
    let is_dir = new.is_dir();
    let old = old.filter(|old| old.symlink_metadata().is_ok_and(|meta| meta.is_dir() == is_dir));
    let attributes = match (old, is_dir) {
        (Some(old), true) => FileAttributes::read(old)?,
        (Some(old), false) => FileAttributes::read(old)?.for_replacement_file(),
        (None, true) => FileAttributes::read(template_dir)?.for_child(NEW_DIR_MODE),
        (None, false) => match find_file_with_same_extension(template_dir, new)? {
            Some(sibling) => FileAttributes::read(&sibling)?.for_replacement_file(),
            None => FileAttributes::read(template_dir)?.for_child(NEW_FILE_MODE),
        },
    };
    denied.names.extend(disk.apply_attributes(new, &attributes)?);

    if is_dir {
        let template_dir = old.unwrap_or(template_dir);
        for entry in sorted_children(new)? {
            let old = old.map(|old| old.join(entry.file_name().unwrap_or_default()));
            apply_attributes_recursively(disk, &entry, old.as_deref(), template_dir, denied)?;
        }
    }
    Ok(())
}

/// Finds a file in `dir` with the same extension as `new`, such as another WAL segment or raft
/// snapshot.
fn find_file_with_same_extension(dir: &Path, new: &Path) -> Result<Option<PathBuf>> {
    let is_similar = |path: &PathBuf| path.extension() == new.extension() && path.is_file();
    Ok(unless_damaged(sorted_children(dir))?.into_iter().flatten().find(is_similar))
}

/// Gives the directory for moved-aside entries the same owner as its parent.
fn inherit_parent_owner(disk: &Disk, aside: &Path) -> Result<()> {
    let attributes = FileAttributes::read(containing_dir(aside))?.for_child(NEW_DIR_MODE);
    disk.apply_attributes(aside, &attributes).map(drop)
}

// The note that explains a moved-aside directory to the operator. It is written before the move,
// next to the directory's new path.

/// Returns the path of the note for the moved-aside directory `aside`.
fn moved_aside_note_path(aside: &Path) -> PathBuf {
    sibling_path(aside, "", ".etcdr-receipt.txt")
}

/// Returns the text of the note, which describes the move and how to undo it.
fn moved_aside_note_text(plan: &Plan, moved: &MovedAside) -> String {
    let undo = undo_command_for(plan, moved).map_or_else(String::new, |undo| {
        format!(
            " To return to this data, stop etcd and run:\n  {}\nDo not just rename the directory \
             back: running clients would wait for revisions that no longer exist and miss updates.",
            escape(&undo)
        )
    });
    format!(
        "An etcdr restore that started at {} moves\n  {}\nto\n  {}\nand replaces it with {}, as \
         cluster {}.\n\nThe moved data is never modified or deleted.{undo}\n",
        plan.now.to_rfc3339(),
        escape(&moved.from),
        escape(&moved.to),
        escape(&plan.report.source),
        plan.report.cluster_id
    )
}

/// Returns the command that restores the moved-aside data, or `None` if that data has no database.
/// This works both before and after the move.
pub(super) fn undo_command_for(plan: &Plan, moved: &MovedAside) -> Option<String> {
    let from = Path::new(&moved.from).canonicalize().ok()?;
    let to = Path::new(&moved.to);
    plan.targets.iter().find_map(|target| {
        let snap = target.data_dir.join(SNAP_DIR).canonicalize().ok()?;
        let moved_snap = to.join(snap.strip_prefix(&from).ok()?);
        let current = if to.exists() { &moved_snap } else { &snap };

        // If the WAL moves with the database, restore from the directory so that the WAL is
        // replayed.
        let has_wal = moved_snap != to && current.with_file_name("wal").is_dir();
        let dir = moved_snap.ancestors().nth(if moved_snap.ends_with(SNAP_DIR) { 2 } else { 1 })?;
        let source = if has_wal { dir.to_owned() } else { moved_snap.join("db") };
        current.join("db").is_file().then(|| commands::undo_restore_command(plan, target, &source))
    })
}

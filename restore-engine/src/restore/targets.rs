//! Checks the target directories of a restore for existing data and obstacles, and collects
//! warnings about them.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use chrono::NaiveDateTime;
use etcdr_schemas::{Notice, NoticeKind};

use crate::check::v2_store::v2_keys_warning;
use crate::disk::durable::{MOVED_ASIDE_NAME_MARKER, STAGING_NAME_MARKER, containing_dir};
use crate::disk::local::{
    FileAttributes, FileLock, FileOwner, LocalFile, MountIdentity, has_selinux_label,
    is_locked_for_writing, mount_of, sorted_children, unless_damaged,
};
use crate::error::{Error, Obstacle, Result};
use crate::format::bolt::Db;
use crate::format::{facts, wal};
use crate::plan::{Plan, Target};
use etcdr_schemas::message::quote;

/// Examines all targets, and fails if one cannot be written or replaced. Returns the layout of each
/// target, and warnings and notes for the user.
pub(super) fn examine_targets(plan: &Plan) -> Result<(Vec<TargetLayout>, Vec<Notice>)> {
    let mut layouts = Vec::new();
    let mut notices = Vec::new();
    for target in &plan.targets {
        let layout = examine_target(target)?;
        let occupied =
            layout.dirs.iter().find(|dir| dir.state.is_occupied() || !dir.other_entries.is_empty());
        if let Some(target_dir) = occupied {
            if !plan.replace_existing_data {
                return Err(Error::Occupied { path: target_dir.path.clone() });
            }
            require_replaceable_target(&layout, target)?;
        }
        add_target_notices(plan, &layout, target, &mut notices)?;
        layouts.push(layout);
    }

    if plan.owner.is_none() {
        add_owner_notice(plan, &layouts, &mut notices);
    }
    Ok((layouts, notices))
}

// The layout of a target's directories before a restore.
//
// etcd keeps its database in `member/snap`, and its WAL in `member/wal` or in `--wal-dir`. Any of
// these directories or their parents may be a mount point or a symbolic link. Such a directory is
// pinned: it stays in place, and only its contents are replaced. All other entries are moved aside
// and replaced together with their parent directory.

/// The directory at the root of ext file systems, which does not count as existing data.
const LOST_AND_FOUND: &str = "lost+found";

/// The name of the receipt inside a data directory that is a mount point.
pub(super) const RECEIPT_IN_VOLUME: &str = ".etcdr-receipt.txt";

/// The state of a target directory before the restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetDirState {
    /// The directory does not exist.
    Absent,
    /// An empty directory.
    Empty,
    /// A non-empty directory that is moved aside as a whole.
    Occupied,
    /// A non-empty directory that cannot be renamed, for example because it is or contains a mount
    /// point or a symbolic link. Its entries are moved aside individually.
    OccupiedUnmovable,
}

/// A directory that the restore replaces, either as a whole or entry by entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TargetDir {
    /// The path relative to the data directory. This is empty for the data directory itself, and
    /// `None` for an external WAL directory.
    pub(super) relative_path: Option<PathBuf>,
    /// The full path, with symbolic links resolved.
    pub(super) path: PathBuf,
    pub(super) state: TargetDirState,
    /// The entries that stay in place because they are or contain mount points or symbolic links.
    pub(super) unmovable_entries: Vec<OsString>,
    /// The entries that are not etcd's, such as certificates or snapshots. They stay in place.
    pub(super) other_entries: BTreeSet<OsString>,
}

impl TargetDir {
    /// Returns `true` if a restore moves this entry of the directory aside.
    pub(super) fn moves(&self, entry: &Path) -> bool {
        !is_unmovable_entry(&self.unmovable_entries, entry)
            && entry.file_name().is_none_or(|name| !self.other_entries.contains(name))
    }

    /// Leaves a data directory in place if it has more than etcd's files.
    fn keep_other_entries(&mut self, relative_wal_dir: Option<&Path>) -> Result<()> {
        let entries = unless_damaged(data_entries(&self.path))?.unwrap_or_default();
        let names = entries.iter().filter_map(|entry| entry.file_name());
        let others = names.filter(|name| !is_etcd_entry(name, relative_wal_dir));
        self.other_entries = others.map(OsStr::to_owned).collect();

        if !self.other_entries.is_empty() {
            let has_old_data = entries.iter().any(|entry| self.moves(entry));
            self.state = if has_old_data {
                TargetDirState::OccupiedUnmovable
            } else {
                TargetDirState::Empty
            };
        }
        Ok(())
    }

    /// Returns `true` if only the WAL is written to this directory.
    pub(super) fn is_wal_only(&self) -> bool {
        let relative_path = self.relative_path.as_ref();
        relative_path
            .is_none_or(|relative_path| relative_path.file_name().is_some_and(|name| name == "wal"))
    }
}

/// The directories of one target, and their state before the restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TargetLayout {
    /// The data directory, with symbolic links resolved.
    pub(super) data_dir: PathBuf,
    /// The WAL directory relative to the data directory, or `None` if it is external.
    pub(super) relative_wal_dir: Option<PathBuf>,
    /// The directories to replace, outermost first.
    pub(super) dirs: Vec<TargetDir>,
}

impl TargetLayout {
    /// Returns the first of the target's directories that already exists.
    pub(super) fn first_existing_dir(&self) -> Option<&Path> {
        let target_dir =
            self.dirs.iter().find(|target_dir| target_dir.state != TargetDirState::Absent);
        target_dir.map(|target_dir| target_dir.path.as_path())
    }

    /// Finds the innermost directory that contains `path`, which is relative to the data directory
    /// (for example, `member/snap`). Returns that directory's index in `dirs` and the rest of the
    /// path.
    pub(super) fn find_containing_dir<'a>(&self, path: &'a Path) -> Option<(usize, &'a Path)> {
        self.dirs.iter().enumerate().rev().find_map(|(index, dir)| {
            let rest = path.strip_prefix(dir.relative_path.as_ref()?).ok()?;
            Some((index, rest))
        })
    }
}

/// Returns `true` if an entry of a data directory belongs to the old member. With `proxy` left in
/// place, etcd refuses to start, and with `tombstone`, k3s discards the restored data.
fn is_etcd_entry(name: &OsStr, relative_wal_dir: Option<&Path>) -> bool {
    let text = name.to_string_lossy();
    let is_wal = relative_wal_dir.is_some_and(|dir| dir.iter().next().is_none_or(|it| it == name));
    // A join leaves `member.TIME` and its note, and the supervisor marks the disk.
    let time = text.strip_prefix("member.").unwrap_or_default().trim_end_matches(".json");
    let is_from_etcdr =
        NaiveDateTime::parse_from_str(time, "%Y%m%dT%H%M%SZ").is_ok() || text == ".etcdr-disk";
    is_wal || is_from_etcdr || matches!(&*text, "member" | "proxy" | "tombstone")
}

impl TargetDirState {
    /// Returns `true` if the directory has contents that must be moved aside.
    pub(super) const fn is_occupied(self) -> bool {
        matches!(self, Self::Occupied | Self::OccupiedUnmovable)
    }
}

/// Determines the layout of one target's directories.
fn examine_target(target: &Target) -> Result<TargetLayout> {
    let data_dir = resolve_symlink(&target.data_dir)?;
    let relative_wal_dir = find_relative_wal_dir(&data_dir, target.wal_dir.as_deref());
    let mut dirs = find_dirs_to_replace(&data_dir, relative_wal_dir.as_deref())?;
    if let Some(root) = dirs.iter_mut().find(|dir| dir.path == data_dir && dir.state.is_occupied())
    {
        root.keep_other_entries(relative_wal_dir.as_deref())?;
    }
    if let (None, Some(wal)) = (&relative_wal_dir, &target.wal_dir) {
        dirs.push(examine_dir(None, resolve_symlink(wal)?, Vec::new(), false)?);
    }
    Ok(TargetLayout { data_dir, relative_wal_dir, dirs })
}

/// Returns the canonical path if `path` is a symbolic link, and otherwise `path` itself. Fails if
/// the path exists but is not a directory.
fn resolve_symlink(path: &Path) -> Result<PathBuf> {
    let io_error = |source| Error::io("access", path, source);
    match path.symlink_metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(path.to_owned()),
        Err(error) => return Err(io_error(error)),
        Ok(metadata) if metadata.is_symlink() && !path.exists() => {
            return Err(dangling_link_error(path));
        }
        Ok(_) if !path.is_dir() => {
            return Err(Error::invalid_request(format!("{} is not a directory", path.display())));
        }
        Ok(metadata) if metadata.is_symlink() => return path.canonicalize().map_err(io_error),
        Ok(_) => {}
    }
    Ok(path.to_owned())
}

fn dangling_link_error(path: &Path) -> Error {
    Error::Layout { obstacle: Obstacle::DanglingLink { path: path.to_owned() } }
}

/// Returns the WAL directory relative to the data directory, taking symbolic links into account.
/// Returns `None` if the WAL directory is external.
fn find_relative_wal_dir(data_dir: &Path, wal_dir: Option<&Path>) -> Option<PathBuf> {
    let Some(wal_dir) = wal_dir else { return Some(WAL_DIR.into()) };
    let default_wal_dir = data_dir.join(WAL_DIR);
    if default_wal_dir.exists()
        && canonicalize_existing(&default_wal_dir) == canonicalize_existing(wal_dir)
    {
        return Some(WAL_DIR.into());
    }

    let relative_to = |wal: &Path, data: &Path| wal.strip_prefix(data).map(Path::to_path_buf).ok();
    let resolved = relative_to(&canonicalize_existing(wal_dir), &canonicalize_existing(data_dir));
    resolved.filter(|path| !path.as_os_str().is_empty()).or_else(|| relative_to(wal_dir, data_dir))
}

/// Resolves symbolic links in the part of `path` that exists, and appends the rest unchanged.
fn canonicalize_existing(path: &Path) -> PathBuf {
    let ancestor = existing_ancestor(path);
    let rest = path.strip_prefix(&ancestor).unwrap_or(path).to_owned();
    ancestor.canonicalize().unwrap_or(ancestor).join(rest)
}

/// Returns the directories whose contents must be replaced. This is normally just the data
/// directory, but includes subdirectories that are pinned by a mount point or symbolic link.
fn find_dirs_to_replace(
    data_dir: &Path,
    relative_wal_dir: Option<&Path>,
) -> Result<Vec<TargetDir>> {
    if !exists(data_dir)? {
        return Ok(vec![examine_dir(
            Some(PathBuf::new()),
            data_dir.to_owned(),
            Vec::new(),
            false,
        )?]);
    }

    // The candidates are the directories that etcd writes to and their ancestors, outermost first.
    let etcd_dirs: Vec<&Path> =
        std::iter::once(Path::new(SNAP_DIR)).chain(relative_wal_dir).collect();
    let mut candidates: Vec<&Path> = etcd_dirs.iter().flat_map(|path| path.ancestors()).collect();
    candidates.sort_unstable();
    candidates.dedup();
    candidates.sort_by_key(|path| path.components().count());

    let mut mounts_and_links: Vec<&Path> = Vec::new();
    for dir in &candidates {
        if !dir.as_os_str().is_empty() && is_mount_or_symlink(&data_dir.join(dir))? {
            mounts_and_links.push(dir);
        }
    }
    // The ancestors of a pinned directory are also pinned, including the data directory.
    let pinned_dirs: Vec<&Path> = candidates
        .iter()
        .copied()
        .filter(|dir| mounts_and_links.iter().any(|pinned| pinned.starts_with(dir)))
        .collect();
    let innermost_pinned = |path: &Path| {
        let contains_path = |dir: &&&Path| path.starts_with(dir);
        pinned_dirs.iter().rev().find(contains_path).map_or(Path::new(""), |dir| *dir)
    };

    let mut target_dirs = Vec::new();
    for dir in &candidates {
        if !etcd_dirs.iter().any(|path| innermost_pinned(path) == *dir) {
            continue;
        }
        let pinned_children = pinned_dirs.iter().filter(|child| child.parent() == Some(*dir));
        let pinned_entries =
            pinned_children.filter_map(|child| Some(child.file_name()?.to_owned())).collect();
        let path = data_dir.join(dir);
        let path = path.canonicalize().map_err(|e| Error::io("access", &path, e))?;
        let path = if dir.as_os_str().is_empty() { data_dir.to_owned() } else { path };
        target_dirs.push(examine_dir(
            Some(dir.to_path_buf()),
            path,
            pinned_entries,
            pinned_dirs.contains(dir),
        )?);
    }
    Ok(target_dirs)
}

/// Returns `true` if the error means that the path does not exist, or that a file is in the place
/// of one of its parent directories.
fn is_not_found(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory)
}

fn exists(path: &Path) -> Result<bool> {
    path.try_exists().map_err(|source| Error::io("access", path, source))
}

/// Returns `true` if `path` is a mount point or a symbolic link. Fails for a dangling link.
fn is_mount_or_symlink(path: &Path) -> Result<bool> {
    let io_error = |source| Error::io("access", path, source);
    let metadata = match path.symlink_metadata() {
        Err(error) if is_not_found(&error) => return Ok(false),
        metadata => metadata.map_err(io_error)?,
    };
    if metadata.is_symlink() {
        return if exists(path)? { Ok(true) } else { Err(dangling_link_error(path)) };
    }
    is_mount_point(path)
}

/// Determines the state of the directory at `path`. A pinned directory is never renamed.
fn examine_dir(
    relative_path: Option<PathBuf>,
    path: PathBuf,
    unmovable_entries: Vec<OsString>,
    is_pinned_dir: bool,
) -> Result<TargetDir> {
    if !exists(&path)? {
        return Ok(TargetDir {
            relative_path,
            path,
            state: TargetDirState::Absent,
            unmovable_entries,
            other_entries: BTreeSet::new(),
        });
    }
    if !path.is_dir() {
        return Err(Error::invalid_request(format!("{} is not a directory", path.display())));
    }

    let entries = unless_damaged(data_entries(&path))?;
    let is_movable = |entry: &PathBuf| !is_unmovable_entry(&unmovable_entries, entry);
    let occupied = entries.is_none_or(|entries| entries.iter().any(is_movable));
    let state = match occupied {
        false => TargetDirState::Empty,
        true if is_pinned_dir || !can_be_renamed(&path)? => TargetDirState::OccupiedUnmovable,
        true => TargetDirState::Occupied,
    };
    Ok(TargetDir { relative_path, path, state, unmovable_entries, other_entries: BTreeSet::new() })
}

/// Returns `true` if the file name of `entry` is one of `pinned_entries`.
fn is_unmovable_entry(pinned_entries: &[OsString], entry: &Path) -> bool {
    entry.file_name().is_some_and(|name| pinned_entries.iter().any(|pinned| pinned == name))
}

/// Returns `true` if `path` is not a mount point and its parent directory is writable.
fn can_be_renamed(path: &Path) -> Result<bool> {
    let is_writable = rustix::fs::access(containing_dir(path), rustix::fs::Access::WRITE_OK);
    Ok(!is_mount_point(path)? && is_writable.is_ok())
}

pub(super) fn is_mount_point(path: &Path) -> Result<bool> {
    let io_error = |source| Error::io("access", path, source);
    // Resolve the parent, which may be behind a symbolic link.
    let parent = containing_dir(path).canonicalize().map_err(io_error)?;
    Ok(mount_of(path).map_err(io_error)? != mount_of(&parent).map_err(io_error)?)
}

/// Returns the sorted entries of `dir`, excluding staging directories, moved-aside data, receipts
/// and `lost+found`.
pub(super) fn data_entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let io_error = |source| Error::io("read", dir, source);
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error)? {
        let name = entry.map_err(io_error)?.file_name();
        let text = name.to_string_lossy();
        if text != LOST_AND_FOUND
            && !text.starts_with(STAGING_NAME_MARKER)
            && !text.starts_with(MOVED_ASIDE_NAME_MARKER)
            && !text.starts_with(RECEIPT_IN_VOLUME)
        {
            paths.push(dir.join(&name));
        }
    }
    paths.sort();
    Ok(paths)
}

// Checks that existing data can be moved aside: etcd is not running, the location of the WAL is
// known, and no moved directory contains a mount point.

/// The minimum size of a bbolt database, which starts with four pages of at least 4 KiB.
const MIN_DATABASE_BYTES: u64 = 4 * 4096;

/// The maximum number of entries to scan in an old data directory. etcd keeps only a few dozen.
const MAX_SCANNED_DIR_ENTRIES: usize = 1 << 20;

/// Checks that a restore could move the data of `target` aside once etcd has stopped.
///
/// # Errors
/// Returns the error with which that restore would reject the layout of the directories.
pub fn check_replaceable(target: &Target) -> Result<()> {
    require_movable_data(&examine_target(target)?)
}

/// Checks that the existing data of a target can safely be moved aside.
fn require_replaceable_target(layout: &TargetLayout, target: &Target) -> Result<()> {
    require_etcd_stopped(layout, target)?;
    require_movable_data(layout)?;
    if target.wal_dir.is_none() {
        require_wal_in_data_dir(&layout.data_dir)?;
    }
    Ok(())
}

fn require_movable_data(layout: &TargetLayout) -> Result<()> {
    let database = layout.data_dir.join(SNAP_DIR).join("db");
    if database.is_symlink() {
        return Err(layout_error(Obstacle::Link { path: database }));
    }

    let mut remaining_entries = MAX_SCANNED_DIR_ENTRIES;
    for target_dir in &layout.dirs {
        if target_dir.state == TargetDirState::OccupiedUnmovable {
            // Its entries are moved one by one, so it must be listable.
            data_entries(&target_dir.path)?;
        }
        require_no_nested_mounts(target_dir, &mut remaining_entries)?;
    }
    Ok(())
}

fn layout_error(obstacle: Obstacle) -> Error {
    Error::Layout { obstacle }
}

/// Fails if etcd is running on the target. A running etcd locks its database and its newest WAL
/// segments.
pub(super) fn require_etcd_stopped(layout: &TargetLayout, target: &Target) -> Result<()> {
    let by = "etcd is running and holds a lock on it";
    let database = layout.data_dir.join(SNAP_DIR).join("db");
    if database.is_file()
        && unless_damaged(FileLock::try_exclusive(&database))?.is_some_and(|lock| lock.is_none())
    {
        return Err(Error::Busy { path: database, by });
    }

    let default_wal_dir = layout.data_dir.join(WAL_DIR);
    for dir in [Some(&default_wal_dir), target.wal_dir.as_ref()].into_iter().flatten() {
        for segment in wal_segments(dir) {
            if unless_damaged(is_locked_for_writing(&segment))? == Some(true) {
                return Err(Error::Busy { path: segment, by });
            }
        }
    }
    Ok(())
}

/// Returns the WAL segments in `dir` in order. The list is empty if `dir` is missing or unreadable.
fn wal_segments(dir: &Path) -> Vec<PathBuf> {
    let entries = data_entries(dir).unwrap_or_default();
    entries
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect()
}

/// Returns `true` if the data directory has a database file of plausible size. The contents are not
/// checked, because they may be corrupt.
fn has_database(data_dir: &Path) -> bool {
    let database = data_dir.join(SNAP_DIR).join("db").metadata();
    database.is_ok_and(|database| database.len() >= MIN_DATABASE_BYTES)
}

/// Checks that the old database's current WAL is inside the data directory, as it must be without
/// `--wal-dir`. Otherwise, etcd would start with its usual flags and find the old WAL elsewhere.
fn require_wal_in_data_dir(data_dir: &Path) -> Result<()> {
    if !has_database(data_dir) {
        return Ok(());
    }

    let log = data_dir.join(WAL_DIR);
    let data_dir = data_dir.to_owned();
    if wal_segments(&log).is_empty() {
        return Err(layout_error(Obstacle::LogElsewhere { data_dir }));
    }
    match (last_wal_index(&log), database_raft_index(&data_dir)) {
        (Some(last), Some(index)) if last < index => {
            Err(layout_error(Obstacle::LogOutdated { log, data_dir, last, index }))
        }
        _ => Ok(()),
    }
}

/// Returns the index of the last WAL entry. Returns `None` if the WAL is corrupt or empty, which
/// must not prevent its replacement.
fn last_wal_index(wal_dir: &Path) -> Option<u64> {
    let facts = wal::read_log(wal_dir, &mut |_| Ok(())).ok()?;
    // A sector of zeros looks like the end of the log, but the survey finds the data after it.
    if facts.torn.is_some() || wal::survey::Survey::from_dir(wal_dir).first_damage().is_some() {
        return None;
    }
    Some(facts.entries?.1.max(facts.last_snapshot.index))
}

fn database_raft_index(data_dir: &Path) -> Option<u64> {
    let db = Db::open(LocalFile::open(&data_dir.join(SNAP_DIR).join("db")).ok()?).ok()?;
    facts::facts(&db).ok()?.raft_index.map(|index| index.0)
}

/// Fails if any entry that would be moved aside is or contains a mount point.
fn require_no_nested_mounts(target_dir: &TargetDir, remaining_entries: &mut usize) -> Result<()> {
    if !target_dir.state.is_occupied() {
        return Ok(());
    }
    let io_error = |source| Error::io("access", &target_dir.path, source);
    let mount = mount_of(&target_dir.path).map_err(io_error)?;
    for entry in unless_damaged(data_entries(&target_dir.path))?.unwrap_or_default() {
        if target_dir.moves(&entry) {
            require_same_mount(&entry, mount, remaining_entries)?;
        }
    }
    Ok(())
}

/// Checks recursively that `path` is on `mount`, visiting at most `remaining_entries` entries.
fn require_same_mount(
    path: &Path,
    mount: MountIdentity,
    remaining_entries: &mut usize,
) -> Result<()> {
    let io_error = |source| Error::io("access", path, source);
    let limit = MAX_SCANNED_DIR_ENTRIES as u64;
    *remaining_entries = remaining_entries
        .checked_sub(1)
        .ok_or(Error::Limit { what: "files in a data directory", limit })?;
    let actual = match mount_of(path) {
        // A running etcd purges its old files.
        Err(error) if is_not_found(&error) => return Ok(()),
        actual => actual.map_err(io_error)?,
    };
    if actual != mount {
        return Err(layout_error(Obstacle::Mount { path: path.to_owned() }));
    }
    if path.symlink_metadata().map_err(io_error)?.is_dir() {
        for entry in unless_damaged(sorted_children(path))?.unwrap_or_default() {
            require_same_mount(&entry, mount, remaining_entries)?;
        }
    }
    Ok(())
}

/// The directory of the database and raft snapshots, relative to the data directory. It may be on
/// its own disk.
pub(super) const SNAP_DIR: &str = "member/snap";
/// The default WAL directory, relative to the data directory. It may be on its own disk.
pub(super) const WAL_DIR: &str = "member/wal";

/// Returns the nearest existing directory at or above `path`.
pub(super) fn existing_ancestor(path: &Path) -> PathBuf {
    path.ancestors()
        .find(|dir| !dir.as_os_str().is_empty() && dir.exists())
        .map_or_else(|| PathBuf::from("."), Path::to_path_buf)
}

// Warnings and notes about the target directories: the attributes that are inherited from the old
// directories, and settings that must match etcd's command line.

/// The note shown when the WAL is restored inside the data directory, but no old WAL was found
/// there.
const WAL_IN_DATA_DIR_NOTE: &str = "The WAL is written inside the data directory. If etcd uses \
    --wal-dir or ETCD_WAL_DIR, restore with the same --wal-dir. Otherwise, etcd will replay the \
    old WAL over the restored data.";

fn add_target_notices(
    plan: &Plan,
    layout: &TargetLayout,
    target: &Target,
    notices: &mut Vec<Notice>,
) -> Result<()> {
    for target_dir in &layout.dirs {
        notices.extend(restored_in_place_notice(target_dir));
        notices.extend(other_entries_notice(target_dir));
        notices.extend(kept_attributes_notice(target_dir)?.filter(|_| plan.owner.is_none()));
    }
    add_wal_notices(layout, target, notices);
    notices.extend(v2_keys_warning(&target.data_dir, target.wal_dir.as_deref()));
    Ok(())
}

/// Returns a notice if `target_dir` is a subdirectory of the data directory that is restored in
/// place.
fn restored_in_place_notice(target_dir: &TargetDir) -> Option<Notice> {
    let relative_path = target_dir.relative_path.as_ref()?;
    let is_subdir_in_place = !relative_path.as_os_str().is_empty()
        && target_dir.state == TargetDirState::OccupiedUnmovable;
    is_subdir_in_place.then(|| {
        NoticeKind::RestoreDirectoryInPlace.with(format!(
            "{} is restored in place, because it is or contains a mount point or symbolic link. \
             Its old contents are moved to a subdirectory.",
            target_dir.path.display()
        ))
    })
}

fn other_entries_notice(TargetDir { path, other_entries, .. }: &TargetDir) -> Option<Notice> {
    const MAX_NAMES: usize = 10;
    let names = other_entries.iter().take(MAX_NAMES).map(|name| quote(&name.to_string_lossy()));
    let names = names.collect::<Vec<_>>().join(", ");
    let more = if other_entries.len() > MAX_NAMES { ", and others" } else { "" };
    (!other_entries.is_empty()).then(|| {
        NoticeKind::RestoreOtherFilesKept.with(format!(
            "These files are not etcd's, and stay in {}: {names}{more}.",
            path.display()
        ))
    })
}

/// Returns a notice if an existing directory has a non-default owner, mode or extended attributes,
/// which the restore keeps.
fn kept_attributes_notice(target_dir: &TargetDir) -> Result<Option<Notice>> {
    if target_dir.state == TargetDirState::Absent {
        return Ok(None);
    }
    let FileAttributes { owner, mode, xattrs: extended } = FileAttributes::read(&target_dir.path)?;
    if owner == FileOwner::current_process() && mode == 0o700 && extended.is_empty() {
        return Ok(None);
    }

    let names: Vec<_> = extended.iter().map(|(name, _)| name.to_string_lossy()).collect();
    let names = if names.is_empty() { String::new() } else { format!(", {}", names.join(", ")) };
    Ok(Some(NoticeKind::RestoreAttributesKept.with(format!(
        "{} keeps its attributes (owner {owner}, mode {mode:o}{names}). The restored files get the \
         same owner.",
        target_dir.path.display()
    ))))
}

/// Adds a notice if the new WAL location may differ from the one in etcd's configuration.
fn add_wal_notices(layout: &TargetLayout, target: &Target, notices: &mut Vec<Notice>) {
    let data_dir = &layout.data_dir;
    let default_wal_dir = data_dir.join(WAL_DIR);
    let had_default_wal = !wal_segments(&default_wal_dir).is_empty();
    let is_wal_elsewhere = has_database(data_dir) && !had_default_wal;

    match (&target.wal_dir, &layout.relative_wal_dir) {
        (None, _) if had_default_wal => {}
        (None, _) => {
            if !notices.iter().any(|notice| notice.is(NoticeKind::RestoreWalInside)) {
                notices.push(NoticeKind::RestoreWalInside.with(WAL_IN_DATA_DIR_NOTE));
            }
        }
        (Some(_), Some(_)) if is_wal_elsewhere => {
            notices.push(NoticeKind::RestoreOldWalElsewhere.with(format!(
                    "The old WAL of {} is in another directory, and etcd would replay it over the \
                 restored data. Remove --wal-dir and ETCD_WAL_DIR from etcd's configuration, or \
                 set them to {}.",
                    data_dir.display(),
                    data_dir
                        .join(layout.relative_wal_dir.as_deref().unwrap_or(Path::new(WAL_DIR)))
                        .display()
                )));
        }
        (Some(wal), None) if is_wal_elsewhere && wal_segments(wal).is_empty() => {
            notices.push(NoticeKind::RestoreOldWalNotFound.with(format!(
                "The old WAL was not found in {} or {}. If etcd uses a different --wal-dir or \
                 ETCD_WAL_DIR, change that setting. Otherwise, etcd will replay the old WAL over \
                 the restored data.",
                data_dir.display(),
                wal.display()
            )));
        }
        (Some(wal), None) if had_default_wal => {
            notices.push(NoticeKind::RestoreWalMoved.with(format!(
                "The WAL location changes from {} to {}. Start etcd with --wal-dir set to the new \
                 location.",
                default_wal_dir.display(),
                wal.display()
            )));
        }
        (Some(_), _) => {}
    }
}

/// Adds a notice about file ownership for targets that have no existing directory to inherit an
/// owner from.
fn add_owner_notice(plan: &Plan, layouts: &[TargetLayout], notices: &mut Vec<Notice>) {
    let new_targets = plan
        .targets
        .iter()
        .zip(layouts)
        .filter(|(_, layout)| layout.first_existing_dir().is_none());
    let dirs: Vec<&Path> = new_targets
        .flat_map(|(target, _)| std::iter::once(&target.data_dir).chain(&target.wal_dir))
        .map(PathBuf::as_path)
        .collect();
    let Some(first) = dirs.first() else { return };

    let quoted_dirs: Vec<_> = dirs.iter().map(|dir| quote(&dir.display().to_string())).collect();
    let quoted_dirs = quoted_dirs.join(" ");
    let relabel = if has_selinux_label(&existing_ancestor(containing_dir(first))) {
        format!(" and `restorecon -R {quoted_dirs}`")
    } else {
        String::new()
    };
    notices.push(NoticeKind::RestoreOwner.with(format!(
        "The restored files are owned by {} (UID:GID). If etcd runs as another user, change the \
         owner of the files before you start etcd, for example with `chown -R etcd:etcd \
         {quoted_dirs}`{relabel}.",
        FileOwner::current_process()
    )));
}

//! Removes, moves, copies and reads directories that a running process may be writing to.
//!
//! An agent, etcd or the S3 server can add a file to a directory that is being emptied, rename a
//! file that was just listed, and recreate a directory that was moved away.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, SeekFrom, renameat_with, seek};
use rustix::io::Errno;
use tempfile::TempDir;

use crate::backup::files_under;

const COPY_CHUNK_BYTES: usize = 64 << 10;

/// Removes a directory or a file in one step, by moving it away before it is deleted.
///
/// # Errors
/// Fails if `path` does not exist or cannot be moved.
pub fn remove_tree(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let discard = |trash: TempDir| fs::rename(path, trash.path().join("removed"));

    // Next to `path`, the files would still appear in the listings of a repository.
    match (discard(TempDir::new()?), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::CrossesDevices => {
            discard(TempDir::new_in(parent)?)
        }
        (result, _) => result,
    }
}

/// Exchanges two directories or files in one step, so that a writer never finds a path vacant.
///
/// # Panics
/// Panics if either does not exist.
#[track_caller]
pub fn swap_trees(first: impl AsRef<Path>, second: impl AsRef<Path>) {
    renameat_with(CWD, first.as_ref(), CWD, second.as_ref(), RenameFlags::EXCHANGE)
        .expect("two paths to exchange");
}

/// Moves `from` to `to` in one step, and deletes whatever was at `to`.
///
/// # Panics
/// Panics if `from` or the parent of `to` does not exist.
#[track_caller]
pub fn move_tree(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    if fs::rename(&from, &to).is_err() {
        swap_trees(&from, to);
        remove_tree(from).expect("a replaced directory");
    }
}

/// Replaces `to` with a copy of the directory `from` in one step.
///
/// # Panics
/// Panics like [`copy_tree`] and [`move_tree`].
#[track_caller]
pub fn replace_with_copy(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    let staging = tempfile::tempdir().expect("a temporary directory");
    move_tree(copy_tree(from, staging.path().join("copy")), to);
}

/// Copies the contents of the directory `from` into `to`, and returns `to`. The copies keep their
/// modes and modification times. Entries that vanish meanwhile are skipped.
///
/// # Panics
/// Panics if `from` is not a directory, or if the copy cannot be written.
#[track_caller]
pub fn copy_tree(from: impl AsRef<Path>, to: impl AsRef<Path>) -> PathBuf {
    let from = from.as_ref();
    let to = to.as_ref();
    assert!(from.is_dir(), "{} is not a directory", from.display());

    if let Err(error) = copy_entry(from, to) {
        panic!("cannot copy {} to {}: {error}", from.display(), to.display());
    }
    to.to_owned()
}

/// Returns the contents of the files under `root` by relative path. Files that vanish meanwhile are
/// skipped.
///
/// # Panics
/// Panics if an existing file cannot be read.
#[must_use]
pub fn read_tree(root: &Path) -> BTreeMap<String, Vec<u8>> {
    let read = |name: String| {
        let bytes = unless_vanished(fs::read(root.join(&name))).expect("a readable file")?;
        Some((name, bytes))
    };
    files_under(root).into_iter().filter_map(read).collect()
}

/// Like [`read_tree`] for a directory of a local repository, but without the staged files.
#[must_use]
pub fn read_objects(root: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut objects = read_tree(root);
    objects.retain(|name, _| !is_staged(name));
    objects
}

/// Returns `true` for a file such as `a.json#1`, in which a local repository stages an object. The
/// file may be incomplete, may exist next to its object, and remains if the writer is killed.
#[must_use]
pub fn is_staged(name: &str) -> bool {
    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

fn copy_entry(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if metadata.is_symlink() {
        return symlink(from.read_link()?, to);
    }

    if metadata.is_dir() {
        let entries = from.read_dir()?;
        fs::create_dir_all(to)?;
        for entry in entries {
            let name = entry?.file_name();
            unless_vanished(copy_entry(&from.join(&name), &to.join(&name)))?;
        }
    } else {
        copy_sparse_file(from, to)?;
    }

    File::open(to)?.set_modified(metadata.modified()?)?;
    fs::set_permissions(to, metadata.permissions())
}

/// Copies a file without writing its runs of zeros, because etcd preallocates 64 MB per WAL file.
fn copy_sparse_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    let copy = File::create(to)?;
    let length = source.metadata()?.len();
    let zeros = vec![0; COPY_CHUNK_BYTES];
    let mut chunk = zeros.clone();

    let mut offset = 0;
    while offset < length {
        offset = match seek(&source, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            found => found?,
        };
        let count = source.read(&mut chunk)?;
        if chunk[..count] != zeros[..count] {
            copy.write_all_at(&chunk[..count], offset)?;
        }
        offset += count as u64;
    }
    copy.set_len(length)
}

fn unless_vanished<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

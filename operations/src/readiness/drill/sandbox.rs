//! The directory of one drill. Only its user can enter it, and so reach the sockets in it.
//!
//! A drill holds a lock on its directory for as long as it lives. A directory without a lock was
//! left by a drill that was killed: the next one removes it, with the processes that work in it.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::abort::Abort;
use super::names;

/// What the names of these directories begin with.
pub(super) const PREFIX: &str = "etcdr-drill-";
/// Marks a directory that somebody wants to look at.
const KEPT: &str = "KEPT";
/// Longest name of a socket, in bytes, without the zero behind it.
const LONGEST_SOCKET: usize = 107;
/// The longest name of a socket below the directory.
const SOCKET: &str = "/control:2379";
/// What etcd may still write while it ends.
const TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(20);

/// A directory of its own.
#[derive(Debug)]
pub(super) struct Sandbox {
    path: PathBuf,
    /// Held until the directory is gone.
    _lock: File,
    keep: bool,
}

impl Sandbox {
    /// Makes the directory, with mode 0700, below `root`.
    pub(super) fn make(root: &Path, name: &str) -> Result<Self, Abort> {
        let failed = |error: io::Error| {
            let next = "Choose another directory with --sandbox DIR.";
            Abort::surroundings(names::SANDBOX, private(root), error.to_string(), next)
        };
        fs::create_dir_all(root).map_err(failed)?;
        let root = root.canonicalize().map_err(failed)?;
        refuse_data_directory(&root)?;
        let path = root.join(format!("{PREFIX}{name}"));
        let length = path.as_os_str().len() + SOCKET.len();
        if length > LONGEST_SOCKET {
            let found = format!("socket paths of {length} bytes, which is too long");
            let expected = format!("socket paths of at most {LONGEST_SOCKET} bytes");
            let next = "Use --sandbox DIR to choose a directory with a shorter path.";
            return Err(Abort::surroundings(names::SANDBOX, expected, found, next));
        }
        DirBuilder::new().mode(0o700).create(&path).map_err(failed)?;
        let lock = File::open(&path).map_err(failed)?;
        // Somebody who cleans up may have taken it for one that was left.
        match lock.try_lock() {
            Ok(()) if path.exists() => Ok(Self { path, _lock: lock, keep: false }),
            _ => Err(failed(io::Error::other(
                "another drill removed the sandbox; run the command again",
            ))),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// From now on it stays, until `etcdr drill --clean`.
    pub(super) fn keep(&mut self) {
        self.keep = fs::write(self.path.join(KEPT), "").is_ok();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if !self.keep {
            remove(&self.path);
        }
    }
}

fn private(root: &Path) -> String {
    format!("a private directory in {}", root.display())
}

/// A sandbox in the data directory of a member would be taken for a part of it.
fn refuse_data_directory(root: &Path) -> Result<(), Abort> {
    let holds = |dir: &&Path| dir.join("member/snap").is_dir() || dir.join("snap/db").is_file();
    let Some(found) = root.ancestors().find(holds) else { return Ok(()) };
    let found = format!("{} is an etcd data directory", found.display());
    let next = "Use --sandbox DIR to choose a path outside the data directory.";
    Err(Abort::surroundings(names::SANDBOX, private(root), found, next))
}

/// Removes a directory; what still writes into it ends soon.
fn remove(path: &Path) {
    for _ in 0..TRIES {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                std::thread::sleep(PAUSE);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "cannot remove the sandbox");
                return;
            }
            _ => return,
        }
    }
}

/// Removes what drills of this user left below `root` when they were killed, and ends the processes
/// that work there. With `kept`, also what was kept on purpose. Gives what was removed.
pub async fn clean(root: &Path, kept: bool) -> Vec<PathBuf> {
    let own = fs::metadata("/proc/self").map(|own| own.uid()).ok();
    let Ok(root) = root.canonicalize() else { return Vec::new() };
    let mut removed = Vec::new();
    for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
        let path = entry.path();
        let named = entry.file_name().to_string_lossy().starts_with(PREFIX);
        // Links are not followed.
        let ours = entry.metadata().is_ok_and(|meta| meta.is_dir() && Some(meta.uid()) == own);
        if !named || !ours || (!kept && path.join(KEPT).exists()) {
            continue;
        }
        let Ok(lock) = File::open(&path) else { continue };
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            continue;
        }
        etcdr_node::end_processes_in(&path).await;
        remove(&path);
        removed.push(path);
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_what_no_drill_uses_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let running = Sandbox::make(root.path(), "1").unwrap();
        let mode = running.path().metadata().unwrap().mode() & 0o777;
        assert_eq!(mode, 0o700);
        let left = root.path().join("etcdr-drill-left");
        let foreign = root.path().join("somebody-elses");
        let mut kept = Sandbox::make(root.path(), "2").unwrap();
        kept.keep();
        let path = kept.path().to_owned();
        // Its drill is over.
        drop(kept);
        let kept = path;
        for dir in [&left, &foreign] {
            fs::create_dir(dir).unwrap();
        }
        let link = root.path().join("etcdr-drill-link");
        std::os::unix::fs::symlink(&foreign, &link).unwrap();
        let names = |removed: Vec<PathBuf>| -> Vec<_> {
            removed.iter().map(|path| path.file_name().unwrap().to_owned()).collect()
        };
        assert_eq!(names(clean(root.path(), false).await), ["etcdr-drill-left"]);
        assert!(kept.exists() && foreign.exists() && running.path().exists());
        assert_eq!(names(clean(root.path(), true).await), [kept.file_name().unwrap()]);
        let path = running.path().to_owned();
        drop(running);
        assert!(!path.exists());
    }

    #[test]
    fn a_data_directory_is_no_place_for_a_sandbox() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("live/member/snap")).unwrap();
        for place in ["live", "live/member", "live/x/y"] {
            let abort = Sandbox::make(&root.path().join(place), "1").unwrap_err();
            assert!(abort.found.contains("data directory"), "{abort:?}");
        }
        assert!(Sandbox::make(&root.path().join("other"), "1").is_ok());
        let deep = root.path().join("x".repeat(90));
        let abort = Sandbox::make(&deep, "1").unwrap_err();
        assert!(abort.next.to_string().contains("shorter"), "{abort:?}");
    }
}

//! Creates and removes the private directory of a drill.
//!
//! Only the current user can access the directory and the sockets in it. A drill holds a lock on
//! its directory while it runs. An unlocked directory was left by a killed drill, so the next drill
//! removes it and stops the processes that still use it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::abort::ScenarioAbort;
use super::names;

/// The name prefix of all sandbox directories.
pub(super) const SANDBOX_NAME_PREFIX: &str = "etcdr-drill-";
/// The name prefix of a directory that is still empty and not yet locked.
const NEW_NAME_PREFIX: &str = ".etcdr-new-";
/// The name of the file that marks a sandbox as kept for inspection.
const KEEP_MARKER_FILE: &str = "KEPT";
/// The maximum length of a Unix socket path, excluding the terminating NUL.
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// The longest socket path relative to the sandbox.
const LONGEST_SOCKET_SUFFIX: &str = "/control:2379";
/// The maximum number of attempts to remove a sandbox. etcd may still create files while it exits.
const MAX_REMOVE_ATTEMPTS: u32 = 50;
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A locked private directory, which is removed on drop unless it was marked as kept.
#[derive(Debug)]
pub(super) struct Sandbox {
    path: PathBuf,
    /// The lock on the directory, held until the directory has been removed.
    lock: File,
    keep: bool,
}

impl Sandbox {
    /// Creates and locks a sandbox with mode 0700 under `root`.
    pub(super) fn create(root: &Path, name: &str) -> Result<Self, ScenarioAbort> {
        let to_abort = |error: io::Error| {
            let advice = "Choose another directory with --sandbox DIR.";
            ScenarioAbort::inconclusive(
                names::SANDBOX,
                describe_expected_sandbox(root),
                error.to_string(),
                advice,
            )
        };

        fs::create_dir_all(root).map_err(to_abort)?;
        let root = root.canonicalize().map_err(to_abort)?;
        reject_data_directory(&root)?;

        let path = root.join(format!("{SANDBOX_NAME_PREFIX}{name}"));
        let length = path.as_os_str().len() + LONGEST_SOCKET_SUFFIX.len();
        if length > MAX_SOCKET_PATH_BYTES {
            let found = format!("socket paths of {length} bytes, which is too long");
            let expected = format!("socket paths of at most {MAX_SOCKET_PATH_BYTES} bytes");
            let advice = "Use --sandbox DIR to choose a directory with a shorter path.";
            return Err(ScenarioAbort::inconclusive(names::SANDBOX, expected, found, advice));
        }

        // A concurrent `clean` would remove a directory that has a sandbox's name but no lock.
        let new_path = root.join(format!("{NEW_NAME_PREFIX}{name}"));
        DirBuilder::new().mode(0o700).create(&new_path).map_err(to_abort)?;
        let lock = lock_and_rename(&new_path, &path).inspect_err(|_| remove_sandbox(&new_path));
        Ok(Self { path, lock: lock.map_err(to_abort)?, keep: false })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the sandbox until `etcdr drill --clean` removes it.
    pub(super) fn keep(&mut self) {
        self.keep = fs::write(self.path.join(KEEP_MARKER_FILE), "").is_ok();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if !self.keep {
            remove_sandbox(&self.path);
        }
        // Closing is not enough while a child process that is being started shares the descriptor.
        let _ = self.lock.unlock();
    }
}

/// Locks the directory `from`, and moves it to `to`, which must not exist.
fn lock_and_rename(from: &Path, to: &Path) -> io::Result<File> {
    let lock = File::open(from)?;
    lock.try_lock()?;
    if to.try_exists()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    fs::rename(from, to)?;
    Ok(lock)
}

fn describe_expected_sandbox(root: &Path) -> String {
    format!("a private directory in {}", root.display())
}

/// Fails if `root` is inside an etcd data directory, where a sandbox would be mistaken for etcd's
/// own files.
fn reject_data_directory(root: &Path) -> Result<(), ScenarioAbort> {
    let is_data_dir =
        |dir: &&Path| dir.join("member/snap").is_dir() || dir.join("snap/db").is_file();
    let Some(data_dir) = root.ancestors().find(is_data_dir) else { return Ok(()) };
    let found = format!("{} is an etcd data directory", data_dir.display());
    let advice = "Use --sandbox DIR to choose a path outside the data directory.";
    Err(ScenarioAbort::inconclusive(names::SANDBOX, describe_expected_sandbox(root), found, advice))
}

/// Removes a directory, and retries while exiting processes still create files in it.
fn remove_sandbox(path: &Path) {
    for _ in 0..MAX_REMOVE_ATTEMPTS {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                std::thread::sleep(REMOVE_RETRY_INTERVAL);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "cannot remove the sandbox");
                return;
            }
            _ => return,
        }
    }
}

/// Removes the current user's abandoned sandboxes under `root`, and stops the processes that use
/// them.
///
/// With `include_kept`, also removes sandboxes that were kept on purpose. Returns the removed
/// paths.
pub async fn clean(root: &Path, include_kept: bool) -> Vec<PathBuf> {
    let own_uid = fs::metadata("/proc/self").map(|metadata| metadata.uid()).ok();
    let Ok(root) = root.canonicalize() else { return Vec::new() };
    let mut removed = Vec::new();

    for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
        let path = entry.path();
        let has_sandbox_name = entry.file_name().to_string_lossy().starts_with(SANDBOX_NAME_PREFIX);
        // `DirEntry::metadata` does not follow symbolic links.
        let is_own_dir =
            entry.metadata().is_ok_and(|meta| meta.is_dir() && Some(meta.uid()) == own_uid);
        if !has_sandbox_name || !is_own_dir {
            continue;
        }

        let Ok(lock) = File::open(&path) else { continue };
        if lock_for_removal(&lock, &path, include_kept) {
            etcdr_node::end_processes_in(&path).await;
            remove_sandbox(&path);
            removed.push(path);
        }
    }
    removed
}

/// Locks `dir`, which was opened at `path`, and returns `true` if `path` may be removed.
///
/// Until it releases the lock, a drill can still keep its sandbox, or remove it. The next drill of
/// `--break all` can then reuse the name.
fn lock_for_removal(dir: &File, path: &Path, include_kept: bool) -> bool {
    let is_kept = || !include_kept && path.join(KEEP_MARKER_FILE).exists();
    // The first check avoids a lock that would make a concurrent `--clean` skip a kept sandbox.
    if is_kept() || dir.try_lock().is_err() || is_kept() {
        return false;
    }
    let (Ok(locked), Ok(named)) = (dir.metadata(), path.symlink_metadata()) else { return false };
    locked.ino() == named.ino()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clean_removes_only_abandoned_sandboxes() {
        let root = tempfile::tempdir().unwrap();
        let running = Sandbox::create(root.path(), "1").unwrap();
        let mode = running.path().metadata().unwrap().mode() & 0o777;
        assert_eq!(mode, 0o700);

        let abandoned = root.path().join("etcdr-drill-left");
        let foreign = root.path().join("somebody-elses");
        let mut kept = Sandbox::create(root.path(), "2").unwrap();
        kept.keep();
        let path = kept.path().to_owned();
        // Dropping the sandbox releases its lock, as at the end of a drill.
        drop(kept);
        let kept = path;
        for dir in [&abandoned, &foreign] {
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

    #[tokio::test]
    async fn clean_removes_nothing_while_drills_start_and_end() {
        for (reuses_name, keep) in [(false, false), (true, false), (false, true)] {
            let root = tempfile::tempdir().unwrap();
            let (root_path, aside) = (root.path().to_owned(), tempfile::tempdir().unwrap());
            let drills = std::thread::spawn(move || {
                for round in 0..2000 {
                    let name = if reuses_name { 0 } else { round }.to_string();
                    let mut sandbox = Sandbox::create(&root_path, &name).unwrap();
                    let path = sandbox.path().to_owned();
                    if keep {
                        sandbox.keep();
                        drop(sandbox);
                        std::thread::yield_now();
                        fs::rename(path, aside.path().join(name)).unwrap();
                    }
                }
            });

            let mut removed = Vec::new();
            while !drills.is_finished() {
                removed.extend(clean(root.path(), false).await);
            }
            assert!(removed.is_empty(), "reuses_name {reuses_name}, keep {keep}: {removed:?}");
            drills.join().unwrap();
        }
    }

    #[test]
    fn lock_on_a_finished_sandbox_does_not_cover_the_next_one_of_that_name() {
        let root = tempfile::tempdir().unwrap();
        let first = Sandbox::create(root.path(), "1").unwrap();
        let opened = File::open(first.path()).unwrap();
        assert!(Sandbox::create(root.path(), "1").is_err());
        drop(first);

        let second = Sandbox::create(root.path(), "1").unwrap();
        assert!(!lock_for_removal(&opened, second.path(), true));
    }

    #[test]
    fn create_rejects_data_directories_and_long_paths() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("live/member/snap")).unwrap();
        for relative_path in ["live", "live/member", "live/x/y"] {
            let abort = Sandbox::create(&root.path().join(relative_path), "1").unwrap_err();
            assert!(abort.found.contains("data directory"), "{abort:?}");
        }
        assert!(Sandbox::create(&root.path().join("other"), "1").is_ok());
        let deep = root.path().join("x".repeat(90));
        let abort = Sandbox::create(&deep, "1").unwrap_err();
        assert!(abort.advice.to_string().contains("shorter"), "{abort:?}");
    }
}

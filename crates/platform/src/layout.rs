//! The places in which a recovery keeps its state, and to which it restores host files.

use std::path::{Path, PathBuf};
use std::{fs, io};

use etcdr_repository::HostFile;
use etcdr_restore_engine::outfile;

use super::host_file;
use crate::Error;

/// The path of the database within a data directory.
pub const DATABASE: &str = "member/snap/db";
/// The file name of etcd's static pod manifest.
pub const ETCD: &str = "etcd.yaml";
/// The file name of the API server's static pod manifest.
pub const API_SERVER: &str = "kube-apiserver.yaml";
/// The maximum number of entries per directory that are searched.
const MAX_DIR_ENTRIES: usize = 1000;

/// The directories of one host.
#[derive(Debug, Clone)]
pub struct HostLayout {
    /// The directory of the journal, and of any parked manifests.
    pub journal_dir: PathBuf,
    /// The directory of the static pods that a recovery stops and starts, if there are any.
    pub manifests_dir: Option<PathBuf>,
}

impl HostLayout {
    /// Returns the path to which a saved file is restored. The manifests of etcd and the API server
    /// are restored as parked manifests, because etcd would start an empty cluster without its
    /// data.
    pub(super) fn destination(&self, path: &Path) -> PathBuf {
        for name in [ETCD, API_SERVER] {
            if path.ends_with(name) && self.is_manifest(path) {
                return self.journal_dir.join(name);
            }
        }
        path.to_owned()
    }

    pub(super) fn is_manifest(&self, path: &Path) -> bool {
        self.manifests_dir.as_deref().is_some_and(|directory| path.parent() == Some(directory))
    }

    /// Returns the file that exists while manifests are parked because they were restored.
    pub(crate) fn restored_manifests_marker(&self) -> PathBuf {
        self.journal_dir.join("manifests-restored")
    }

    /// Returns the directories in which upgrades have left copies of etcd's data.
    pub fn upgrade_backups(&self) -> impl Iterator<Item = PathBuf> {
        self.manifests_dir.iter().flat_map(|manifests| {
            list_paths_with_prefix(&manifests.with_file_name("tmp"), "kubeadm-backup-etcd-")
        })
    }

    /// Returns `true` if a saved file is missing on this host.
    pub fn lacks(&self, file: &HostFile) -> bool {
        let is_recovery_state = file.path.starts_with(&self.journal_dir);
        !is_recovery_state && is_absent(&file.path) && is_absent(&self.destination(&file.path))
    }

    /// Restores the saved files that are missing on this host, and returns their number.
    pub fn restore_missing_files(&self, files: &[HostFile]) -> Result<usize, Error> {
        let mut missing: Vec<_> = files.iter().filter(|file| self.lacks(file)).collect();
        // Write the manifests last, so that the pods start with their keys in place.
        missing.sort_by_key(|file| self.is_manifest(&file.path));

        if missing.iter().any(|file| self.is_manifest(&file.path) && file.path.ends_with(ETCD)) {
            outfile::replace(&self.restored_manifests_marker(), b"").map_err(Error::HostWrite)?;
        }
        for file in &missing {
            let result = host_file::write(file, &self.destination(&file.path));
            result.map_err(host_file_error(&file.path))?;
        }
        Ok(missing.len())
    }
}

pub(super) fn is_absent(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns a function that converts an I/O error into an [`Error::HostFile`] for `path`.
pub fn host_file_error(path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::HostFile { path, source }
}

/// Lists the directory entries whose name starts with `prefix`, skipping the staging directories of
/// unfinished restores.
pub fn list_paths_with_prefix(
    directory: &Path,
    prefix: &str,
) -> impl Iterator<Item = PathBuf> + use<> {
    let prefix = prefix.to_owned();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_DIR_ENTRIES);
    entries.filter_map(move |entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_match = name.starts_with(&prefix) && !name.contains(".etcdr-partial");
        if is_match { Some(entry.path()) } else { None }
    })
}

//! Exchanges a set of host files, in either direction and any number of times.
//!
//! Both versions of every file are stored in one record before the first change. An interrupted
//! swap therefore never mixes the key of one run with the certificate of another.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_repository::{FileContent, HostFile};
use etcdr_restore_engine::{durable, outfile};
use etcdr_setup::state;
use serde::{Deserialize, Serialize};

use super::host_file;
use super::layout::{HostLayout, host_file_error};
use super::relocation::read_host_file;
use super::saved::regular_file_content;
use crate::Error;

const MAX_RECORD_BYTES: u64 = 64 << 20;

/// The files of a move.
#[derive(Serialize, Deserialize)]
pub struct FileSwap {
    /// The files to write, in order.
    pub new: Files,
    /// The files that they replace.
    old: Files,
    /// The saved files that the host already has. A resumed move reads its settings from all.
    pub unchanged: Files,
}

/// The files on one side of a swap, with their content.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "Vec<StoredFile>", try_from = "Vec<StoredFile>")]
pub struct Files(pub Vec<HostFile>);

#[derive(Serialize, Deserialize)]
struct StoredFile {
    path: PathBuf,
    mode: u32,
    uid: u32,
    gid: u32,
    link: Option<PathBuf>,
    base64: String,
}

impl From<Files> for Vec<StoredFile> {
    fn from(files: Files) -> Self {
        let mut stored = Vec::new();
        for HostFile { path, mode, uid, gid, content } in files.0 {
            let (link, base64) = match content {
                FileContent::Bytes(bytes) => (None, STANDARD.encode(bytes)),
                FileContent::Link(target) => (Some(target), String::new()),
            };
            stored.push(StoredFile { path, mode, uid, gid, link, base64 });
        }
        stored
    }
}

impl TryFrom<Vec<StoredFile>> for Files {
    type Error = base64::DecodeError;

    fn try_from(stored: Vec<StoredFile>) -> Result<Self, Self::Error> {
        let mut files = Vec::new();
        for StoredFile { path, mode, uid, gid, link, base64 } in stored {
            let bytes = STANDARD.decode(base64)?;
            let content = match link {
                Some(target) => FileContent::Link(target),
                None => FileContent::Bytes(bytes),
            };
            files.push(HostFile { path, mode, uid, gid, content });
        }
        Ok(Self(files))
    }
}

impl FileSwap {
    /// Plans to write the `changed` files, and the `saved` ones that this host lacks.
    pub fn plan(
        layout: &HostLayout,
        saved: &[HostFile],
        changed: &[HostFile],
    ) -> Result<Self, Error> {
        let mut new = Vec::new();
        let mut unchanged = Vec::new();
        for file in saved {
            if changed.iter().any(|other| other.path == file.path) {
                continue;
            }
            if layout.lacks(file) {
                new.push(file.clone());
            } else {
                unchanged.push(file.clone());
            }
        }
        new.extend_from_slice(changed);
        // The manifests come last, so that the pods start with their keys in place.
        new.sort_by_key(|file| layout.is_manifest(&file.path));

        let mut old = Vec::new();
        for HostFile { path, .. } in &new {
            let in_place = read_if_present(path)?;
            let parked = read_if_present(&layout.destination(path))?;
            if let Some(current) = in_place.or(parked) {
                old.push(HostFile { path: path.clone(), ..current });
            }
        }
        Ok(Self { new: Files(new), old: Files(old), unchanged: Files(unchanged) })
    }

    /// Writes the swap to `path`, so that an interrupted recovery can finish or undo it.
    pub fn store(&self, path: &Path) -> Result<(), Error> {
        state::write_json(path, self).map_err(host_file_error(path))
    }

    /// Reads a swap that [`Self::store`] has written. A missing file is an error.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let swap =
            state::read_json_with_limit(path, MAX_RECORD_BYTES).map_err(host_file_error(path))?;
        swap.ok_or_else(|| host_file_error(path)(io::ErrorKind::NotFound.into()))
    }

    /// Returns the paths of the files that the swap writes.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.new.0.iter().map(|file| file.path.clone()).collect()
    }

    /// Writes the new files. etcd must be held down.
    pub fn apply(&self, layout: &HostLayout) -> Result<(), Error> {
        for file in &self.new.0 {
            let destination = layout.destination(&file.path);
            replace(&destination, Some(file)).map_err(host_file_error(&destination))?;
        }
        Ok(())
    }

    /// Puts the old files back, and removes those that had none. A file that has been edited since
    /// is kept in the journal's directory. etcd must be held down.
    pub fn revert(&self, layout: &HostLayout) -> Result<(), Error> {
        for new in self.new.0.iter().rev() {
            let destination = layout.destination(&new.path);
            let old = self.old.0.iter().find(|old| old.path == new.path);
            if let Some(current) = read_if_present(&destination)?
                && current.content != new.content
                && old.is_none_or(|old| current.content != old.content)
                && let Some(bytes) = regular_file_content(&current)
            {
                let name = format!("undone{}", new.path.display()).replace('/', "-");
                outfile::replace(&layout.journal_dir.join(name), bytes)
                    .map_err(Error::HostWrite)?;
            }
            replace(&destination, old).map_err(host_file_error(&destination))?;
        }
        Ok(())
    }
}

fn read_if_present(path: &Path) -> Result<Option<HostFile>, Error> {
    match read_host_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(host_file_error(path)),
    }
}

/// Atomically puts `file` at `path`, or removes what is there.
fn replace(path: &Path, file: Option<&HostFile>) -> io::Result<()> {
    // The kubelet ignores a manifest whose name starts with a dot.
    let temporary = path.with_file_name(".etcdr-swap");
    remove_if_present(&temporary)?;

    let Some(file) = file else { return remove_if_present(path) };
    host_file::write(file, &temporary)?;
    durable::rename(&temporary, path)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match durable::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::relocation::with_text;

    #[test]
    fn swap_is_repeatable_and_its_reversal_loses_no_edit() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let read = |name: &str| fs::read_to_string(path(name)).ok();
        let layout = HostLayout { journal_dir: path("journal"), manifests_dir: Some(path("pods")) };
        for name in ["edited", "kept"] {
            fs::write(path(name), "old").unwrap();
        }
        let edited = with_text(&read_host_file(&path("edited")).unwrap(), "new".into());
        let saved =
            ["kept", "pods/etcd.yaml"].map(|it| HostFile { path: path(it), ..edited.clone() });
        FileSwap::plan(&layout, &saved, &[edited]).unwrap().store(&path("record")).unwrap();

        let swap = FileSwap::load(&path("record")).unwrap();
        let contents =
            || ["edited", "kept", "journal/etcd.yaml"].map(|it| read(it).unwrap_or_default());
        for _ in 0..2 {
            swap.apply(&layout).unwrap();
            assert_eq!(contents(), ["new", "old", "new"]);
        }
        fs::write(path("edited"), "by hand").unwrap();
        for _ in 0..2 {
            swap.revert(&layout).unwrap();
            assert_eq!(contents(), ["old", "old", ""]);
        }
        let kept =
            fs::read_dir(path("journal")).unwrap().map(|it| fs::read(it.unwrap().path()).unwrap());
        assert_eq!(kept.collect::<Vec<_>>(), [b"by hand"]);
    }
}

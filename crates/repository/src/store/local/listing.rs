//! Lists a local repository without losing the files that cannot be examined.
//!
//! object_store omits an entry if stat(2) fails, so a stale file handle would hide a backup.
//! Failing the listing instead would let one old file prevent every restore. Such a file is
//! therefore listed with estimates, and only the code that reads it gets the error.

use std::fs::{self, DirEntry, Metadata, ReadDir};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path as FsPath, PathBuf};

use etcdr_schemas::stream::MAX_HEADER_BYTES;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{Error, Extensions, ListResult, ObjectMeta, Result};

use super::SPACE_RESERVE_FILE_NAME;
use crate::files::modification_time;
use crate::store::thread_limit::blocking;

/// The maximum depth of directories, which ends a cycle of symbolic links.
const MAX_DEPTH: usize = 32;
/// The maximum number of objects that one blocking call lists.
const MAX_BATCH_LEN: usize = 1024;
/// The size that is listed if the real one is unknown. It lets a reader request a segment's header,
/// whereas an empty object counts as corrupt without being read.
const ESTIMATED_SIZE: u64 = MAX_HEADER_BYTES as u64;
/// The extensions that identify a file if the file system does not report the type of an entry.
const OBJECT_EXTENSIONS: [&str; 7] = ["age", "db", "json", "minisig", "part", "sha256", "zst"];

/// Lists the objects under `prefix` whose keys are greater than `offset`, in no particular order.
pub(super) fn list_recursively(
    root: PathBuf,
    prefix: Path,
    offset: Option<Path>,
) -> BoxStream<'static, Result<ObjectMeta>> {
    let walk = Walk { root, offset, unopened: Some(prefix), open: Vec::new() };
    let batches = stream::try_unfold(walk, |mut walk| async move {
        let (batch, walk) = blocking(move || (walk.next_batch(), walk)).await?;
        batch.map(|batch| (!batch.is_empty()).then_some((batch, walk)))
    });
    batches.map_ok(|batch| stream::iter(batch).map(Ok)).try_flatten().boxed()
}

/// Lists the objects and directories directly under `prefix`. This blocks.
pub(super) fn list_directory(root: &FsPath, prefix: Path) -> Result<ListResult> {
    let mut objects = Vec::new();
    let mut common_prefixes = Vec::new();
    if let Some(mut directory) = Directory::open(root, prefix)? {
        while let Some(entry) = directory.next_entry(None)? {
            match entry {
                Entry::Object(object) => objects.push(object),
                Entry::Directory(key) => common_prefixes.push(key),
            }
        }
    }

    common_prefixes.sort();
    Ok(ListResult { common_prefixes, objects, extensions: Extensions::default() })
}

/// A depth-first traversal.
struct Walk {
    root: PathBuf,
    offset: Option<Path>,
    /// The directory to enter next.
    unopened: Option<Path>,
    open: Vec<Directory>,
}

impl Walk {
    /// Returns the next objects, or none at the end.
    fn next_batch(&mut self) -> Result<Vec<ObjectMeta>> {
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH_LEN {
            if let Some(key) = self.unopened.take() {
                self.open.extend(Directory::open(&self.root, key)?);
            }
            let Some(directory) = self.open.last_mut() else { break };
            match directory.next_entry(self.offset.as_ref())? {
                Some(Entry::Object(object)) => batch.push(object),
                Some(Entry::Directory(key)) => self.unopened = Some(key),
                None => drop(self.open.pop()),
            }
        }
        Ok(batch)
    }
}

enum Entry {
    Object(ObjectMeta),
    Directory(Path),
}

/// A directory that is being read.
struct Directory {
    key: Path,
    path: PathBuf,
    entries: ReadDir,
}

impl Directory {
    /// Returns `None` if there is no such directory.
    fn open(root: &FsPath, key: Path) -> Result<Option<Self>> {
        let path = root.join(key.as_ref());
        if key.parts().count() > MAX_DEPTH {
            return Err(path_error(&path, rustix::io::Errno::LOOP.into()));
        }

        match fs::read_dir(&path) {
            Ok(entries) => Ok(Some(Self { key, path, entries })),
            Err(error) if error.kind() == ErrorKind::NotFound || path.is_file() => Ok(None),
            Err(error) => Err(path_error(&path, error)),
        }
    }

    fn next_entry(&mut self, offset: Option<&Path>) -> Result<Option<Entry>> {
        while let Some(entry) = self.entries.next() {
            let entry = entry.map_err(|error| path_error(&self.path, error))?;
            if let Some(entry) = self.examine(&entry, offset)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Returns `None` if `entry` is known to be neither a directory nor an object after `offset`.
    fn examine(&self, entry: &DirEntry, offset: Option<&Path>) -> Result<Option<Entry>> {
        let key = Path::parse(format!("{}/{}", self.key, entry.file_name().to_string_lossy()))?;
        let is_wanted = is_object_key(&key) && offset.is_none_or(|offset| key > *offset);

        // The type usually comes with the name, which saves requests to a file server.
        let is_file = match entry.file_type() {
            Ok(kind) if kind.is_dir() => return Ok(Some(Entry::Directory(key))),
            kind => kind.is_ok_and(|kind| kind.is_file()),
        };
        if is_file && !is_wanted {
            return Ok(None);
        }

        let path = entry.path();
        let object = match fs::metadata(&path) {
            Ok(metadata) if metadata.is_dir() => return Ok(Some(Entry::Directory(key))),
            Ok(metadata) => metadata.is_file().then(|| describe_object(key, &metadata)),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(_) if is_file || is_named_like_a_file(&key) => Some(self.estimate_object(key)?),
            // This may be a directory with any number of backups.
            Err(error) => return Err(path_error(&path, error)),
        };
        Ok(object.filter(|_| is_wanted).map(Entry::Object))
    }

    /// Describes a file that cannot be examined. An object gets its name after it is written, so
    /// its directory's time never makes it look older than it is, or expire too early.
    fn estimate_object(&self, location: Path) -> Result<ObjectMeta> {
        let directory = fs::metadata(&self.path).map_err(|error| path_error(&self.path, error))?;
        let last_modified = modification_time(&directory);
        Ok(ObjectMeta { location, last_modified, size: ESTIMATED_SIZE, e_tag: None, version: None })
    }
}

/// Describes a file as object_store does when it is read.
fn describe_object(location: Path, metadata: &Metadata) -> ObjectMeta {
    let last_modified = modification_time(metadata);
    let size = metadata.len();
    let microseconds = last_modified.timestamp_micros().max(0);
    let e_tag = Some(format!("\"{:x}-{microseconds:x}-{size:x}\"", metadata.ino()));
    ObjectMeta { location, last_modified, size, e_tag, version: None }
}

/// Returns `false` for the reserve file, and for the temporary file of an upload (`KEY#NUMBER`).
fn is_object_key(key: &Path) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let parts = key.filename().and_then(|name| name.split_once('#'));
    key.as_ref() != SPACE_RESERVE_FILE_NAME && !parts.is_some_and(|(_, suffix)| is_number(suffix))
}

fn is_named_like_a_file(key: &Path) -> bool {
    !is_object_key(key) || key.extension().is_some_and(|it| OBJECT_EXTENSIONS.contains(&it))
}

#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
struct PathError {
    path: PathBuf,
    source: io::Error,
}

fn path_error(path: &FsPath, source: io::Error) -> Error {
    let source = Box::new(PathError { path: path.to_owned(), source });
    Error::Generic { store: "LocalFileSystem", source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use object_store::ObjectStore as _;
    use object_store::local::LocalFileSystem;

    use super::*;

    async fn sorted(listing: BoxStream<'_, Result<ObjectMeta>>) -> Result<Vec<ObjectMeta>> {
        let mut objects: Vec<_> = listing.try_collect().await?;
        objects.sort_by(|a, b| a.location.cmp(&b.location));
        Ok(objects)
    }

    #[tokio::test]
    async fn healthy_directory_is_listed_as_by_object_store() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::create_dir_all(root.join("a/b")).unwrap();
        for name in ["top", "a/one", "a/one#1", "a/one#x", "a/b/100% ü"] {
            fs::write(root.join(name), name).unwrap();
        }
        for (target, link) in [("a", "linked"), ("one", "a/two"), ("nothing", "a/broken")] {
            symlink(target, root.join(link)).unwrap();
        }

        let store = LocalFileSystem::new_with_prefix(root).unwrap();
        for prefix in ["", "a", "top", "missing"].map(Path::from) {
            for offset in ["", "a/b/0", "a/one"].map(Path::from) {
                let expected = sorted(store.list_with_offset(Some(&prefix), &offset)).await;
                let listed = list_recursively(root.into(), prefix.clone(), Some(offset));
                assert_eq!(sorted(listed).await.unwrap(), expected.unwrap(), "{prefix}");
            }

            let expected = store.list_with_delimiter(Some(&prefix)).await.unwrap();
            let listed = list_directory(root, prefix).unwrap();
            assert_eq!(listed.common_prefixes, expected.common_prefixes);
            assert_eq!(listed.objects, expected.objects);
        }
    }

    #[tokio::test]
    async fn entry_that_cannot_be_examined_is_listed_or_fails_the_listing() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let list = || sorted(list_recursively(root.into(), Path::default(), None));
        // stat(2) fails on a link to itself, even for root.
        let add_faulty = |name| symlink(name, root.join(name)).unwrap();

        fs::write(root.join("a.json"), "older").unwrap();
        add_faulty("b.json");
        add_faulty("c.json#1");
        let [older, faulty]: [_; 2] = list().await.unwrap().try_into().unwrap();
        assert!(faulty.last_modified >= older.last_modified && faulty.size > 0);
        assert!(list_directory(root, Path::default()).unwrap().objects.contains(&faulty));

        add_faulty("manifests");
        assert!(list().await.unwrap_err().to_string().contains("manifests"));
        list_directory(root, Path::default()).unwrap_err();
    }
}

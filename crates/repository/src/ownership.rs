//! Keeps a service user's directory usable after root has written to it.

use std::io;
use std::path::{Component, Path};

use rustix::fs::{FileType, Mode, OFlags, fchown, fstat, open, openat};
use rustix::process::{Gid, Uid, geteuid};

/// Runs `write`, which creates `path` and its missing parents. If this process is root and the
/// existing parent belongs to another user, that user becomes the owner of what was created.
pub fn write_as_directory_owner<T>(path: &Path, write: impl FnOnce() -> T) -> T {
    let existing = path.ancestors().skip(1).find(|parent| parent.is_dir());
    let result = write();
    if let Some(existing) = existing {
        give_to_directory_owner(existing, path);
    }
    result
}

/// If this process is root, gives `path` and its parents below `base` to the owner of the directory
/// that contains them. Only root's own entries change. A failure is logged, because the write has
/// succeeded.
pub(crate) fn give_to_directory_owner(base: &Path, path: &Path) {
    if geteuid().is_root()
        && let Ok(relative) = path.strip_prefix(base)
        && let Err(error) = change_owners(base, relative)
    {
        tracing::debug!(path = %path.display(), %error, "cannot change the owner");
    }
}

/// The directory's owner may replace any entry at any time, so this follows no link below `base`,
/// and changes only what it has opened and examined.
fn change_owners(base: &Path, relative: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    let mut parent = open(base, flags | OFlags::DIRECTORY, Mode::empty())?;
    for component in relative.components() {
        let Component::Normal(name) = component else { break };
        let entry = openat(&parent, name, flags | OFlags::NOFOLLOW, Mode::empty())?;
        let (outer, inner) = (fstat(&parent)?, fstat(&entry)?);

        // A second hard link may come from outside the directory, and so may a mount.
        let is_contained = inner.st_dev == outer.st_dev
            && (FileType::from_raw_mode(inner.st_mode).is_dir() || inner.st_nlink == 1);
        if inner.st_uid == 0 && outer.st_uid != 0 && is_contained {
            fchown(&entry, Some(Uid::from_raw(outer.st_uid)), Some(Gid::from_raw(outer.st_gid)))?;
        }
        parent = entry;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, chown, symlink};

    use super::*;

    #[test]
    fn root_gives_away_its_new_entries_but_no_link_target() {
        let dir = tempfile::tempdir().unwrap();
        let [service, private] = ["service", "private"].map(|name| dir.path().join(name));
        fs::create_dir(&service).unwrap();
        fs::create_dir(&private).unwrap();
        if !geteuid().is_root() || chown(&service, Some(65534), Some(65533)).is_err() {
            return;
        }
        let owner = |path: &Path| fs::metadata(path).map(|it| (it.uid(), it.gid())).unwrap();
        let write = |path: &Path| {
            write_as_directory_owner(path, || {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "").unwrap();
            });
        };

        write(&service.join("a/b/new"));
        for path in ["a", "a/b", "a/b/new"] {
            assert_eq!(owner(&service.join(path)), (65534, 65533), "{path}");
        }

        let secret = private.join("secret");
        write(&secret);
        symlink(&private, service.join("directory-link")).unwrap();
        symlink(&secret, service.join("file-link")).unwrap();
        for path in ["directory-link/secret", "file-link"] {
            give_to_directory_owner(&service, &service.join(path));
        }
        fs::hard_link(&secret, service.join("hard-link")).unwrap();
        give_to_directory_owner(&service, &service.join("hard-link"));
        assert_eq!((owner(&private).0, owner(&secret).0), (0, 0));
    }
}

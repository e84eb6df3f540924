//! Finds the mount of a path in the mount table, without accessing a share that is not mounted.
//!
//! Each access to an automount is an attempt to mount it. By default, systemd stops an automount
//! whose mount unit is started more than five times in ten seconds.

use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use etcdr_platform::mountinfo::{Mount, parse_mounts};
use etcdr_platform::systemd::units::UnitFiles;
use etcdr_schemas::file_watch::{self, Access};

/// The number of symbolic links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// The mounts that this host has, and those that it should have.
#[derive(Debug, Clone)]
pub(super) struct MountTable {
    mounts: Vec<Mount>,
    /// The mount points in `/etc/fstab` and in mount units.
    configured: Vec<PathBuf>,
}

/// A mount point without its file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MissingMount {
    pub(super) point: PathBuf,
    pub(super) is_automount: bool,
}

impl MountTable {
    pub(super) fn read() -> io::Result<Self> {
        let mut table = Self::parse(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?));
        let configured = UnitFiles::on_disk("").configured_mount_points();
        table.configured = configured.iter().map(|point| table.resolve(point)).collect();
        Ok(table)
    }

    /// Returns the innermost mount that contains `path`, which must be resolved.
    pub(super) fn mount_of(&self, path: &Path) -> Option<&Mount> {
        let above = self.mounts.iter().filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| (mount.point.as_os_str().len(), !mount.is_automount))
    }

    /// Returns the mount that `path` lacks. The path must be resolved.
    pub(super) fn find_missing(&self, path: &Path) -> Option<MissingMount> {
        let mount = self.mount_of(path)?;
        if mount.is_automount {
            return Some(MissingMount { point: mount.point.clone(), is_automount: true });
        }
        let is_missing =
            |point: &&PathBuf| path.starts_with(point) && !mount.point.starts_with(point);
        let point = self.configured.iter().find(is_missing)?.clone();
        Some(MissingMount { point, is_automount: false })
    }

    /// Follows the symbolic links in `path`, until it leads to a missing or unresponsive mount.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        let mut path = path.to_owned();
        for _ in 0..MAX_LINKS {
            let Some(mount) = self.mount_of(&path) else { break };
            if mount.point == path || self.find_missing(&path).is_some() {
                break;
            }
            match self.access(&path, |path| Ok(follow_first_link(path))) {
                Ok(Some(target)) => path = target,
                _ => break,
            }
        }
        path
    }

    /// Runs `operation` on `path` with a timeout.
    pub(super) fn access<T: Send + 'static>(
        &self,
        path: &Path,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        // Calls that hang on an earlier mount must not delay those on the current one.
        let mount = self.mount_of(path).map_or("", |mount| &mount.id);
        let place = format!("{} on {mount}", path.display());
        let path = path.to_owned();
        file_watch::access(Access::Read, place.as_ref(), move |_| operation(&path))
    }

    pub(super) fn parse(text: &str) -> Self {
        Self { mounts: parse_mounts(text), configured: Vec::new() }
    }
}

/// Replaces the first symbolic link in `path` with its target, and accesses nothing beyond it.
fn follow_first_link(path: &Path) -> Option<PathBuf> {
    let mut walked = PathBuf::new();
    let mut rest = path.components();
    while let Some(component) = rest.next() {
        if component == Component::ParentDir {
            walked.pop();
        } else if let Ok(target) = walked.join(component).read_link() {
            walked.push(target);
        } else {
            walked.push(component);
            continue;
        }
        return Some(walked.components().chain(rest).collect());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_alone_shows_a_missing_share() {
        let mut table = MountTable::parse(
            "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 / /a\\040b rw shared:1 - nfs4 nas:/ rw\n\
             3 1 0:3 / /idle rw - autofs systemd-1 rw\n5 4 0:5 / /used rw - nfs4 nas:/ rw\n\
             4 1 0:4 / /used rw - autofs systemd-1 rw\n6 1 0:6 / /net rw - autofs map rw\n\
             7 6 0:7 / /net/up rw - nfs4 up:/ rw\n",
        );
        table.configured = ["/", "/a", "/a b", "/idle", "/used"].map(PathBuf::from).into();
        for (path, expected) in [
            ("/etc/hosts", None),
            ("/a b/etcd", None),
            ("/a", Some(("/a", false))),
            ("/a/etcd", Some(("/a", false))),
            ("/idle/etcd", Some(("/idle", true))),
            ("/used/etcd", None),
            ("/net/up/etcd", None),
            ("/net/down/etcd", Some(("/net", true))),
        ] {
            let expected = expected
                .map(|(point, is_automount)| MissingMount { point: point.into(), is_automount });
            assert_eq!(table.find_missing(path.as_ref()), expected, "{path}");
        }
    }
}

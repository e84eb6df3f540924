//! Reads what a bound path leads to on the host, and decides whether the agent's view is outdated.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_schemas::Sha256Digest;

use super::mounts::{MissingMount, MountTable};

/// The size up to which a replaced file is compared with its predecessor.
const MAX_COMPARED_BYTES: u64 = 1 << 20;

/// A path of the host that the agent's unit names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BoundPath {
    pub(super) path: PathBuf,
    pub(super) binding: Binding,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Binding {
    /// The agent only reads the path, so an equal file serves as well.
    ReadOnly,
    Writable,
    /// A mount hides or protects the path. Linux drops that mount when the file is replaced.
    Restricted,
}

/// The file that a path leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    File {
        /// The device and the inode. A bind mount keeps them from being reused.
        id: (u64, u64),
        content: Option<Content>,
    },
    Absent,
    Unmounted(MissingMount),
    /// The mount at this point hangs or fails.
    Failing(PathBuf),
    Unreadable,
}

/// The properties of a regular file that the agent uses or backs up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Content {
    digest: Sha256Digest,
    mode: u32,
    owner: (u32, u32),
}

impl Target {
    pub(super) fn read(bound: &BoundPath, mounts: &MountTable) -> Self {
        let path = mounts.resolve(&bound.path);
        if let Some(missing) = mounts.find_missing(&path) {
            return Self::Unmounted(missing);
        }

        let is_compared = bound.binding == Binding::ReadOnly;
        let read = move |path: &Path| {
            let file = path.metadata()?;
            let is_small = file.is_file() && file.len() <= MAX_COMPARED_BYTES;
            let content = (is_compared && is_small).then(|| Content::read(path, &file).ok());
            Ok(Self::File { id: (file.dev(), file.ino()), content: content.flatten() })
        };
        mounts.access(&path, read).unwrap_or_else(|error| {
            match (error.kind(), mounts.mount_of(&path)) {
                (ErrorKind::NotFound, _) => Self::Absent,
                (ErrorKind::PermissionDenied, _) | (_, None) => Self::Unreadable,
                (_, Some(mount)) => Self::Failing(mount.point.clone()),
            }
        })
    }

    /// Takes `self` as the agent's view, and applies an edit that the agent sees too. Returns
    /// `false` if only a restart gives the agent what the host has `now`.
    pub(super) fn follow(&mut self, now: Self) -> bool {
        match (self, now) {
            // The share is back, and the agent may have the access that root lacks.
            (Self::Unmounted(_) | Self::Failing(_), Self::Unreadable) => false,
            // A running agent spools through an outage.
            (_, Self::Failing(_) | Self::Unreadable) => true,
            (Self::File { id, content }, Self::File { id: new_id, content: new_content }) => {
                if *id != new_id {
                    return content.is_some() && *content == new_content;
                }
                *content = new_content;
                true
            }
            (seen, now) => *seen == now,
        }
    }
}

impl Content {
    fn read(path: &Path, file: &Metadata) -> io::Result<Self> {
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_COMPARED_BYTES).read_to_end(&mut bytes)?;
        let owner = (file.uid(), file.gid());
        Ok(Self { digest: Sha256Digest::of(&bytes), mode: file.mode(), owner })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn another_mount_restarts_the_agent_but_an_outage_does_not() {
        let [old, new] = &[1, 2].map(|device| Target::File { id: (device, 2), content: None });
        let unmounted = &Target::Unmounted(MissingMount { point: "/a".into(), is_automount: true });
        let failing = &Target::Failing("/a".into());
        for (earlier, now, restarts) in [
            (old, old, false),
            (old, new, true),
            (old, &Target::Absent, true),
            (&Target::Absent, new, true),
            (&Target::Absent, &Target::Absent, false),
            (old, &Target::Unreadable, false),
            (&Target::Unreadable, new, true),
            (old, failing, false),
            (failing, old, true),
            (old, unmounted, true),
            (unmounted, unmounted, false),
            (unmounted, old, true),
            (unmounted, &Target::Unreadable, true),
        ] {
            assert_eq!(!earlier.clone().follow(now.clone()), restarts, "{earlier:?} to {now:?}");
        }
    }

    #[test]
    fn replaced_file_restarts_the_agent_once_its_content_differs() {
        // The steps on a file that contains `a`, and the one that causes a restart.
        for (binding, steps, expected) in [
            (Binding::ReadOnly, ["replace a", "replace a"], None),
            (Binding::ReadOnly, ["replace a", "replace b"], Some(1)),
            (Binding::ReadOnly, ["replace a", "edit b"], Some(1)),
            (Binding::ReadOnly, ["edit b", "replace b"], None),
            (Binding::ReadOnly, ["edit b", "replace a"], Some(1)),
            (Binding::Restricted, ["edit b", "replace b"], Some(1)),
            (Binding::Writable, ["edit b", "replace b"], Some(1)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let bound = BoundPath { path: dir.path().join("file"), binding };
            fs::write(&bound.path, "a").unwrap();
            let _keeps_inode = File::open(&bound.path).unwrap();
            let read = || Target::read(&bound, &MountTable::parse(""));

            let mut seen = read();
            let restart = steps.iter().position(|step| {
                let (verb, text) = step.split_once(' ').unwrap();
                if verb == "replace" {
                    fs::remove_file(&bound.path).unwrap();
                }
                fs::write(&bound.path, text).unwrap();
                !seen.follow(read())
            });
            assert_eq!(restart, expected, "{binding:?} {steps:?}");
        }
    }

    #[test]
    fn nothing_beneath_an_automount_is_accessed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let point = root.join("nas");
        fs::create_dir(&point).unwrap();
        fs::create_dir(root.join("srv")).unwrap();
        symlink("../nas", root.join("srv/link")).unwrap();
        // An access would find this link, and leave the automount.
        symlink("/", point.join("etcd")).unwrap();
        let mounts = MountTable::parse(&format!(
            "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 / {} rw - autofs systemd-1 rw\n",
            point.display()
        ));

        let expected = Target::Unmounted(MissingMount { point, is_automount: true });
        for path in ["nas/etcd", "srv/link/etcd"] {
            let bound = BoundPath { path: root.join(path), binding: Binding::Writable };
            assert_eq!(Target::read(&bound, &mounts), expected, "{path}");
        }
    }
}

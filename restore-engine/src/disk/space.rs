//! Decides how much temporary data a directory may take. The download cache, the sort file, scratch
//! files and temporary databases all ask here before each write.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::flocks::LockHolder;
use crate::error::{Error, Result};

/// The free space that is left for etcd, which exits on a full disk.
const RESERVE_BYTES: u64 = 256 << 20;
/// The size up to which a required file may use the reserve, as a saved certificate must.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// By default, the kubelet deletes images and evicts pods with less free space than this.
const KUBELET_FREE_PERCENT: u64 = 15;
const KUBELET_DIRS: [&str; 2] = ["/var/lib/kubelet", "/var/lib/containerd"];

/// The statfs(2) types of tmpfs and ramfs.
const IN_MEMORY_TYPES: [i128; 2] = [0x0102_1994, 0x8584_58f6];
/// The types of Btrfs, overlayfs and ZFS, where several device numbers share their free space.
const POOLED_TYPES: [i128; 3] = [0x9123_683e, 0x794c_7630, 0x2fc1_2fc1];

/// The space that temporary files may use in one directory.
#[derive(Debug, Clone)]
pub(crate) struct TemporarySpace {
    dir: PathBuf,
    sharing: Sharing,
}

/// The other users of a file system's space.
#[derive(Debug, Clone, Copy, Default)]
struct Sharing {
    is_in_memory: bool,
    has_running_etcd: bool,
    has_kubelet: bool,
}

impl Sharing {
    /// Returns the number of bytes by which a required file of `size` bytes may grow.
    fn room_for_required(self, free: u64, size: u64) -> u64 {
        if !self.has_running_etcd {
            return free;
        }
        let as_small_file = SMALL_FILE_BYTES.saturating_sub(size).min(free / 2);
        free.saturating_sub(RESERVE_BYTES).max(as_small_file)
    }

    /// Returns the number of bytes for files that only make a command faster.
    fn room_for_optional(self, free: u64, total: u64) -> u64 {
        let for_kubelet = if self.has_kubelet { total / 100 * KUBELET_FREE_PERCENT } else { 0 };
        if self.is_in_memory { 0 } else { free.saturating_sub(RESERVE_BYTES.max(for_kubelet)) }
    }
}

impl TemporarySpace {
    /// Examines the file system of `dir`.
    pub(crate) fn in_dir(dir: &Path) -> io::Result<Self> {
        let kind = i128::from(rustix::fs::statfs(dir)?.f_type);
        let own_device = dir.metadata()?.dev();
        let is_same_disk = |device| device == own_device || POOLED_TYPES.contains(&kind);
        let is_etcd = |name: String| name == "etcd" || name.starts_with("k3s");
        // A sandbox can hide the processes of other users, and the list of locks.
        let hides_processes = fs::read("/proc/1/comm").is_err();
        let etcd = LockHolder::find(|it| {
            is_same_disk(it.device) && it.program().map_or(hides_processes, is_etcd)
        });
        let mut kubelet_dirs = KUBELET_DIRS.iter().flat_map(fs::metadata);

        let sharing = Sharing {
            is_in_memory: IN_MEMORY_TYPES.contains(&kind),
            // A rescue shell has neither /proc nor a running etcd.
            has_running_etcd: etcd
                .map_or_else(|_| Path::new("/proc/self").exists(), |it| it.is_some()),
            has_kubelet: kubelet_dirs.any(|it| is_same_disk(it.dev())),
        };
        Ok(Self { dir: dir.to_owned(), sharing })
    }

    /// Returns `true` if files that only make a command faster may take `bytes` more.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.free_and_total_bytes()
            .is_ok_and(|(free, total)| self.sharing.room_for_optional(free, total) > bytes)
    }

    /// Checks that a file which a command needs may grow from `size` by `bytes`.
    pub(crate) fn require(&self, size: u64, bytes: u64) -> Result<()> {
        let (free, _) =
            self.free_and_total_bytes().map_err(|e| Error::io("access", &self.dir, e))?;
        let room = self.sharing.room_for_required(free, size);
        if bytes <= room {
            return Ok(());
        }
        Err(Error::NoTemporarySpace {
            path: self.dir.clone(),
            needed: size.saturating_add(bytes),
            available: size.saturating_add(room),
        })
    }

    pub(super) const fn is_in_memory(&self) -> bool {
        self.sharing.is_in_memory
    }

    fn free_and_total_bytes(&self) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(&self.dir)?;
        let [free, total] =
            [stat.f_bavail, stat.f_blocks].map(|it| it.saturating_mul(stat.f_frsize));
        // ramfs and some FUSE file systems report no size.
        let free = if total == 0 { u64::MAX } else { free };
        let memory = self.sharing.is_in_memory.then(crate::memory::available_bytes).flatten();
        Ok((memory.map_or(free, |memory| memory.min(free)), total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_depends_on_who_shares_the_disk() {
        let alone = Sharing::default();
        let etcd = Sharing { has_running_etcd: true, ..alone };
        // In MiB on a disk of 10,000: the free space, the file's size, and the room for a required
        // and for an optional file.
        let cases = [
            (alone, 64, 0, [64, 0]),
            (alone, 1000, 0, [1000, 744]),
            (etcd, 1000, 5, [744, 744]),
            (etcd, 200, 0, [1, 0]),
            (etcd, 200, 1, [0, 0]),
            (Sharing { has_kubelet: true, ..etcd }, 2000, 0, [1744, 500]),
            (Sharing { is_in_memory: true, ..alone }, 2000, 0, [2000, 0]),
        ];
        for (sharing, free, size, expected) in cases {
            let required = sharing.room_for_required(free << 20, size << 20);
            let optional = sharing.room_for_optional(free << 20, 10_000 << 20);
            assert_eq!([required >> 20, optional >> 20], expected, "{sharing:?} {free}");
        }
    }
}

//! Lists the processes that hold a flock(2) lock, as etcd does on its database.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A process that holds a lock on a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockHolder {
    /// The ID of the process.
    pub pid: i32,
    pub(super) device: u64,
    inode: u64,
}

impl LockHolder {
    /// Returns a process that has locked the file at `path`, if one is known.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        let file = path.metadata().ok()?;
        Self::find(|it| (it.device, it.inode) == (file.dev(), file.ino())).ok()?
    }

    /// Returns the name of the process, or `None` if it has exited or is hidden.
    #[must_use]
    pub fn program(&self) -> Option<String> {
        Some(fs::read_to_string(format!("/proc/{}/comm", self.pid)).ok()?.trim().to_owned())
    }

    /// Searches the holders in this PID namespace. Any user may read that list.
    pub(super) fn find(matches: impl Fn(&Self) -> bool) -> io::Result<Option<Self>> {
        for line in BufReader::new(fs::File::open("/proc/locks")?).lines() {
            if let Some(holder) = Self::parse(&line?).filter(&matches) {
                return Ok(Some(holder));
            }
        }
        Ok(None)
    }

    /// Parses a line such as `1: FLOCK ADVISORY WRITE 512 fe:01:1835 0 EOF`.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split([' ', ':']).filter(|it| !it.is_empty()).collect();
        let [_, "FLOCK", _, _, pid, major, minor, inode, ..] = fields[..] else { return None };
        let [major, minor] = [major, minor].map(|it| u32::from_str_radix(it, 16).ok());
        let device = rustix::fs::makedev(major?, minor?);
        Some(Self { pid: pid.parse().ok()?, device, inode: inode.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_granted_flocks_have_a_holder() {
        let holder = LockHolder { pid: 512, device: 0xfe11, inode: 1835 };
        for (line, expected) in [
            ("1: FLOCK  ADVISORY  WRITE 512 fe:11:1835 0 EOF", Some(holder)),
            ("1: -> FLOCK  ADVISORY  WRITE 513 fe:11:1835 0 EOF", None),
            ("2: OFDLCK ADVISORY  WRITE -1 fe:11:1836 0 EOF", None),
        ] {
            assert_eq!(LockHolder::parse(line), expected, "{line}");
        }
    }
}

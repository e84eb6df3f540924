//! Reads how much memory this process can still use, for itself and for the page cache.

use std::fs;
use std::path::Path;

/// The memory that a restore needs for itself.
const OWN_BYTES: u64 = 256 << 20;

/// The part of the page cache that counts as free.
#[derive(Debug, Clone, Copy)]
enum Reclaimable {
    /// All of it, which an allocation can take.
    AllPages,
    /// The pages that a new file displaces. To keep the active ones, Linux evicts the new file.
    InactivePages,
}

/// The files in which one version of cgroups states the limits and the use of memory.
struct Controller {
    /// The second field of the process's line in `/proc/self/cgroup`.
    name: &'static str,
    root: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The starts of the lines about the page cache in `memory.stat`.
    all_pages: &'static str,
    inactive_pages: &'static str,
}

const CONTROLLERS: [Controller; 2] = [
    Controller {
        name: "",
        root: "sys/fs/cgroup",
        limits: &["memory.max", "memory.high"],
        usage: "memory.current",
        all_pages: "file ",
        inactive_pages: "inactive_file ",
    },
    Controller {
        name: "memory",
        root: "sys/fs/cgroup/memory",
        limits: &["memory.limit_in_bytes"],
        usage: "memory.usage_in_bytes",
        all_pages: "total_cache ",
        inactive_pages: "total_inactive_file ",
    },
];

/// Returns the smallest of the system's available memory and the rest of each limit of the
/// process's cgroups, in bytes. The page cache counts as free, because the kernel can reclaim it.
#[must_use]
pub fn available_bytes() -> Option<u64> {
    available_under(Path::new("/"), Reclaimable::AllPages)
}

/// Returns `true` if a file of `size` bytes can stay in the page cache while as much is written,
/// with as much to spare. Scattered reads from the disk would take far longer than a sort.
pub(crate) fn can_cache_while_rewriting(size: u64) -> bool {
    let free = available_under(Path::new("/"), Reclaimable::InactivePages);
    free.is_some_and(|free| size <= free.saturating_sub(OWN_BYTES) / 3)
}

fn available_under(root: &Path, reclaimable: Reclaimable) -> Option<u64> {
    let lines: &[&str] = match reclaimable {
        Reclaimable::AllPages => &["MemAvailable:"],
        Reclaimable::InactivePages => &["MemFree:", "Inactive(file):"],
    };
    let system: Option<u64> =
        lines.iter().map(|line| read_number(&root.join("proc/meminfo"), line)).sum();
    let mut amounts = Vec::from_iter(system.map(|kib| kib.saturating_mul(1024)));

    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    for controller in &CONTROLLERS {
        let own = groups.lines().find_map(|line| {
            let (name, path) = line.split_once(':')?.1.split_once(":/")?;
            (name == controller.name).then_some(path)
        });
        // A container may see its own cgroup as the root, whatever the path is.
        for group in Path::new(own.unwrap_or_default()).ancestors() {
            let dir = root.join(controller.root).join(group);
            amounts.extend(controller.available_in(&dir, reclaimable));
        }
    }
    amounts.into_iter().min()
}

impl Controller {
    /// Returns `None` if the cgroup has no limit, for which its files contain `max`.
    fn available_in(&self, dir: &Path, reclaimable: Reclaimable) -> Option<u64> {
        let limit = self.limits.iter().filter_map(|name| read_number(&dir.join(name), "")).min()?;
        let usage = read_number(&dir.join(self.usage), "").unwrap_or(0);
        let line = match reclaimable {
            Reclaimable::AllPages => self.all_pages,
            Reclaimable::InactivePages => self.inactive_pages,
        };
        let page_cache = read_number(&dir.join("memory.stat"), line).unwrap_or(0);
        Some(limit.saturating_sub(usage.saturating_sub(page_cache)))
    }
}

/// Returns the number that follows `prefix` in a line of `file`.
fn read_number(file: &Path, prefix: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(prefix))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tightest_limit_above_the_process_counts() {
        // The process's cgroups, their files, and the bytes with all and with inactive pages.
        type Case<'a> = (&'a str, &'a [(&'a str, &'a str)], [u64; 2]);
        let used = [
            ("a/memory.max", "900"),
            ("a/memory.current", "800"),
            ("a/memory.stat", "anon 100\nfile_mapped 5\nfile 700\ninactive_file 50\n"),
        ];
        let cases: [Case<'_>; 7] = [
            ("0::/a/b", &[("a/b/memory.max", "max")], [8192, 3072]),
            ("0::/", &[("memory.max", "500")], [500; 2]),
            ("0::/a/b", &[("a/memory.max", "600"), ("a/b/memory.max", "700")], [600; 2]),
            ("0::/a", &[("a/memory.max", "max"), ("a/memory.high", "300")], [300; 2]),
            ("0::/a", &[("other/memory.max", "1")], [8192, 3072]),
            ("0::/a", &used, [800, 150]),
            ("4:memory:/pod\n0::/", &[("memory/memory.limit_in_bytes", "200")], [200; 2]),
        ];
        for (groups, files, expected) in cases {
            let root = tempfile::tempdir().unwrap();
            let write = |path: &str, text: &str| {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            };
            write("proc/meminfo", "MemFree: 1 kB\nMemAvailable:   8 kB\nInactive(file): 2 kB\n");
            write("proc/self/cgroup", groups);
            for (name, text) in files {
                write(&format!("sys/fs/cgroup/{name}"), text);
            }
            let found = [Reclaimable::AllPages, Reclaimable::InactivePages]
                .map(|reclaimable| available_under(root.path(), reclaimable).unwrap());
            assert_eq!(found, expected, "{groups} {files:?}");
        }
    }
}

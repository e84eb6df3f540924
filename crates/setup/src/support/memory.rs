//! Reads how much memory this process can still use.

use std::fs;
use std::path::Path;

/// Returns the smaller of the system's available memory and the rest of the cgroup's limit, in
/// bytes.
pub fn available_memory_bytes() -> Option<u64> {
    let system = fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    });

    let read_cgroup_value = |name: &str| {
        let text = fs::read_to_string(Path::new("/sys/fs/cgroup").join(name)).ok()?;
        text.trim().parse::<u64>().ok()
    };
    // Without a limit, the file contains `max`. The page cache counts as free because the kernel
    // can reclaim it.
    let cgroup = read_cgroup_value("memory.max").map(|max| {
        let stat = fs::read_to_string("/sys/fs/cgroup/memory.stat").unwrap_or_default();
        let page_cache = stat.lines().find_map(|line| line.strip_prefix("file "));
        let page_cache = page_cache.and_then(|text| text.parse().ok()).unwrap_or(0);
        let used = read_cgroup_value("memory.current").unwrap_or(0).saturating_sub(page_cache);
        max.saturating_sub(used)
    });
    system.into_iter().chain(cgroup).min()
}

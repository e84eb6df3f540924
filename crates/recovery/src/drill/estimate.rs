//! Estimates the disk space, memory and time of a drill before any download, and checks that the
//! host has enough.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use etcdr_restore_engine::plan::SLACK_PER_MEMBER;
use etcdr_restore_engine::restore::free_space;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::units::format_bytes;

use super::abort::ScenarioAbort;
use super::defects::Defect;
use super::names;
use super::request::Limits;

/// The memory that an etcd member uses with an empty database.
const IDLE_MEMBER_MEMORY_BYTES: u64 = 64 << 20;
/// The assumed rate of downloading, writing and reading back data on a slow disk.
const SLOW_DISK_BYTES_PER_SECOND: u64 = 50 << 20;
/// The time for startup and checks, regardless of the database size.
const STARTUP_AND_CHECKS_DURATION: Duration = Duration::from_secs(5);
/// The disk space reserved for each live member on the same disk, in addition to its database size.
const LIVE_MEMBER_HEADROOM_BYTES: u64 = 1 << 30;

/// The estimated resource use of a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResourceEstimate {
    /// The database size in bytes.
    db_size: u64,
    /// The disk space that the sandbox needs.
    disk_bytes: u64,
    /// The memory of all members that the kernel cannot reclaim, in bytes.
    memory_bytes: u64,
    duration: Duration,
}

impl ResourceEstimate {
    /// Estimates the resources for restoring a snapshot into `members` members.
    pub(super) fn from_manifest(manifest: &Manifest, members: u32) -> Self {
        let used_bytes = manifest.db_size_in_use.unwrap_or(manifest.db_size);
        Self::from_db_size(manifest.db_size, used_bytes, members)
    }

    /// Estimates the resources for a database of `db_size` bytes, of which `used_bytes` are in use.
    pub(super) fn from_db_size(db_size: u64, used_bytes: u64, members: u32) -> Self {
        let used_bytes = used_bytes.min(db_size);
        let members = u64::from(members);

        // Two extra copies are needed: one for defragmentation, and one for the new snapshot.
        let database_bytes = db_size.saturating_mul(members.saturating_add(2));
        let seconds =
            db_size.saturating_mul(members.saturating_add(1)) / SLOW_DISK_BYTES_PER_SECOND;
        Self {
            db_size,
            disk_bytes: database_bytes.saturating_add(SLACK_PER_MEMBER.saturating_mul(members)),
            // A member needs memory for its key index and for the data that it reads at startup.
            memory_bytes: IDLE_MEMBER_MEMORY_BYTES
                .saturating_add(used_bytes / 2)
                .saturating_mul(members),
            duration: STARTUP_AND_CHECKS_DURATION.saturating_add(Duration::from_secs(seconds)),
        }
    }

    /// Aborts if the estimate exceeds `limits` or the resources of the host.
    pub(super) fn check_within_limits(
        &self,
        limits: &Limits,
        host: &HostResources,
    ) -> Result<(), ScenarioAbort> {
        let abort = |name, expected: String, found: String, advice: &'static str| {
            Err(ScenarioAbort::inconclusive(name, expected, found, advice))
        };

        if let Some(max) = limits.db_size.filter(|max| self.db_size > *max) {
            let expected = format!("a database of at most {}", format_bytes(max));
            let found = format!("a database of {}", format_bytes(self.db_size));
            return abort(names::SIZE, expected, found, "Increase --max-size.");
        }

        let available = host.free_disk_bytes.saturating_sub(host.reserved_disk_bytes);
        if self.disk_bytes > available {
            let reserved_text = match host.reserved_disk_bytes {
                0 => String::new(),
                bytes => format!(
                    ", of which {} is reserved for the live etcd on that disk",
                    format_bytes(bytes)
                ),
            };
            let found = format!("{} free{reserved_text}", format_bytes(host.free_disk_bytes));
            let advice = "Use --sandbox DIR to choose a directory on another disk, or \
                        run the drill with one member.";
            return abort(
                names::SPACE,
                format!("{} of disk space for the sandbox", format_bytes(self.disk_bytes)),
                found,
                advice,
            );
        }

        let expected = format!("{} of memory", format_bytes(self.memory_bytes));
        if let Some(max) = limits.memory.filter(|max| self.memory_bytes > *max) {
            let found = format!("a limit of {}", format_bytes(max));
            return abort(names::MEMORY, expected, found, "Increase --max-memory.");
        }
        if let Some(free) = host.free_memory_bytes.filter(|free| self.memory_bytes > *free) {
            let advice =
                "Run the drill on a host with more memory, or run it with only one member.";
            return abort(names::MEMORY, expected, format!("{} free", format_bytes(free)), advice);
        }

        if self.duration > limits.time {
            let expected = format!("completion within {} s", limits.time.as_secs());
            let found = format!("an estimated duration of {} s", self.duration.as_secs());
            return abort(names::TIME, expected, found, "Increase --max-time.");
        }
        Ok(())
    }

    /// Describes the estimate in one sentence for the log.
    pub(super) fn describe(&self) -> String {
        format!(
            "the drill needs up to {} of disk space, {} of memory and {} s",
            format_bytes(self.disk_bytes),
            format_bytes(self.memory_bytes),
            self.duration.as_secs()
        )
    }
}

/// The disk space and memory that are available on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HostResources {
    /// The free space on the sandbox's file system.
    pub(super) free_disk_bytes: u64,
    /// The part of the free space that is reserved for live etcd members.
    pub(super) reserved_disk_bytes: u64,
    /// The available memory in bytes, or `None` if it is unknown.
    pub(super) free_memory_bytes: Option<u64>,
}

impl HostResources {
    /// Measures the available resources. A value that cannot be read does not prevent the drill.
    pub(super) fn measure(sandbox: &Path) -> Self {
        Self {
            free_disk_bytes: free_space(sandbox).unwrap_or(u64::MAX),
            reserved_disk_bytes: bytes_reserved_for_live_members(sandbox),
            free_memory_bytes: etcdr_restore_engine::memory::available_bytes(),
        }
    }
}

/// Reduces the limits or the host's resources if `defect` calls for it.
pub(super) fn inject_resource_defect(
    defect: Option<Defect>,
    limits: Limits,
    host: HostResources,
) -> (Limits, HostResources) {
    match defect {
        Some(Defect::TooLarge) => (Limits { db_size: Some(1), ..limits }, host),
        Some(Defect::NoSpace) => (limits, HostResources { free_disk_bytes: 0, ..host }),
        Some(Defect::NoMemory) => (limits, HostResources { free_memory_bytes: Some(0), ..host }),
        _ => (limits, host),
    }
}

/// Returns the disk space to reserve for live etcd members on the same file system as `sandbox`.
fn bytes_reserved_for_live_members(sandbox: &Path) -> u64 {
    let Ok(sandbox_metadata) = fs::metadata(sandbox) else { return 0 };
    etcdr_node::databases_in_use()
        .iter()
        .filter(|path| !path.components().any(is_sandbox_name))
        .filter_map(|path| fs::metadata(path).ok())
        .filter(|db| db.dev() == sandbox_metadata.dev())
        .map(|db| db.len().saturating_add(LIVE_MEMBER_HEADROOM_BYTES))
        .fold(0, u64::saturating_add)
}

/// Returns `true` if a path component names a sandbox. Members of other drills do not count as live
/// members.
fn is_sandbox_name(component: std::path::Component<'_>) -> bool {
    component.as_os_str().to_string_lossy().starts_with(super::sandbox::SANDBOX_NAME_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_names_the_insufficient_resource() {
        let gib = |count: u64| count << 30;
        let estimate = ResourceEstimate {
            db_size: gib(2),
            disk_bytes: gib(10),
            memory_bytes: gib(4),
            duration: Duration::from_secs(90),
        };
        let limits = Limits::default();
        let host = HostResources {
            free_disk_bytes: gib(20),
            reserved_disk_bytes: 0,
            free_memory_bytes: Some(gib(8)),
        };
        assert_eq!(estimate.check_within_limits(&limits, &host), Ok(()));

        let cases = [
            (Limits { db_size: Some(gib(1)), ..limits }, host, names::SIZE),
            (Limits { memory: Some(gib(1)), ..limits }, host, names::MEMORY),
            (Limits { time: Duration::from_secs(60), ..limits }, host, names::TIME),
            (limits, HostResources { free_disk_bytes: gib(9), ..host }, names::SPACE),
            (limits, HostResources { reserved_disk_bytes: gib(11), ..host }, names::SPACE),
            (limits, HostResources { free_memory_bytes: Some(gib(3)), ..host }, names::MEMORY),
        ];
        for (limits, host, name) in cases {
            let abort = estimate.check_within_limits(&limits, &host).unwrap_err();
            assert_eq!(abort.check_name, name, "{abort:?}");
        }
    }
}

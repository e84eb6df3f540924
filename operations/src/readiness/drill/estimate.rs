//! What a drill will take, from the manifest alone, and whether the machine has it. It is known
//! before anything is fetched.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use etcdr_restore_engine::plan::SLACK_PER_MEMBER;
use etcdr_restore_engine::restore::free_space;
use etcdr_schemas::manifest::Manifest;

use super::abort::Abort;
use super::defects::Defect;
use super::names;
use super::request::Limits;
use crate::support::byte_size::ByteSize;

/// Memory of an etcd that holds nothing.
const IDLE_MEMBER: u64 = 64 << 20;
/// Bytes that are fetched, written and read back in a second, on a slow disk.
const SLOWLY: u64 = 50 << 20;
/// What boots and checks take whatever the size is.
const AT_LEAST: Duration = Duration::from_secs(5);
/// What a live member on the same disk must keep beside its own size.
const ROOM_TO_LIVE: u64 = 1 << 30;

/// What a drill will take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Needs {
    /// Bytes of the database.
    db_size: u64,
    /// Bytes on disk.
    disk: u64,
    /// Bytes of memory that cannot be given back.
    memory: u64,
    time: Duration,
}

impl Needs {
    /// Those of a cluster of so many members.
    pub(super) fn of(manifest: &Manifest, members: u32) -> Self {
        let used = manifest.db_size_in_use.unwrap_or(manifest.db_size);
        Self::of_size(manifest.db_size, used, members)
    }

    /// The same by the bytes of a database, and those of them that are in use.
    pub(super) fn of_size(db_size: u64, used: u64, members: u32) -> Self {
        let (used, members) = (used.min(db_size), u64::from(members));
        // Besides the members: a copy while one is defragmented, and the snapshot of the new
        // cluster.
        let databases = db_size.saturating_mul(members.saturating_add(2));
        let seconds = db_size.saturating_mul(members.saturating_add(1)) / SLOWLY;
        Self {
            db_size,
            disk: databases.saturating_add(SLACK_PER_MEMBER.saturating_mul(members)),
            // The index of the keys, and what a member reads at its start.
            memory: IDLE_MEMBER.saturating_add(used / 2).saturating_mul(members),
            time: AT_LEAST.saturating_add(Duration::from_secs(seconds)),
        }
    }

    /// Compares them with what was allowed and with what is there.
    pub(super) fn check(&self, limits: &Limits, machine: &Machine) -> Result<(), Abort> {
        let abort = |name, expected: String, found: String, next: &'static str| {
            Err(Abort::surroundings(name, expected, found, next))
        };
        if let Some(most) = limits.db_size.filter(|most| self.db_size > *most) {
            let expected = format!("a database of at most {}", ByteSize(most));
            let found = format!("a database of {}", ByteSize(self.db_size));
            return abort(names::SIZE, expected, found, "Increase --max-size.");
        }
        let room = machine.disk.saturating_sub(machine.reserved);
        if self.disk > room {
            let reserved = match machine.reserved {
                0 => String::new(),
                bytes => format!(
                    ", of which {} is reserved for the live etcd on that disk",
                    ByteSize(bytes)
                ),
            };
            let found = format!("{} free{reserved}", ByteSize(machine.disk));
            let next = "Use --sandbox DIR to choose a directory on another disk, or run the drill \
                        with one member.";
            return abort(
                names::SPACE,
                format!("{} of disk space for the sandbox", ByteSize(self.disk)),
                found,
                next,
            );
        }
        let expected = format!("{} of memory", ByteSize(self.memory));
        if let Some(most) = limits.memory.filter(|most| self.memory > *most) {
            let found = format!("a limit of {}", ByteSize(most));
            return abort(names::MEMORY, expected, found, "Increase --max-memory.");
        }
        if let Some(free) = machine.memory.filter(|free| self.memory > *free) {
            let next = "Run the drill on a host with more memory, or run it with only one member.";
            return abort(names::MEMORY, expected, format!("{} free", ByteSize(free)), next);
        }
        if self.time > limits.time {
            let expected = format!("completion within {} s", limits.time.as_secs());
            let found = format!("an estimated duration of {} s", self.time.as_secs());
            return abort(names::TIME, expected, found, "Increase --max-time.");
        }
        Ok(())
    }

    /// For people, before the drill begins.
    pub(super) fn sentence(&self) -> String {
        format!(
            "the drill needs up to {} of disk space, {} of memory and {} s",
            ByteSize(self.disk),
            ByteSize(self.memory),
            self.time.as_secs()
        )
    }
}

/// What the machine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Machine {
    /// Bytes that are free where the sandbox is.
    pub(super) disk: u64,
    /// Bytes of them that live members must keep.
    pub(super) reserved: u64,
    /// Bytes of memory; `None` where nobody says.
    pub(super) memory: Option<u64>,
}

impl Machine {
    /// Looks at the machine. Nothing that cannot be seen keeps a drill from being made.
    pub(super) fn look(sandbox: &Path) -> Self {
        Self {
            disk: free_space(sandbox).unwrap_or(u64::MAX),
            reserved: of_live_members(sandbox),
            memory: free_memory(),
        }
    }
}

/// Limits and machine, made too small by a defect.
pub(super) fn with_defect(
    defect: Option<Defect>,
    limits: Limits,
    machine: Machine,
) -> (Limits, Machine) {
    match defect {
        Some(Defect::TooLarge) => (Limits { db_size: Some(1), ..limits }, machine),
        Some(Defect::NoSpace) => (limits, Machine { disk: 0, ..machine }),
        Some(Defect::NoMemory) => (limits, Machine { memory: Some(0), ..machine }),
        _ => (limits, machine),
    }
}

fn of_live_members(sandbox: &Path) -> u64 {
    let Ok(place) = fs::metadata(sandbox) else { return 0 };
    let databases = etcdr_node::databases_in_use();
    let here = databases.iter().filter(|path| !path.components().any(is_of_a_drill));
    let here = here.filter_map(|path| fs::metadata(path).ok()).filter(|db| db.dev() == place.dev());
    here.map(|db| db.len().saturating_add(ROOM_TO_LIVE)).fold(0, u64::saturating_add)
}

/// Members of other drills are not alive.
fn is_of_a_drill(part: std::path::Component<'_>) -> bool {
    part.as_os_str().to_string_lossy().starts_with(super::sandbox::PREFIX)
}

/// What the system can give, and what the group of this process may still take.
fn free_memory() -> Option<u64> {
    let system = fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    });
    let of_group = |name: &str| {
        let text = fs::read_to_string(Path::new("/sys/fs/cgroup").join(name)).ok()?;
        text.trim().parse::<u64>().ok()
    };
    // Without a limit it says `max`. Pages of files are given back when memory is wanted.
    let group = of_group("memory.max").map(|most| {
        let files = fs::read_to_string("/sys/fs/cgroup/memory.stat").unwrap_or_default();
        let files = files.lines().find_map(|line| line.strip_prefix("file "));
        let files = files.and_then(|text| text.parse().ok()).unwrap_or(0);
        let taken = of_group("memory.current").unwrap_or(0).saturating_sub(files);
        most.saturating_sub(taken)
    });
    system.into_iter().chain(group).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_short_is_said_before_anything_is_fetched() {
        let gib = |count: u64| count << 30;
        let needs =
            Needs { db_size: gib(2), disk: gib(10), memory: gib(4), time: Duration::from_secs(90) };
        let (limits, machine) =
            (Limits::default(), Machine { disk: gib(20), reserved: 0, memory: Some(gib(8)) });
        assert_eq!(needs.check(&limits, &machine), Ok(()));
        let short = [
            (Limits { db_size: Some(gib(1)), ..limits }, machine, names::SIZE),
            (Limits { memory: Some(gib(1)), ..limits }, machine, names::MEMORY),
            (Limits { time: Duration::from_secs(60), ..limits }, machine, names::TIME),
            (limits, Machine { disk: gib(9), ..machine }, names::SPACE),
            (limits, Machine { reserved: gib(11), ..machine }, names::SPACE),
            (limits, Machine { memory: Some(gib(3)), ..machine }, names::MEMORY),
        ];
        for (limits, machine, name) in short {
            let abort = needs.check(&limits, &machine).unwrap_err();
            assert_eq!(abort.check, name, "{abort:?}");
        }
    }

    #[test]
    fn bytes_are_read_at_a_glance() {
        for (bytes, text) in [(0, "0 bytes"), (1536, "1.5 KiB"), (200 << 30, "200 GiB")] {
            assert_eq!(ByteSize(bytes).to_string(), text);
        }
    }
}

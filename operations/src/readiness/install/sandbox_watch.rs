//! Restarts the agent when a path that its sandbox has bound leads elsewhere on the host.
//!
//! systemd binds each path once, so the agent would keep an unmounted share or a replaced file, and
//! miss a path that appears later. Only a process outside the sandbox can notice that. Its unit
//! starts before the agent and restarts with it, so its first view is the one that the agent gets.

use std::convert::Infallible;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use etcdr_schemas::file_watch::{self, Access};
use tokio::time::sleep;

use super::changes::PlannedFile;
use super::paths::{HEADER, STATE_DIR};
use super::rehearsal::read_agent_unit;
use super::units::{AGENT_UNIT, unit_file};
use crate::systemd::split_words;
use crate::systemd::{missing_mount, run_program};

/// With the prefix `etcdr-`, the unit would get the drop-in that binds the repository.
pub(super) const WATCH_UNIT: &str = "watch-etcdr-agent.service";
pub(super) const WATCH_DROP_IN: &str = "etcdr-agent.service.d/watch.conf";
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const BIND_DIRECTIVES: [&str; 5] =
    ["BindPaths", "BindReadOnlyPaths", "ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths"];
/// Package upgrades replace these files, which needs no restart.
const IGNORED_PATHS: [&str; 2] = ["/etc/ld.so.cache", "/run/systemd/notify"];

/// The file that a path leads to. A bind mount keeps its numbers from being reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    File { device: u64, inode: u64 },
    Absent,
    Unreadable,
}

impl Target {
    fn read(path: &Path, mount_table: &str) -> Self {
        // Calls that hang on an earlier mount must not delay those on the current one.
        let place = format!("{} on {}", path.display(), mount_ids(mount_table, path).join(","));
        let path = path.to_owned();
        match file_watch::access(Access::Read, place.as_ref(), move |_| path.metadata()) {
            Ok(file) => Self::File { device: file.dev(), inode: file.ino() },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::Absent,
            Err(_) => Self::Unreadable,
        }
    }

    /// An outage is no change: a running agent spools through it, whereas a new one cannot start.
    fn replaces(self, earlier: Self) -> bool {
        self != earlier && self != Self::Unreadable
    }
}

/// Runs `watch-etcdr-agent.service`, and calls `on_ready` once the agent may start.
///
/// Call [`file_watch::enable`] first, so that a hung mount does not stop it.
pub async fn watch_sandbox(on_ready: &dyn Fn()) -> Infallible {
    let mut paths = bound_paths(&read_agent_unit(&[]));
    paths.push(STATE_DIR.into());
    wait_for_mounts(&paths).await;
    let first = read_targets(&paths);
    on_ready();

    loop {
        sleep(POLL_INTERVAL).await;
        let mut views = read_targets(&paths).into_iter().zip(&first).zip(&paths);
        let Some((_, path)) = views.find(|((now, first), _)| now.replaces(**first)) else {
            continue;
        };
        tracing::warn!("restarting the agent, because {} has changed", path.display());
        // This process ends with the agent.
        if let Err(reason) = run_program("systemctl", &["try-restart", AGENT_UNIT]).await {
            tracing::warn!("{reason}");
        }
    }
}

pub(super) fn plan_files(program: &str) -> [PlannedFile; 2] {
    let unit = format!(
        "# {HEADER}. Add no directive that creates a mount namespace.\n\
         [Unit]\nDescription=etcdr watch on the paths in the agent's sandbox\n\
         Before={AGENT_UNIT}\nPartOf={AGENT_UNIT}\nStopWhenUnneeded=yes\nStartLimitIntervalSec=0\n\
         [Service]\nType=notify\nExecStart={program} agent watch-sandbox\n\
         TimeoutStartSec=infinity\nRestart=always\nRestartSec=5s\n\
         CapabilityBoundingSet=CAP_DAC_READ_SEARCH\nNoNewPrivileges=yes\n\
         RestrictAddressFamilies=AF_UNIX\n\
         # The agent's restart waits for this stop, and a call on a hung mount may never return.\n\
         KillSignal=SIGKILL\nSuccessExitStatus=SIGKILL\nTimeoutStopSec=2s\n"
    );
    [unit_file(WATCH_UNIT, unit), unit_file(WATCH_DROP_IN, format!("[Unit]\nWants={WATCH_UNIT}\n"))]
}

/// Waits while a repository lies beneath an unmounted mount point, as it does after a move to a
/// share. The agent cannot tell it from the share's.
async fn wait_for_mounts(paths: &[PathBuf]) {
    let find_missing = |path: &PathBuf| {
        let found = file_watch::access(Access::Read, path, |path| {
            let is_repository = path.join(etcdr_repository::layout::REPOSITORY).exists();
            Ok(is_repository.then(|| missing_mount([path].into_iter())).flatten())
        });
        found.ok().flatten()
    };
    let mut reported = None;
    while let Some(point) = paths.iter().find_map(find_missing) {
        if reported.as_ref() != Some(&point) {
            tracing::warn!("the agent starts once {} is mounted", point.display());
        }
        reported = Some(point);
        sleep(POLL_INTERVAL).await;
    }
}

fn read_targets(paths: &[PathBuf]) -> Vec<Target> {
    let mount_table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    paths.iter().map(|path| Target::read(path, &mount_table)).collect()
}

/// Returns the IDs of the mounts at and above `path`. See `proc_pid_mountinfo(5)`.
fn mount_ids<'a>(mount_table: &'a str, path: &Path) -> Vec<&'a str> {
    let mounts = mount_table.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        fields.next().zip(fields.nth(3))
    });
    let above = mounts.filter(|(_, point)| path.starts_with(point.replace("\\040", " ")));
    above.map(|(id, _)| id).collect()
}

/// Returns the host's paths that the text of a unit binds or hides.
fn bound_paths(unit: &str) -> Vec<PathBuf> {
    let unit = unit.replace("\\\n", " ");
    let assignments = unit.lines().filter_map(|line| line.split_once('='));
    let mut words = Vec::new();
    for (_, value) in assignments.filter(|(key, _)| BIND_DIRECTIVES.contains(&key.trim())) {
        // systemd also ignores a line whose quotes do not match.
        words.extend(split_words(value).unwrap_or_default());
    }

    let sources = words.iter().filter_map(|it| it.trim_start_matches(['-', '+']).split(':').next());
    let sources = sources.filter(|path| path.starts_with('/') && !IGNORED_PATHS.contains(path));
    sources.map(|path| path.replace("%%", "%").into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_come_from_every_directive_that_mounts() {
        let unit = "ExecStart=/x\n#BindPaths=/x\nReadWritePaths=\"-/a b/100%%\"\n\
                    BindReadOnlyPaths = /c -/etc/ld.so.cache \\\n /d:/x\nInaccessiblePaths=-/e\n";
        assert_eq!(bound_paths(unit), ["/a b/100%", "/c", "/d", "/e"].map(PathBuf::from));

        let mounts = "1 0 8:1 / / rw\n2 1 0:9 / /a\\040b rw\n3 1 0:7 / /a rw\n";
        assert_eq!(mount_ids(mounts, "/a b/c".as_ref()), ["1", "2"]);
    }

    #[test]
    fn another_file_restarts_the_agent_but_an_outage_does_not() {
        let [old, new] = [1, 2].map(|device| Target::File { device, inode: 2 });
        for (earlier, now, expected) in [
            (old, old, false),
            (old, new, true),
            (old, Target::Absent, true),
            (Target::Absent, new, true),
            (Target::Absent, Target::Absent, false),
            (old, Target::Unreadable, false),
            (Target::Unreadable, new, true),
        ] {
            assert_eq!(now.replaces(earlier), expected, "{earlier:?} to {now:?}");
        }
    }
}

//! Restarts the agent when a path that its sandbox has bound leads elsewhere on the host.
//!
//! systemd binds each path once, so the agent would keep an unmounted share or a replaced file, and
//! miss a path that appears later. Only a process outside the sandbox can notice that. Its unit
//! starts before the agent and restarts with it, so its first view is the one that the agent gets.

use std::time::Duration;

use etcdr_platform::program::run_program;
use etcdr_platform::systemd::units::split_words;
use etcdr_repository::layout::REPOSITORY;
use tokio::time::{Instant, sleep};

use self::mounts::{MissingMount, MountTable};
use self::target::{Binding, BoundPath, Target};
use super::changes::PlannedFile;
use super::paths::{HEADER, STATE_DIR};
use super::rehearsal::read_agent_unit;
use super::units::{AGENT_UNIT, unit_file};

mod hiding;
mod mounts;
mod target;

/// With the prefix `etcdr-`, the unit would get the drop-in that binds the repository.
pub(super) const WATCH_UNIT: &str = "watch-etcdr-agent.service";
pub(super) const WATCH_DROP_IN: &str = "etcdr-agent.service.d/watch.conf";
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time for which a change must last, because some programs delete a file and write it again.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// The time between two attempts to mount an automount, far from systemd's start limit.
const AUTOMOUNT_INTERVAL: Duration = Duration::from_secs(30);
/// Package upgrades replace these files, which needs no restart.
const IGNORED_PATHS: [&str; 2] = ["/etc/ld.so.cache", "/run/systemd/notify"];

/// The bound paths with the files that the agent sees there.
type View = Vec<(BoundPath, Target)>;

/// Runs `watch-etcdr-agent.service`, and calls `on_ready` once the agent may start.
///
/// Call [`etcdr_schemas::file_watch::enable`] first, so that a hung mount does not stop it.
pub async fn watch_sandbox(on_ready: &dyn Fn()) -> ! {
    let mut paths = bound_paths(&read_agent_unit(&[]));
    paths.push(BoundPath { path: STATE_DIR.into(), binding: Binding::Writable });
    if let Ok(mounts) = MountTable::read() {
        trigger_automounts(&read_view(&paths, &mounts), &mounts);
    }
    let mut view = loop {
        match prepare_sandbox(&paths).await {
            Ok(view) => break view,
            Err(reason) => tracing::warn!("{reason}"),
        }
        sleep(POLL_INTERVAL).await;
    };
    on_ready();

    let mut triggered_at = Instant::now();
    let mut has_changed = false;
    loop {
        sleep(if has_changed { SETTLE_DELAY } else { POLL_INTERVAL }).await;
        let Ok(mounts) = MountTable::read() else { continue };
        let changed = find_change(&mut view, &mounts);
        if let Some(bound) = changed.filter(|_| has_changed) {
            restart_agent(bound).await;
        }
        has_changed = changed.is_some() && !has_changed;

        if triggered_at.elapsed() >= AUTOMOUNT_INTERVAL {
            trigger_automounts(&view, &mounts);
            triggered_at = Instant::now();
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

/// Returns the view with which the agent starts.
async fn prepare_sandbox(paths: &[BoundPath]) -> Result<View, String> {
    let mounts = MountTable::read().map_err(|it| format!("cannot read the mount table: {it}"))?;
    let view = read_view(paths, &mounts);
    hiding::hide_unusable_shares(&view, &mounts).await?;
    Ok(view)
}

fn read_view(paths: &[BoundPath], mounts: &MountTable) -> View {
    paths.iter().map(|bound| (bound.clone(), Target::read(bound, mounts))).collect()
}

fn find_change<'a>(view: &'a mut View, mounts: &MountTable) -> Option<&'a BoundPath> {
    view.iter_mut().find_map(|(bound, seen)| {
        let is_current = seen.follow(Target::read(bound, mounts));
        (!is_current).then_some(&*bound)
    })
}

/// Accesses each missing automount once. The agent cannot, because they are hidden from it.
fn trigger_automounts(view: &View, mounts: &MountTable) {
    let mut triggered = Vec::new();
    for (bound, target) in view {
        if let Target::Unmounted(MissingMount { point, is_automount: true }) = target
            && !triggered.contains(&point)
        {
            // Only a path beneath the mount point triggers it. The mount table shows the result.
            let _ = mounts.access(&bound.path.join(REPOSITORY), std::path::Path::try_exists);
            triggered.push(point);
        }
    }
}

async fn restart_agent(changed: &BoundPath) {
    tracing::warn!("restarting the agent, because {} has changed", changed.path.display());
    // This process ends with the agent.
    if let Err(reason) = run_program("systemctl", &["try-restart", AGENT_UNIT]).await {
        tracing::warn!("{reason}");
    }
}

/// Returns the host's paths that the text of a unit binds or hides.
fn bound_paths(unit: &str) -> Vec<BoundPath> {
    let mut paths = Vec::new();
    for (key, value) in unit.replace("\\\n", " ").lines().filter_map(|line| line.split_once('=')) {
        let binding = match key.trim() {
            "BindReadOnlyPaths" => Binding::ReadOnly,
            "BindPaths" | "ReadWritePaths" => Binding::Writable,
            "ReadOnlyPaths" | "InaccessiblePaths" => Binding::Restricted,
            _ => continue,
        };
        // systemd also ignores a line whose quotes do not match.
        for word in split_words(value).unwrap_or_default() {
            let source = word.trim_start_matches(['-', '+']).split(':').next().unwrap_or_default();
            let bound = BoundPath { path: source.replace("%%", "%").into(), binding };
            if source.starts_with('/')
                && !IGNORED_PATHS.contains(&source)
                && !paths.contains(&bound)
            {
                paths.push(bound);
            }
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::Binding::{ReadOnly, Restricted, Writable};
    use super::*;

    #[test]
    fn paths_come_from_every_directive_that_mounts() {
        let unit = "ExecStart=/x\n#BindPaths=/x\nReadWritePaths=\"-/a b/100%%\"\n\
                    BindReadOnlyPaths = /c -/etc/ld.so.cache \\\n /d:/x /c\n\
                    InaccessiblePaths=-/e\n";
        let expected =
            [("/a b/100%", Writable), ("/c", ReadOnly), ("/d", ReadOnly), ("/e", Restricted)];
        let expected = expected.map(|(path, binding)| BoundPath { path: path.into(), binding });
        assert_eq!(bound_paths(unit), expected);
    }
}

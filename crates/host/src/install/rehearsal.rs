//! Runs `config check` in a copy of the agent's unit, on copies of the planned files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_platform::program::run_program;
use etcdr_platform::systemd::units::{LOCAL_UNITS_DIR, RUNTIME_UNITS_DIR};
use etcdr_schemas::report::{Checked, ConfigCheckReport};
use etcdr_setup::support::text_file::read_text;

use super::changes::{FileKind, Owner, PlannedFile, replace_path};
use super::paths::HIDING_DROP_IN_PATH;
use super::units::{AGENT_UNIT, PACKAGED_UNITS_DIR};

/// Turns the agent's unit into one that runs once, and leaves a running agent's socket alone.
const OVERRIDES: &str = "[Service]\nType=oneshot\nRestart=no\nWatchdogSec=0\nTimeoutStartSec=150\n\
    SuccessExitStatus=3\nRuntimeDirectory=\nExecStartPre=\nExecStartPost=\nExecStop=\n\
    ExecStopPost=\nExecStart=\n";
const MAX_SHOWN_LINES: usize = 4;

/// Files that are removed when the check ends or is interrupted.
struct StagedFiles(Vec<PlannedFile>);

impl Drop for StagedFiles {
    fn drop(&mut self) {
        for file in &self.0 {
            let _ = fs::remove_file(&file.path);
        }
    }
}

/// Checks that the agent would work with `files`, and replaces none of the installed ones.
pub(super) async fn check(
    files: &[PlannedFile],
    program: &str,
    owner: Owner,
    random: u128,
) -> Result<(), String> {
    // With a new name, the journal has only this run.
    let name = format!("check-etcdr-agent-{:08x}.service", random >> 96);
    let command =
        format!("ExecStart={program} config check --config {CONFIG_PATH} --output json\n");
    let text = [&read_agent_unit(files), OVERRIDES, &command].join("\n");
    let unit = PlannedFile::new(Path::new(RUNTIME_UNITS_DIR).join(&name), FileKind::Text, text);

    let staged = StagedFiles(stage(files, unit));
    for file in &staged.0 {
        file.write(owner).map_err(|it| format!("cannot write {}: {it}", file.path.display()))?;
    }
    run_program("systemctl", &["daemon-reload"]).await?;
    let Err(reason) = run_program("systemctl", &["start", &name]).await else { return Ok(()) };

    let _ = run_program("journalctl", &["--sync"]).await;
    let log = run_program("journalctl", &["--unit", &name, "--output=cat", "--no-pager"]).await;
    let _ = run_program("systemctl", &["reset-failed", &name]).await;
    Err(log.ok().map(|log| find_cause(&log)).filter(|it| !it.is_empty()).unwrap_or(reason))
}

/// Returns the agent's unit followed by its permanent drop-ins, as they will be with `files`.
pub(super) fn read_agent_unit(files: &[PlannedFile]) -> String {
    let read = |path: &Path| match files.iter().find(|file| file.path == path) {
        Some(file) => Some(String::from_utf8_lossy(&file.content).into_owned()),
        None => read_text(path).ok(),
    };
    let roots = [PACKAGED_UNITS_DIR, RUNTIME_UNITS_DIR, LOCAL_UNITS_DIR].map(Path::new);
    let mut drop_ins = BTreeMap::new();
    for root in roots {
        for directory in ["etcdr-.service", AGENT_UNIT].map(|it| root.join(format!("{it}.d"))) {
            let existing = fs::read_dir(&directory).into_iter().flatten().flatten();
            let paths = existing.map(|it| it.path()).chain(files.iter().map(|it| it.path.clone()));
            let is_drop_in = |it: &PathBuf| {
                it.starts_with(&directory)
                    && it.extension() == Some("conf".as_ref())
                    && it != Path::new(HIDING_DROP_IN_PATH)
            };
            drop_ins.extend(
                paths
                    .filter(is_drop_in)
                    .filter_map(|it| Some((it.file_name()?.to_owned(), read(&it)?))),
            );
        }
    }
    let unit = roots.iter().rev().find_map(|root| read(&root.join(AGENT_UNIT)));
    unit.into_iter().chain(drop_ins.into_values()).collect::<Vec<_>>().join("\n")
}

/// Returns `unit` and the files that it uses, as `NAME.new` and with references to these copies.
fn stage(files: &[PlannedFile], unit: PlannedFile) -> Vec<PlannedFile> {
    let used = files.iter().filter(|file| !file.path.starts_with(LOCAL_UNITS_DIR));
    let renamed = |file: &PlannedFile| file.path.with_added_extension("new");
    let copies = used.clone().map(|file| PlannedFile { path: renamed(file), ..file.clone() });

    let mut staged: Vec<_> = copies.chain([unit]).collect();
    for copy in &mut staged {
        let Ok(text) = str::from_utf8(&copy.content) else { continue };
        let text = used.clone().fold(text.to_owned(), |text, file| {
            replace_path(&text, &file.path.to_string_lossy(), &renamed(file).to_string_lossy())
        });
        copy.content = text.into();
    }
    staged
}

/// Returns the failed checks in the unit's log, or its first lines if the program did not run.
fn find_cause(log: &str) -> String {
    // systemd's own lines can fall between those of the report.
    let json: String = log.lines().filter(|line| line.starts_with(['{', ' ', '}'])).collect();
    let Ok(report) = serde_json::from_str::<ConfigCheckReport>(&json) else {
        return log.lines().take(MAX_SHOWN_LINES).collect::<Vec<_>>().join(" ");
    };
    let failed = report.checks.into_iter().filter(|check| check.result == Checked::Failed);
    let problems = report.problems.iter().map(ToString::to_string);
    problems.chain(failed.map(|check| check.detail)).collect::<Vec<_>>().join("; ")
}

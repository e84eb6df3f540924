//! Tries the planned files, installs them, starts the units, and reverts an update that fails.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use etcdr_platform::agent_config::{CONFIG_PATH, RESTORED_CONFIG_PATH};
use etcdr_platform::observed::record::RECORD_PATH;
use etcdr_platform::program::run_program;
use etcdr_schemas::SnapshotId;
use etcdr_setup::settings::Settings;

use super::changes::{Changes, FileKind, Owner, PlannedFile, remove_if_present};
use super::error::{RETRY_ADVICE, failure, failure_with};
use super::observed::RecordPlan;
use super::paths::{PUBLIC_KEY_PATH, REPOSITORY_DROP_IN};
use super::probe::HostFacts;
use super::storage::ENVIRONMENT_PATH;
use super::units::AGENT_UNIT;
use super::{Context, Request, confirm, rehearsal};
use crate::Error;

/// An installation whose checks have passed.
pub(super) struct Installation<'a> {
    pub(super) request: &'a Request,
    pub(super) context: &'a Context<'a>,
    pub(super) host: &'a HostFacts,
    pub(super) settings: &'a Settings,
    pub(super) planned: Vec<PlannedFile>,
    pub(super) changes: Changes,
    pub(super) enables_prune: bool,
}

impl Installation<'_> {
    /// Returns the snapshot that shows that the agent works.
    pub(super) async fn run(&self, owner: Owner) -> Result<SnapshotId, Error> {
        let restarts = self.needs_restart().await;
        if restarts || !self.changes.files.is_empty() {
            self.rehearse(owner).await?;
        }

        let is_update = self.request.is_update && self.host.current().is_some();
        match Box::pin(self.install(owner, restarts)).await {
            Err(reason) if is_update && !self.changes.files.is_empty() => {
                Err(self.revert(reason).await)
            }
            result => result.map_err(failure),
        }
    }

    async fn rehearse(&self, owner: Owner) -> Result<(), Error> {
        // An unchanged secret or configuration can name a changed file.
        let is_staged = |file: &&PlannedFile| {
            matches!(file.kind, FileKind::Text | FileKind::Secret) || self.changes.has(&file.path)
        };
        let files: Vec<_> = self.planned.iter().filter(is_staged).cloned().collect();
        let checked = rehearsal::check(&files, self.host.program.path, owner, self.context.random);
        checked.await.map_err(|cause| {
            failure_with(
                format!("the checks fail inside the service's sandbox: {cause}"),
                "No file was replaced, and no service was started or stopped.",
                "Fix the cause, and run the same command again. If the sandbox itself cannot \
                 start, as can happen under SELinux, add --sandbox weak.",
            )
        })
    }

    /// Returns `true` if the agent must restart to show that it works with the planned files.
    async fn needs_restart(&self) -> bool {
        let is_read_once = |path: &&Path| {
            path.to_string_lossy().contains(AGENT_UNIT)
                || path.ends_with(REPOSITORY_DROP_IN)
                || *path == Path::new(ENVIRONMENT_PATH)
        };
        // A package upgrade or an interrupted update leaves files that are newer than the agent.
        let status = self.context.agent.status().await.ok().filter(|_| self.request.is_update);
        let is_newer = |path: &Path| {
            let file = fs::metadata(path).ok().zip(status.as_ref());
            file.is_some_and(|(file, status)| file.ctime() > status.started_at.timestamp())
        };
        let paths = self.planned.iter().map(|file| file.path.as_path()).filter(is_read_once);
        // Another agent may use a new key before this one would reload the public keys.
        self.changes.has(CONFIG_PATH.as_ref())
            || self.changes.has(PUBLIC_KEY_PATH.as_ref())
            || paths
                .chain([Path::new(self.host.program.path)])
                .any(|it| self.changes.has(it) || is_newer(it))
    }

    async fn install(&self, owner: Owner, restarts: bool) -> Result<SnapshotId, String> {
        self.changes.apply(owner)?;
        remove_if_present(RESTORED_CONFIG_PATH.as_ref()).map_err(|error| error.to_string())?;
        if self.host.record == RecordPlan::Remove {
            remove_if_present(RECORD_PATH.as_ref()).map_err(|error| error.to_string())?;
        }
        systemctl(&["daemon-reload"]).await?;
        if restarts {
            systemctl(&["try-restart", AGENT_UNIT]).await?;
        }
        let mut enable = vec!["enable", "--now", AGENT_UNIT, "etcdr-audit.timer"];
        enable.extend(self.enables_prune.then_some("etcdr-prune.timer"));
        systemctl(&enable).await?;

        let is_unchanged = !restarts && self.changes.files.is_empty();
        confirm::wait_for_backups(self.settings, self.context, self.host, is_unchanged).await
    }

    /// Puts the previous files back, and returns the error of the update.
    async fn revert(&self, reason: String) -> Error {
        let reverted = async {
            self.changes.revert()?;
            systemctl(&["daemon-reload"]).await?;
            systemctl(&["restart", AGENT_UNIT]).await
        };
        match reverted.await {
            Ok(()) => {
                let safe = "The previous files are back, and the agent has started with them.";
                failure_with(reason, safe, RETRY_ADVICE)
            }
            Err(second) => {
                let reason = format!("{reason}. Going back to the previous files failed: {second}");
                failure_with(
                    reason,
                    "etcd was not touched, but the agent may be down.",
                    RETRY_ADVICE,
                )
            }
        }
    }
}

/// Runs `systemctl`. An error includes the last lines of the agent's log.
async fn systemctl(arguments: &[&str]) -> Result<(), String> {
    let Err(reason) = run_program("systemctl", arguments).await else { return Ok(()) };
    let log = ["--unit", AGENT_UNIT, "--lines=3", "--output=cat", "--no-pager"];
    let log = run_program("journalctl", &log).await.unwrap_or_default();
    Err(format!("{reason} {}", log.trim()).replace('\n', " "))
}

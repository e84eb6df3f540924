//! What the operator asks for, and the commands that are suggested in return.

use std::path::{Path, PathBuf};

use etcdr_repository::SnapshotName;
use etcdr_schemas::message::SuggestedCommand;
use etcdr_schemas::{Revision, Subcommand};
use serde::{Deserialize, Serialize};

use crate::kubernetes::kubeadm::MANIFESTS;

/// A run of `etcdr recover`.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// What to do.
    pub action: Action,
    /// Whether to change anything.
    pub mode: Mode,
    /// Whether to proceed even if the diagnosis recommends something else.
    pub force: bool,
    /// The members that the operator declares lost.
    pub give_up: Vec<String>,
    /// Whether the operator declares that all other members are stopped.
    pub others_stopped: bool,
    /// The absolute path of the static pod directory.
    pub manifests: PathBuf,
    /// The data directory of a host without static pods.
    pub data_dir: Option<PathBuf>,
    /// The arguments that select the repository and the keys, repeated in suggested commands.
    pub global_arguments: Vec<String>,
}

/// What to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Action {
    /// Resume an unfinished recovery, or else restore the most recent intact data.
    #[default]
    Recover,
    /// Restore a snapshot or a point in time.
    RestoreBackup(SnapshotName),
    /// Restore the database in a directory on this host.
    RestoreDirectory(PathBuf),
    /// Return to the data that the last recovery replaced.
    Undo,
    /// Restore only the missing host files.
    RestoreFiles,
    /// Stop etcd and the API server.
    Stop,
    /// Replace this member with a new member of the cluster at a URL.
    Join(String, JoinOptions),
    /// End a NOSPACE alarm.
    ReclaimSpace,
}

/// Whether a run changes anything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Diagnose, and suggest commands.
    #[default]
    Diagnose,
    /// Also list the steps, and fail if the preflight does.
    DryRun,
    /// Run the plan.
    Execute,
}

/// The conditions for joining a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinOptions {
    /// Whether to stop this host first, and wait for a restored cluster to appear.
    pub wait: bool,
    /// The newest revision that the restoring host has. Its restored cluster starts far above it.
    pub seed_revision: Option<Revision>,
    /// Whether this host's data may contain writes that the cluster lacks.
    pub rollback: bool,
}

impl Action {
    /// Returns the form in which a journal records the action, if it chooses any data. A later run
    /// with the same action resumes that journal.
    pub(super) fn journal_key(&self) -> Option<String> {
        match self {
            Self::RestoreBackup(name) => Some(format!("--to {name}")),
            Self::RestoreDirectory(directory) => Some(format!("--from {}", directory.display())),
            Self::Join(url, _) => Some(format!("--join {url}")),
            Self::Undo => Some("--undo".to_owned()),
            Self::Recover | Self::RestoreFiles | Self::Stop | Self::ReclaimSpace => None,
        }
    }

    /// Returns the `etcdr recover` command that selects this action.
    pub(super) fn command(&self) -> SuggestedCommand {
        let recover = Subcommand::Recover;
        match self {
            Self::Recover => recover.command(),
            Self::RestoreBackup(name) => recover.args(["--to"]).value(name),
            Self::RestoreDirectory(path) => recover.args(["--from"]).value(path.display()),
            Self::Undo => recover.args(["--undo"]),
            Self::RestoreFiles => recover.args(["--files"]),
            Self::Stop => recover.args(["--stop"]),
            Self::ReclaimSpace => recover.args(["--reclaim-space"]),
            Self::Join(url, options) => {
                let mut command = recover.args(["--join"]).value(url);
                command = command.args(options.wait.then_some("--wait"));
                if let Some(revision) = options.seed_revision {
                    command = command.args(["--seed-revision"]).value(revision);
                }
                command.args(options.rollback.then_some("--rollback"))
            }
        }
    }
}

impl Request {
    /// Renders a command so that it works on the same repository and host layout as this run.
    pub(super) fn render(&self, command: SuggestedCommand) -> String {
        let mut command = self.global_arguments.iter().fold(command, SuggestedCommand::value);
        if command.is(Subcommand::Recover) {
            if self.manifests != Path::new(MANIFESTS) {
                command = command.args(["--manifests"]).value(self.manifests.display());
            }
            if let Some(directory) = &self.data_dir {
                command = command.args(["--data-dir"]).value(directory.display());
            }
        }
        command.to_string()
    }

    /// Renders the command that runs `action`.
    pub(super) fn render_confirmed(&self, action: &Action) -> String {
        self.render(action.command().args(["--yes"]))
    }

    /// Returns whether the operator has declared that a member is stopped.
    pub(super) fn declares_stopped(&self, member: &str) -> bool {
        self.others_stopped || self.give_up.iter().any(|name| name == member)
    }
}

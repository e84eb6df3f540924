//! The operator's request for a recovery, and its conversion back into suggested commands.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use etcdr_backup::lookup::PendingChoice;
use etcdr_platform::detect::MANIFESTS;
use etcdr_repository::SnapshotName;
use etcdr_schemas::message::SuggestedCommand;
use etcdr_schemas::{Revision, Subcommand};
use serde::{Deserialize, Serialize};

/// The options for one run of `etcdr recover`.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent flag")]
pub struct Request {
    /// The action that the operator selected.
    pub action: Action,
    /// The mode, which determines whether the action is executed or only previewed.
    pub mode: Mode,
    /// `true` to proceed even if the diagnosis recommends a different action.
    pub force: bool,
    /// The names of the members that the operator declares lost (`--give-up`).
    pub give_up: Vec<String>,
    /// `true` if the operator declares that all other members are stopped (`--others-stopped`).
    pub others_stopped: bool,
    /// The absolute path of the static pod manifests directory.
    pub manifests: PathBuf,
    /// The etcd data directory of a host without static pods, or `None` to detect it.
    pub data_dir: Option<PathBuf>,
    /// The command-line arguments that select the repository and the keys. They are appended to
    /// every suggested command.
    pub global_arguments: Vec<String>,
    /// The flags of the etcd login, which every suggested recovery repeats.
    pub login_arguments: Vec<String>,
    /// The unit that runs etcd, or `None` to detect it.
    pub unit: Option<String>,
    /// `true` to treat this host as one without systemd.
    pub ignores_units: bool,
    /// The treatment of the source's leased keys.
    pub leases: Option<LeaseChoice>,
    /// `true` if the operator declares that the API servers or the lease holders are stopped.
    pub clients_stopped: bool,
    /// `true` if the operator accepts the loss of the v2 keys.
    pub discard_v2_keys: bool,
    /// The member that this machine runs at another address from now on (`--move-from`).
    pub move_from: Option<String>,
    /// That address, or `None` if this host has only one.
    pub address: Option<IpAddr>,
    /// The new addresses of other members, by name.
    pub peer_addresses: BTreeMap<String, IpAddr>,
    /// `true` to restore a copy that runs only etcd and the API server (`--rehearsal`).
    pub rehearsal: bool,
    /// `true` to include findings about etcd's internals.
    pub is_detailed: bool,
    /// The selection of the repository for `--to`, or else for `now`.
    pub choice: Option<PendingChoice>,
    /// The command that must precede `--yes`, on a host where only the operator stops etcd. It is
    /// empty if it is unknown. A run replaces this value with the one that it finds on the host.
    pub manual_stop: Option<String>,
}

/// The treatment of leased keys in a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChoice {
    /// Restore the keys. Each lease starts again with its full TTL.
    Keep,
    /// Omit the keys and their leases.
    Drop,
}

/// An action that `etcdr recover` can perform.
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
    /// Replace this host's member with a new member of the cluster at the given client URL.
    Join(String, JoinOptions),
    /// Compact and defragment the cluster to clear a NOSPACE alarm.
    ReclaimSpace,
}

/// The choice between previewing a recovery and executing it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Diagnose the host and suggest commands, without changing anything.
    #[default]
    Diagnose,
    /// Like `Diagnose`, but also list the steps, and fail if the preflight checks fail.
    DryRun,
    /// Execute the plan.
    Execute,
}

/// The options for joining this host to a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinOptions {
    /// `true` to stop this host first, and then wait for a restored cluster to appear (`--wait`).
    pub wait: bool,
    /// The highest revision on the host that performs the restore (`--seed-revision`). The restored
    /// cluster starts far above this revision, because of the revision bump.
    pub seed_revision: Option<Revision>,
    /// `true` to join even if this host has writes that the cluster lacks (`--rollback`).
    pub rollback: bool,
}

impl Action {
    /// Returns `true` if the action needs only the data on this host.
    pub(crate) const fn is_local(&self) -> bool {
        matches!(self, Self::RestoreDirectory(_) | Self::Undo | Self::Stop)
    }

    /// Returns `true` if the action may replace this host's data.
    pub(crate) const fn replaces_data(&self) -> bool {
        !matches!(self, Self::RestoreFiles | Self::Stop | Self::ReclaimSpace)
    }

    /// Returns the key under which a journal records this action, or `None` if the action does not
    /// select a data source. A later run with the same key resumes that journal.
    pub(crate) fn journal_key(&self) -> Option<String> {
        match self {
            Self::RestoreBackup(name) => Some(format!("--to {name}")),
            Self::RestoreDirectory(directory) => Some(format!("--from {}", directory.display())),
            Self::Join(url, _) => Some(format!("--join {url}")),
            Self::Undo => Some("--undo".to_owned()),
            Self::Recover | Self::RestoreFiles | Self::Stop | Self::ReclaimSpace => None,
        }
    }

    /// Returns the `etcdr recover` command that selects this action.
    fn command(&self) -> SuggestedCommand {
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
                if options.wait {
                    command = command.args(["--wait"]);
                }
                if let Some(revision) = options.seed_revision {
                    command = command.args(["--seed-revision"]).value(revision);
                }
                if options.rollback {
                    command = command.args(["--rollback"]);
                }
                command
            }
        }
    }
}

impl Request {
    /// Gives a global flag of the suggested commands another value.
    pub(crate) fn set_global_flag(&mut self, flag: &str, value: String) {
        let (pairs, _) = self.global_arguments.as_chunks_mut();
        match pairs.iter_mut().find(|[word, _]| word == flag) {
            Some([_, old]) => *old = value,
            None => self.global_arguments.extend([flag.to_owned(), value]),
        }
    }

    /// Returns a diagnosis or a preview of `action`, with only this run's repository and paths.
    /// A rehearsal remains one.
    pub(crate) fn follow_up(&self, action: Action) -> Self {
        Self {
            rehearsal: self.rehearsal && action != Action::Undo,
            action,
            manifests: self.manifests.clone(),
            data_dir: self.data_dir.clone(),
            global_arguments: self.global_arguments.clone(),
            login_arguments: self.login_arguments.clone(),
            unit: self.unit.clone(),
            ignores_units: self.ignores_units,
            manual_stop: self.manual_stop.clone(),
            ..Self::default()
        }
    }

    /// Like [`Self::follow_up`], for a recovery of this host that includes its move.
    pub(crate) fn follow_up_with_move(&self, action: Action) -> Self {
        Self {
            move_from: self.move_from.clone(),
            address: self.address,
            peer_addresses: self.peer_addresses.clone(),
            ..self.follow_up(action)
        }
    }

    /// Returns this request with the takeover of the member that the diagnosis proposes, if any.
    pub(crate) fn with_proposal(&self, host: Option<&String>) -> Self {
        Self { move_from: host.or(self.move_from.as_ref()).cloned(), ..self.clone() }
    }

    /// Returns this request with `--yes`.
    pub(crate) fn confirmed(self) -> Self {
        Self { mode: Mode::Execute, ..self }
    }

    /// Returns this request with or without `--restore`.
    pub(crate) fn forced(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Renders the command line that makes this request.
    pub(crate) fn render(&self) -> String {
        let mut text = self.render_command(self.to_command());
        match self.leases {
            Some(LeaseChoice::Keep) => text += " --leases=keep",
            Some(LeaseChoice::Drop) => text += " --leases=drop",
            None => {}
        }
        if self.clients_stopped {
            text += " --clients-stopped";
        }
        if self.discard_v2_keys {
            text += " --discard-v2-keys";
        }
        text
    }

    /// Returns the command, without the repository, the paths and the decisions about clients.
    pub(crate) fn to_command(&self) -> SuggestedCommand {
        let mut command = self.action.command();
        if self.force {
            command = command.args(["--restore"]);
        }
        if self.rehearsal {
            command = command.args(["--rehearsal"]);
        }
        if let Some(host) = &self.move_from {
            command = command.args(["--move-from"]).value(host);
        }
        if let Some(address) = self.address {
            command = command.args(["--address"]).value(address);
        }
        for (name, address) in &self.peer_addresses {
            command = command.args(["--peer-address"]).value(format!("{name}={address}"));
        }
        for name in &self.give_up {
            command = command.args(["--give-up"]).value(name);
        }
        if self.others_stopped {
            command = command.args(["--others-stopped"]);
        }

        match self.mode {
            Mode::Diagnose => command,
            Mode::DryRun => command.args(["--dry-run"]),
            Mode::Execute => command.args(["--yes"]),
        }
    }

    /// Renders a command with the arguments that select the same repository and paths as this run.
    pub(crate) fn render_command(&self, mut command: SuggestedCommand) -> String {
        for argument in &self.global_arguments {
            command = command.value(argument);
        }

        if command.is(Subcommand::Recover) {
            for argument in &self.login_arguments {
                command = command.value(argument);
            }
            if let Some(unit) = &self.unit {
                command = command.value(format!("--unit={unit}"));
            }
            if self.manifests != Path::new(MANIFESTS) {
                command = command.args(["--manifests"]).value(self.manifests.display());
            }
            if let Some(directory) = &self.data_dir {
                command = command.args(["--data-dir"]).value(directory.display());
            }
        }

        command.to_string()
    }

    /// Returns `true` if the operator has declared that the named member is stopped.
    pub(crate) fn declares_member_stopped(&self, member: &str) -> bool {
        self.others_stopped || self.give_up.iter().any(|name| name == member)
    }
}
